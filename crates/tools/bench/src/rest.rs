//! Measures the CPU cost of the REST API: puts and gets over HTTP, compared with the same requests
//! through the gRPC SDK. A [`Plan`] has the SDK client, the keys and the values of a measurement.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_terminal::output;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::args::{BenchArgs, Workload};
use crate::driver::{self, Outcome, Random};
use crate::nodes::Nodes;
use crate::paired::PairedRuns;
use crate::report::Report;
use crate::workload::{self, Plan};

/// The measured keyspace. It has one range, and all requests go to its leader.
const KEYSPACE: &str = "rest";
/// Target for the CPU time of a REST request, as a multiple of that of an SDK request.
const TIMES_NATIVE_MAX: f64 = 1.3;
/// Warm-up time of each workload.
const WARM_UP: Duration = Duration::from_secs(1);

/// An HTTP/1.1 connection that sends one request at a time.
struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| address.to_owned())?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends a request and reads its response.
    async fn round_trip(&mut self, request: &[u8]) -> Result<()> {
        self.0.get_mut().write_all(request).await?;
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        ensure!(line.starts_with("HTTP/1.1 200 "), "unexpected HTTP response: {line:?}");
        let mut length: usize = 0;
        while line != "\r\n" {
            line.clear();
            ensure!(self.0.read_line(&mut line).await? > 0, "the HTTP response is truncated");
            let (name, value) = line.split_once(':').unwrap_or_default();
            if name.eq_ignore_ascii_case("content-length") {
                length = value.trim().parse()?;
            }
        }
        self.0.read_exact(&mut vec![0; length]).await?;
        Ok(())
    }
}

/// Returns the request for an operation on the `number`-th key.
fn request(plan: &Plan, address: &str, workload: Workload, number: u64) -> Vec<u8> {
    let key = plan.key(number);
    let (method, value) = match workload {
        Workload::Put => ("PUT", plan.value(number)),
        _ => ("GET", Bytes::new()),
    };
    let path = format!("/v1/keys/{}?keyspace={KEYSPACE}", key.escape_ascii());
    let length = value.len();
    let head =
        format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}\r\n\r\n");
    [head.as_bytes(), &value].concat()
}

/// Runs `workload` at the HTTP port `address` for `duration`.
async fn run(
    plan: &Plan,
    address: &str,
    workload: Workload,
    clients: u32,
    duration: Duration,
) -> Result<Outcome> {
    let address: Arc<str> = address.into();
    driver::run(&name(workload), clients, duration, |i| {
        let plan = plan.clone();
        let address = address.clone();
        let mut random = Random::new(u64::from(i));
        // The mutex is never contended: a client has only one operation in flight.
        let idle = Arc::new(Mutex::new(None));
        move || {
            let request = request(&plan, &address, workload, random.below(plan.keys()));
            let address = address.clone();
            let idle = idle.clone();
            async move {
                let mut idle = idle.lock().await;
                let mut connection = match idle.take() {
                    Some(connection) => connection,
                    None => Connection::open(&address).await?,
                };
                connection.round_trip(&request).await?;
                *idle = Some(connection);
                Ok(())
            }
        }
    })
    .await
}

fn name(workload: Workload) -> String {
    format!("REST {}", workload::name(workload))
}

/// Measures puts and linearizable gets through the REST API and through the SDK, in alternating
/// rounds.
///
/// # Errors
/// A measurement could not run.
pub async fn measure(nodes: &Nodes, arguments: &BenchArgs, report: &mut Report) -> Result<()> {
    let work = measure_requests(nodes, arguments, report);
    workload::in_keyspace(&nodes.endpoints(), KEYSPACE, 1, work).await
}

async fn measure_requests(nodes: &Nodes, arguments: &BenchArgs, report: &mut Report) -> Result<()> {
    let plan = Plan::new(&nodes.endpoints(), KEYSPACE, arguments).await?;
    // Writes all keys first, without TTLs.
    plan.fill_in_bulk(|_| None).await?;
    let address = nodes.http_of_leader(KEYSPACE).await?;
    let pids = nodes.pids();
    let duration = Duration::from_secs(arguments.seconds);
    for workload in [Workload::Put, Workload::Get] {
        let native = async |duration| plan.run(workload, duration).await;
        let rest =
            async |duration| run(&plan, &address, workload, arguments.clients, duration).await;
        native(WARM_UP).await?;
        rest(WARM_UP).await?;
        // The SDK is the baseline, and REST the variant. Both run against the same server
        // processes.
        let runs = PairedRuns::measure(duration, [&pids, &pids], native, rest).await?;
        for message in &runs.variant.outcome.messages {
            output::note(&format!("{}: {message}", name(workload)));
        }
        // The ratio of their CPU times, with its target.
        let finding = runs.finding(&name(workload), "times the SDK's", TIMES_NATIVE_MAX);
        report.findings.push(finding);
        report.rows.extend([
            runs.baseline.row(workload::name(workload), 1),
            runs.variant.row(&name(workload), 1),
        ]);
    }
    Ok(())
}
