//! Callers whom a cluster does not know: some say nothing at all, others measure its refusals.
//!
//! Connections are encrypted, and callers have to be users when refusals are measured.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_runtime::net::{Net, RealNet};
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};
use holdfast_testkit::Random;
use holdfast_wire::etcd::etcdserverpb as pb;
use holdfast_wire::v1;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};
use v1::auth_client::AuthClient;

use super::Figure;
use super::probe::Probe;
use crate::cluster::{Cluster, Options};
use crate::rpc::Rpc;
use crate::wait::eventually;

/// Number of connections that say nothing.
const SILENT: usize = 1_000;
/// Longest time until all of them are closed: the ten seconds of a handshake, and some to notice.
const CLOSED_MAX: Duration = Duration::from_secs(12);
/// Duration of the measurement without these connections.
const QUIET: Duration = Duration::from_secs(10);
/// Maximum slowdown of puts beside them, as a factor.
const SLOWER_MAX: f64 = 1.5;
/// Longest time until all nodes demand users.
const ENABLED_MAX: Duration = Duration::from_secs(10);
/// Number of refusals of each kind at full scale.
const SAMPLES: u64 = 10_000;
/// Distance of two samples, times the root of half the number of each, that is exceeded in one of a
/// thousand cases although they have the same distribution (Kolmogorov and Smirnov).
const APART_MAX: f64 = 1.95;

/// Returns the files of the administrator, or the authority alone.
fn files(folder: &Path, is_administrator: bool) -> Files {
    let file = |name: &str| Some(folder.join(name));
    let authority = Files { ca: file("ca.crt"), ..Files::default() };
    match is_administrator {
        true => Files { certificate: file("client.crt"), key: file("client.key"), ..authority },
        false => authority,
    }
}

fn net(files: &Files) -> Result<Arc<dyn Net>> {
    Ok(Arc::new(ClientNet::new(Arc::new(RealNet), ClientTls::load(files)?)))
}

/// Starts a cluster whose connections are encrypted; returns the folder of its certificates.
async fn start() -> Result<(Cluster, PathBuf)> {
    let mut cluster = Cluster::start(&Options::nodes(3).left_empty()).await?;
    let folder = cluster.node(1).folder().with_file_name("certs");
    let (host, _) = cluster.node(1).client.split_once(':').context("an address has a port")?;
    for make in ["ca".to_owned(), format!("node all {host}"), "client root".to_owned()] {
        let make = format!("cert {make} --dir {}", folder.display());
        cluster.cli().run(&make)?.expect_code(0)?;
    }
    cluster.connects_over(Some(net(&files(&folder, true))?));
    for i in 1..=cluster.size() {
        let sets = [
            format!("tls.dir={}", folder.join("all").display()),
            "tls.client_certificates=optional".to_owned(),
            // Thousands of passwords are checked.
            "etcd.bcrypt_cost=4".to_owned(),
        ];
        let arguments = sets.into_iter().flat_map(|set| ["--set".to_owned(), set]).collect();
        cluster.node_mut(i).set_arguments(arguments);
        cluster.node_mut(i).start()?;
    }
    for i in 1..=cluster.size() {
        cluster.answers(i).await?;
    }
    cluster.found().await?;
    cluster.healthy().await?;
    Ok((cluster, folder))
}

/// Opens connections that say nothing, and measures other clients until all of them are closed.
async fn silence(cluster: &Cluster) -> Result<Vec<Figure>> {
    let client = cluster.client().await?;
    let quiet = Probe::of(&client, QUIET).await?.permille(990);
    let mut silent = JoinSet::new();
    for _ in 0..SILENT {
        let mut stream = TcpStream::connect(&cluster.node(1).client).await?;
        // An error ends it as well.
        silent.spawn(async move { stream.read(&mut [0]).await });
    }
    let (probe, opened) = (Probe::start(&client), Instant::now());
    let closed = tokio::time::timeout(3 * CLOSED_MAX, silent.join_all()).await;
    closed.context("silent connections stay open")?;
    let (took, beside) = (opened.elapsed(), probe.end().await?.permille(990));
    let slower = beside.as_secs_f64() / quiet.as_secs_f64();
    Ok(vec![
        Figure::seconds(format!("{SILENT} silent connections are closed"), took, CLOSED_MAX),
        Figure::at_most("p99 of puts beside them, of quiet", slower, SLOWER_MAX, "×"),
    ])
}

/// Returns the largest distance between the distributions of two samples, 0 to 1.
fn distance(one: &mut [Duration], other: &mut [Duration]) -> f64 {
    one.sort_unstable();
    other.sort_unstable();
    let (one, other) = (&*one, &*other);
    let share = |sample: &[Duration], most: &Duration| {
        sample.partition_point(|took| took <= most) as f64 / sample.len().max(1) as f64
    };
    let apart = |took| (share(one, took) - share(other, took)).abs();
    one.iter().chain(other).map(apart).fold(0.0, f64::max)
}

