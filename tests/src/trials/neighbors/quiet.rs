//! The clients of the quiet keyspace and of the control.
//!
//! They are open-loop: requests start on a fixed schedule, and latency counts from the scheduled
//! time. A stall therefore delays many samples instead of one. No request is retried.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use holdfast_wire::etcd::etcdserverpb as etcd;
use holdfast_wire::v1;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;

use crate::figure::permille;
use crate::{Cluster, Dialer};

/// Time between two requests to a cluster. Puts and gets alternate. On two cores, 200 requests
/// per second would take more CPU time than an equal share, so the keyspace would not be quiet.
const INTERVAL: Duration = Duration::from_millis(20);
/// Time after which a request has failed; the default deadline of a node.
const DEADLINE: Duration = Duration::from_secs(5);
/// Longest time until a new keyspace is served by every node.
const READY_MAX: Duration = Duration::from_secs(30);
const KEYS: usize = 16;

/// A keyspace, and the means to connect to it.
#[derive(Clone)]
pub(super) struct Target {
    pub keyspace: String,
    /// A tenant gets requests of the etcd API, and a native keyspace those of the gRPC API.
    pub is_tenant: bool,
    pub dialer: Dialer,
    /// The addresses of each node's client port and HTTP port.
    pub nodes: Vec<[String; 2]>,
}

/// A connection to each node of a target.
pub(super) struct Client {
    target: Target,
    channels: Vec<Channel>,
}

/// The outcomes of the requests to one cluster.
#[derive(Default)]
pub(super) struct Samples {
    /// Sorted latencies, including those of failed requests.
    pub latencies: Vec<Duration>,
    pub errors: Vec<String>,
}

impl Target {
    pub fn new(cluster: &Cluster, keyspace: &str, is_tenant: bool, dialer: Dialer) -> Self {
        let nodes = (1..=cluster.size()).map(|i| cluster.node(i));
        let nodes = nodes.map(|node| [node.client.clone(), node.http.clone()]).collect();
        Self { keyspace: keyspace.to_owned(), is_tenant, dialer, nodes }
    }
}

impl Client {
    /// Connects on the current runtime, and waits until every node serves a put.
    pub async fn connect(target: Target) -> Result<Self> {
        let channel = |[address, _]: &[String; 2]| Ok(target.dialer.rpc(address)?.channel());
        let channels = target.nodes.iter().map(channel).collect::<Result<_>>()?;
        let client = Self { target, channels };
        for node in 0..client.channels.len() {
            let begun = Instant::now();
            while let Err(error) = client.request(2 * node).await {
                if begun.elapsed() > READY_MAX {
                    bail!("{} is not served: {error:#}", client.target.keyspace);
                }
                tokio::time::sleep(INTERVAL).await;
            }
        }
        Ok(client)
    }

    /// Returns request `number`: a put if that is even, and otherwise a linearizable get.
    fn request(&self, number: usize) -> impl Future<Output = Result<()>> + Send + use<> {
        let channel = self.channels[number % self.channels.len()].clone();
        let (key, value) = (format!("key{}", number / 2 % KEYS).into(), vec![b'v'; 64].into());
        let keyspace = self.target.keyspace.clone();
        let is_tenant = self.target.is_tenant;
        let mut etcd = etcd::kv_client::KvClient::new(channel.clone());
        let mut native = v1::kv_client::KvClient::new(channel);
        let response = async move {
            match (is_tenant, number.is_multiple_of(2)) {
                (true, true) => {
                    etcd.put(etcd::PutRequest { key, value, ..<_>::default() }).await.map(drop)
                }
                (true, false) => {
                    etcd.range(etcd::RangeRequest { key, ..<_>::default() }).await.map(drop)
                }
                (false, true) => {
                    let put = v1::PutRequest { keyspace, key, value, ..<_>::default() };
                    native.put(put).await.map(drop)
                }
                (false, false) => {
                    native.get(v1::GetRequest { keyspace, key, ..<_>::default() }).await.map(drop)
                }
            }
        };
        async move {
            let response = timeout(DEADLINE, response).await.context("no response in time")?;
            response.or_else(|status| bail!("{:?}: {}", status.code(), status.message()))
        }
    }

    /// Sends requests from `start` on for `duration`, and waits for their outcomes.
    pub async fn measure(&self, start: Instant, duration: Duration) -> Samples {
        let mut requests = JoinSet::new();
        for number in 0..duration.div_duration_f64(INTERVAL) as u32 {
            let due = start + INTERVAL * number;
            sleep_until(due).await;
            let request = self.request(number as usize);
            requests.spawn(async move { (request.await, due.elapsed()) });
        }
        let mut samples = Samples::default();
        for (outcome, latency) in requests.join_all().await {
            samples.latencies.push(latency);
            samples.errors.extend(outcome.err().map(|error| error.to_string()));
        }
        samples.latencies.sort_unstable();
        samples
    }
}

impl Samples {
    pub fn p99_ms(&self) -> f64 {
        permille(&self.latencies, 990).as_secs_f64() * 1e3
    }
}
