//! Everything that the network carries to and from nodes, as proxies before all of their ports see
//! it.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_runtime::net::{Net, RealNet};
use holdfast_tests::{Cluster, Options, Rpc, Running, scenario, until};
use holdfast_wire::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::encryption::{Certificates, NODES};

/// The value that clients store.
const SECRET: &str = "canary-5d1f0c7e";
/// Number of keys; they belong to several ranges, which different nodes lead.
const KEYS: usize = 8;
/// First byte of an encrypted connection: the type of the record with the client's greeting.
const HANDSHAKE: u8 = 22;
/// Size of the pieces that a proxy passes on.
const PIECE_BYTES: usize = 16 << 10;
/// Pause after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(10);

/// The observations of a proxy.
#[derive(Clone, Copy, Debug, Default)]
struct Overheard {
    /// Connections that began with a handshake.
    encrypted: usize,
    /// Connections that began with anything else.
    open: usize,
    /// Whether the secret could be read, in either direction.
    is_secret_out: bool,
}

/// A port with a proxy before it.
struct Port {
    name: String,
    overheard: Arc<Mutex<Overheard>>,
}

impl Port {
    fn overheard(&self) -> Overheard {
        *self.overheard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The proxies of a cluster, which end when this is dropped.
struct Proxies {
    ports: Vec<Port>,
    _tasks: JoinSet<()>,
}

/// The addresses at which others reach a node.
struct Addresses {
    client: String,
    peer: String,
    http: String,
    /// A further port for clients of etcd.
    etcd: String,
}

impl Addresses {
    fn of(cluster: &Cluster, i: usize) -> Result<Self> {
        let node = cluster.node(i);
        let (host, port) = node.http.rsplit_once(':').context("an address has a port")?;
        Ok(Self {
            client: node.client.clone(),
            peer: node.peer.clone(),
            http: node.http.clone(),
            etcd: format!("{host}:{}", port.parse::<u16>()? + 10),
        })
    }

    /// Returns the settings with which the node listens behind its proxies.
    fn settings(&self) -> Result<Vec<String>> {
        let Self { client, peer, http, etcd } = self;
        let further = format!("address = '{}', advertise = '{etcd}'", behind(etcd)?);
        Ok(vec![
            format!("listen.client={}", behind(client)?),
            format!("listen.peer={}", behind(peer)?),
            format!("listen.http={}", behind(http)?),
            format!("advertise.client={client}"),
            format!("etcd.listen=[{{ {further}, keyspace = 'etcd' }}]"),
        ])
    }
}

/// Returns the address on which a node listens itself if others reach it at `address`. No
/// certificate names its host.
fn behind(address: &str) -> Result<String> {
    let (host, port) = address.rsplit_once(':').context("an address has a port")?;
    let [first, second, third, fourth] = host.parse::<Ipv4Addr>()?.octets();
    // Those of tests end with 127.127.
    Ok(format!("{}:{port}", Ipv4Addr::new(first, second | 128, third, fourth)))
}

impl Proxies {
    async fn before(cluster: &Cluster) -> Result<Self> {
        let (mut ports, mut tasks) = (Vec::new(), JoinSet::new());
        for i in 1..=NODES {
            let Addresses { client, peer, http, etcd } = Addresses::of(cluster, i)?;
            let all = [("client", client), ("peer", peer), ("http", http), ("etcd", etcd)];
            for (kind, address) in all {
                let bound = TcpListener::bind(&address).await;
                let listener = bound.with_context(|| address.clone())?;
                let overheard = Arc::default();
                tasks.spawn(keep(listener, behind(&address)?, Arc::clone(&overheard)));
                ports.push(Port { name: format!("{kind} port of node {i}"), overheard });
            }
        }
        Ok(Self { ports, _tasks: tasks })
    }
}

/// Connects all callers of `listener` with `inside`.
async fn keep(listener: TcpListener, inside: String, overheard: Arc<Mutex<Overheard>>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok((near, _)) = listener.accept().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let (inside, overheard) = (inside.clone(), overheard.clone());
        connections.spawn(async move {
            // If the node does not listen, its caller learns it by the end of the connection.
            let Ok(far) = TcpStream::connect(inside).await else { return };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
            tokio::join!(
                pass_on(near_in, far_out, &overheard, true),
                pass_on(far_in, near_out, &overheard, false),
            );
        });
    }
}

/// Passes one direction of a connection on, and notes what can be read there.
async fn pass_on(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    overheard: &Mutex<Overheard>,
    is_callers: bool,
) {
    let (mut piece, mut seen, mut is_first) = (vec![0; PIECE_BYTES], Vec::new(), is_callers);
    while let Ok(count @ 1..) = from.read(&mut piece).await {
        seen.extend_from_slice(&piece[..count]);
        let is_secret_out = seen.windows(SECRET.len()).any(|part| part == SECRET.as_bytes());
        {
            let mut overheard = overheard.lock().unwrap_or_else(PoisonError::into_inner);
            overheard.is_secret_out |= is_secret_out;
            overheard.encrypted += usize::from(is_first && piece[0] == HANDSHAKE);
            overheard.open += usize::from(is_first && piece[0] != HANDSHAKE);
        }
        is_first = false;
        // The secret may continue in the next piece.
        seen.drain(..seen.len().saturating_sub(SECRET.len() - 1));
        if to.write_all(&piece[..count]).await.is_err() {
            return;
        }
    }
    // Fails if the other end has closed the connection already.
    let _ = to.shutdown().await;
}

/// Stores the secret through every port that serves clients. `files` is the folder of a client's
/// certificate.
async fn put(cluster: &Cluster, net: &Arc<dyn Net>, files: Option<&Path>) -> Result<()> {
    for i in 1..=NODES {
        let Addresses { client, etcd, http, .. } = Addresses::of(cluster, i)?;
        for address in [client, etcd] {
            let mut kv = Rpc::over(net.clone(), &address)?.kv();
            for n in 0..KEYS {
                let (key, value) = (format!("overheard/{n}").into(), SECRET.into());
                kv.put(v1::PutRequest { key, value, ..Default::default() }).await?;
            }
        }
        put_over_http(&http, files)?;
    }
    Ok(())
}

fn put_over_http(address: &str, files: Option<&Path>) -> Result<()> {
    let mut command = Command::new("curl");
    command.args(["-sS", "--fail", "--noproxy", "*", "-X", "PUT", "-d", SECRET]);
    if let Some(folder) = files {
        let options = [("--cacert", "ca.crt"), ("--cert", "node.crt"), ("--key", "node.key")];
        for (option, name) in options {
            command.arg(option).arg(folder.join(name));
        }
    }
    let scheme = if files.is_some() { "https" } else { "http" };
    command.arg(format!("{scheme}://{address}/v1/keys/overheard"));
    Running::start(command, b"")?.finish()?.expect_code(0)?;
    Ok(())
}

/// Founds a cluster behind proxies, and stores the secret until something has passed every port:
/// the secret itself if connections are not encrypted.
async fn listen_in(cluster: &mut Cluster, is_encrypted: bool) -> Result<()> {
    let certificates = Certificates::of(cluster)?;
    let net: Arc<dyn Net> = match is_encrypted {
        true => certificates.net()?,
        false => Arc::new(RealNet),
    };
    let proxies = Proxies::before(cluster).await?;
    cluster.connects_over(Some(net.clone()));
    for i in 1..=NODES {
        let encryption = format!("tls.dir={}", certificates.folder(i).display());
        let settings = Addresses::of(cluster, i)?.settings()?;
        let settings = settings.into_iter().chain(is_encrypted.then_some(encryption));
        let arguments = settings.flat_map(|setting| ["--set".to_owned(), setting]).collect();
        cluster.node_mut(i).set_arguments(arguments);
    }
    cluster.bootstrap().await?;
    let client = certificates.folder(0);
    until(async || {
        put(cluster, &net, is_encrypted.then_some(client.as_path())).await?;
        for port in &proxies.ports {
            let overheard = port.overheard();
            let has_passed = match is_encrypted {
                true => overheard.encrypted > 0,
                false => overheard.is_secret_out,
            };
            ensure!(has_passed, "{}: {overheard:?}", port.name);
        }
        Ok(())
    })
    .await?;
    for port in &proxies.ports {
        let overheard = port.overheard();
        let is_as_expected = match is_encrypted {
            true => overheard.open == 0 && !overheard.is_secret_out,
            false => overheard.encrypted == 0,
        };
        ensure!(is_as_expected, "{}: {overheard:?}", port.name);
    }
    Ok(())
}

#[test]
fn a_secret_can_be_read_at_every_port_without_encryption_and_at_none_with_it() {
    for is_encrypted in [false, true] {
        scenario(Options::nodes(NODES).left_empty(), async |cluster| {
            listen_in(cluster, is_encrypted).await
        });
    }
}