/// Has `ask` ask for one of two names, of which only the first exists, `samples` times in all. The
/// refusals must have the same text, and should take the same time.
async fn compare(
    what: &str,
    samples: u64,
    [present, missing]: [&str; 2],
    ask: impl AsyncFn(&str) -> Option<Status>,
) -> Result<Figure> {
    let (mut random, mut texts) = (Random::new(1), BTreeSet::new());
    let (mut of_present, mut of_missing) = (Vec::new(), Vec::new());
    for _ in 0..samples {
        let (name, times) = match random.chance(50) {
            true => (present, &mut of_present),
            false => (missing, &mut of_missing),
        };
        let begun = Instant::now();
        let refusal = ask(name).await.with_context(|| format!("{what} {name}: not refused"))?;
        times.push(begun.elapsed());
        texts.insert(format!("{:?}: {}", refusal.code(), refusal.message().replace(name, "NAME")));
    }
    ensure!(texts.len() == 1, "{what}: {texts:#?}");
    let most = APART_MAX / (samples as f64 / 4.0).sqrt();
    let distance = distance(&mut of_present, &mut of_missing);
    let what = format!("times of refusals for a {what} that exists and one that does not");
    Ok(Figure::at_most(what, distance, most, "apart"))
}

/// Gives the keyspace `etcd` users of its own: `root`, and `anna`.
async fn introduce(rpc: &Rpc) -> Result<()> {
    let mut auth = pb::auth_client::AuthClient::new(rpc.channel());
    for name in ["root", "anna"] {
        let (name, password) = (name.to_owned(), "secret".to_owned());
        let add = pb::AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(add).await?;
    }
    let (user, role) = ("root".to_owned(), "root".to_owned());
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Measures the refusals that callers get who are no users.
async fn refusals(cluster: &Cluster, folder: &Path, samples: u64) -> Result<Vec<Figure>> {
    let (certs, address) = (folder.display(), &cluster.node(1).client);
    introduce(&Rpc::over(net(&files(folder, true))?, address)?).await?;
    let options = format!("--ca {certs}/ca.crt --cert {certs}/client.crt --key {certs}/client.key");
    let lines = [
        "keyspace create present",
        "keyspace create hidden --kind etcd",
        "auth user add anna --password",
        "auth enable",
    ];
    for line in lines {
        cluster.cli().run_with(&format!("{options} {line}"), b"secret\n")?.expect_code(0)?;
    }
    let rpc = Rpc::over(net(&files(folder, false))?, address)?;
    let of = |keyspace: &str| {
        let (keyspace, key) = (keyspace.to_owned(), "k".into());
        Request::new(v1::GetRequest { keyspace, key, ..Default::default() })
    };
    let get = async |keyspace: &str| rpc.kv().get(of(keyspace)).await.err();
    // The token could be that of a user whom the keyspace has itself.
    let get_showing = async |keyspace: &str| {
        let mut request = of(keyspace);
        request.metadata_mut().insert("token", MetadataValue::from_static("nonsense"));
        rpc.kv().get(request).await.err()
    };
    let log_in = async |name: &str| {
        let (name, password) = (name.to_owned(), "guess".to_owned());
        AuthClient::new(rpc.channel()).login(v1::LoginRequest { name, password }).await.err()
    };
    let log_in_to_etcd = async |name: &str| {
        let (name, password) = (name.to_owned(), "guess".to_owned());
        let mut auth = pb::auth_client::AuthClient::new(rpc.channel());
        auth.authenticate(pb::AuthenticateRequest { name, password }).await.err()
    };
    eventually(ENABLED_MAX, async || {
        ensure!(get("present").await.is_some(), "callers need not be users");
        Ok(())
    })
    .await?;
    let users = ["anna", "adam"];
    Ok(vec![
        compare("keyspace", samples, ["present", "missing"], get).await?,
        compare("keyspace of etcd's kind", samples, ["hidden", "absent"], get_showing).await?,
        compare("user", samples, users, log_in).await?,
        compare("user of an etcd keyspace", samples, users, log_in_to_etcd).await?,
    ])
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let (cluster, folder) = start().await?;
    let mut figures = silence(&cluster).await?;
    figures.extend(refusals(&cluster, &folder, SAMPLES * scale / 100).await?);
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_as_far_apart_as_their_distributions() {
        let sample = |from: u64| (from..from + 100).map(Duration::from_millis).collect::<Vec<_>>();
        for (shift, expected) in [(0, 0.0), (25, 0.25), (100, 1.0), (500, 1.0)] {
            let found = distance(&mut sample(0), &mut sample(shift));
            assert!((found - expected).abs() < 1e-9, "{shift}: {found}");
        }
    }
}
