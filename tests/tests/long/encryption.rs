//! Encrypted clusters: how they come to be, and how their certificates are replaced.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use holdfast_runtime::net::{Net, RealNet};
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};
use holdfast_testkit::workload::Plan;
use holdfast_tests::{
    Cluster, Load, Options, Rpc, Running, busy, ensure_eventually, scenario, until,
};
use holdfast_wire::etcd::etcdserverpb::MemberListRequest;
use holdfast_wire::etcd::etcdserverpb::cluster_client::ClusterClient;
use holdfast_wire::v1;

use crate::authority::{Authority, Subject, write};

/// Seconds in a day.
const DAY_S: u64 = 24 * 3_600;
/// Number of nodes.
pub const NODES: usize = 3;

/// The certificates of a cluster, in folders beside its nodes.
pub struct Certificates {
    root: PathBuf,
    host: String,
    authority: Authority,
}

impl Certificates {
    pub fn of(cluster: &Cluster) -> Result<Self> {
        let node = cluster.node(1);
        let root = node.folder().parent().context("nodes have a folder")?.join("certs");
        let host = node.client.split(':').next().unwrap_or_default().to_owned();
        let made = Self { root, host, authority: Authority::new("one") };
        made.renew(1);
        let anna = Subject { user: "anna", serial: 100, ..Subject::default() };
        made.authority.fill(&made.folder(0), &anna);
        Ok(made)
    }

    /// Returns the folder of node `i`; 0 is the client.
    pub fn folder(&self, i: usize) -> PathBuf {
        self.root.join(i.to_string())
    }

    /// Gives every node a certificate with this serial number.
    fn renew(&self, serial: u8) {
        let subject =
            Subject { user: "node", hosts: &[&self.host], is_node: true, serial, not_after_s: 0 };
        for i in 1..=NODES {
            self.authority.fill(&self.folder(i), &subject);
        }
    }

    /// Gives node `i` a certificate that is valid until `not_after_s`.
    pub fn expire(&self, i: usize, not_after_s: u64) {
        let hosts = &[self.host.as_str()];
        let subject = Subject { user: "node", hosts, is_node: true, serial: 9, not_after_s };
        self.authority.fill(&self.folder(i), &subject);
    }

    /// Makes nodes and client trust these authorities.
    fn trust(&self, authorities: &[&Authority]) {
        let all: String = authorities.iter().map(|one| one.certificate.as_str()).collect();
        (0..=NODES).for_each(|i| write(&self.folder(i).join("ca.crt"), &all));
    }

    /// Returns the network of the client.
    pub fn net(&self) -> Result<Arc<dyn Net>> {
        let tls = ClientTls::load(&Files::of_node(&self.folder(0)))?;
        Ok(Arc::new(ClientNet::new(Arc::new(RealNet), tls)))
    }

    /// Sets the arguments of node `i`, which name its folder and end with `more`.
    fn arguments(&self, i: usize, more: &[&str]) -> Vec<String> {
        let settings = [format!("tls.dir={}", self.folder(i).display())];
        let settings = settings.into_iter().chain(more.iter().map(|set| (*set).to_owned()));
        settings.flat_map(|setting| ["--set".to_owned(), setting]).collect()
    }
}

#[test]
fn a_cluster_gets_and_loses_encryption_by_rolling_restarts_that_fail_no_call() {
    scenario(Options::nodes(NODES), async |cluster| {
        let certificates = Certificates::of(cluster)?;
        let encrypted = certificates.net()?;
        let (both, none) = (Some(&["tls.accept_plain=true"][..]), None);
        // The clients of a round, and the encryption of a node after its restart.
        let rounds = [
            (None, both),
            (Some(&encrypted), Some(&[][..])),
            (Some(&encrypted), both),
            (None, none),
        ];
        for (round, (net, settings)) in (1..).zip(rounds) {
            cluster.connects_over(net.cloned());
            let client = cluster.client().await?;
            let load = Load::keyspace(&client, &format!("round{round}"), 2).await?;
            // Most of the time passes in restarts, which a light load notices as well.
            let plan = Plan { pause_max: Duration::from_millis(500), ..busy(round) };
            let load = Load::start(&load, plan);
            for i in 1..=NODES {
                load.acknowledges(20).await?;
                cluster.node_mut(i).stop().await?;
                let arguments = settings.map(|more| certificates.arguments(i, more));
                cluster.node_mut(i).set_arguments(arguments.unwrap_or_default());
                cluster.start_node(i).await?;
                cluster.healthy().await?;
            }
            load.stop().await?.is_flawless().with_context(|| format!("round {round}"))?;
            if round == 2 {
                let plain = Rpc::over(Arc::new(RealNet), &cluster.node(1).client)?;
                let refused = plain.cluster().status(v1::StatusRequest::default()).await;
                ensure!(refused.is_err(), "node 1 still serves clients without encryption");
            }
        }
        Ok(())
    });
}

/// Founds a cluster that was never without encryption.
pub async fn found(cluster: &mut Cluster, certificates: &Certificates) -> Result<()> {
    cluster.connects_over(Some(certificates.net()?));
    for i in 1..=NODES {
        let arguments = certificates.arguments(i, &[]);
        cluster.node_mut(i).set_arguments(arguments);
    }
    cluster.bootstrap().await
}

/// Waits until all nodes have read changed files `times` times.
async fn all_have_read(cluster: &Cluster, times: usize) -> Result<()> {
    let read = |i| cluster.node(i).log().matches("reloaded the certificates").count();
    ensure_eventually!((1..=NODES).all(|i| read(i) >= times), "fewer than {times} reloads");
    Ok(())
}

/// Waits until new connections to all client ports show a certificate with this serial number.
async fn all_show(cluster: &Cluster, net: &dyn Net, serial: &str) -> Result<()> {
    for i in 1..=NODES {
        until(async || {
            let stream = net.connect(&cluster.node(i).client).await?;
            let shown = stream.ends().proven.context("node without a certificate")?;
            ensure!(shown.serial == serial, "node {i} shows {}, not {serial}", shown.serial);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[test]
fn certificates_and_their_authority_are_replaced_under_load_without_a_restart() {
    scenario(Options::nodes(NODES).left_empty(), async |cluster| {
        let mut certificates = Certificates::of(cluster)?;
        found(cluster, &certificates).await?;
        let processes: Vec<_> = (1..=NODES).map(|i| cluster.node(i).pid()).collect();
        let net = certificates.net()?;
        let client = cluster.client().await?;
        let load = Load::start(&Load::keyspace(&client, "load", 2).await?, busy(1));
        certificates.renew(2);
        all_show(cluster, &*net, "02").await?;
        load.acknowledges(50).await?;
        let former = std::mem::replace(&mut certificates.authority, Authority::new("two"));
        certificates.trust(&[&former, &certificates.authority]);
        all_have_read(cluster, 2).await?;
        certificates.renew(3);
        certificates.trust(&[&former, &certificates.authority]);
        all_show(cluster, &*net, "03").await?;
        until(async || {
            let is_renewed = |i| cluster.node(i).log().contains("renewed all connections");
            ensure!((1..=NODES).any(is_renewed), "no node has renewed its connections");
            Ok(())
        })
        .await?;
        let anna = Subject { user: "anna", serial: 101, ..Subject::default() };
        certificates.authority.fill(&certificates.folder(0), &anna);
        certificates.trust(&[&certificates.authority]);
        all_have_read(cluster, 4).await?;
        load.acknowledges(50).await?;
        // Files that cannot be used are named, and change nothing.
        write(&certificates.folder(1).join("node.key"), "junk");
        cluster.node(1).logs("node.key contains no private key").await?;
        let metrics = curl(cluster, &certificates.folder(0), "/metrics", false)?;
        ensure!(value(&metrics, "holdfast_certificate_reload_failures_total")? > 0, "no failure");
        all_show(cluster, &*certificates.net()?, "03").await?;
        load.stop().await?.is_flawless()?;
        let now: Vec<_> = (1..=NODES).map(|i| cluster.node(i).pid()).collect();
        ensure!(now == processes, "{now:?} are not {processes:?}");
        // A node that is restarted finds the others by their new certificates.
        cluster.node_mut(3).stop().await?;
        cluster.start_node(3).await?;
        cluster.healthy().await
    });
}

/// Returns the value of a metric.
fn value(metrics: &str, name: &str) -> Result<u64> {
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no {name}"))?.parse()?)
}

/// Returns the status and the text that curl gets from the HTTP port of node 1.
fn curl(cluster: &Cluster, folder: &Path, path: &str, is_anna: bool) -> Result<String> {
    let file = |name: &str| folder.join(name).display().to_string();
    let mut command = std::process::Command::new("curl");
    command.args(["-s", "--noproxy", "*", "-w", " %{http_code}", "--cacert", &file("ca.crt")]);
    if is_anna {
        command.args(["--cert", &file("node.crt"), "--key", &file("node.key")]);
    }
    command.arg(format!("https://{}{path}", cluster.node(1).http));
    Ok(Running::start(command, b"")?.finish()?.expect_code(0)?.text())
}

#[test]
fn only_nodes_enter_the_peer_port_and_only_health_is_shown_to_strangers() {
    scenario(Options::nodes(NODES).left_empty(), async |cluster| {
        let certificates = Certificates::of(cluster)?;
        found(cluster, &certificates).await?;
        let (net, folder) = (certificates.net()?, certificates.folder(0));
        let peer = Rpc::over(net.clone(), &cluster.node(1).peer)?;
        let refused = peer.cluster().status(v1::StatusRequest::default()).await;
        ensure!(refused.is_err(), "a user has entered the peer port");
        let plain = Rpc::over(Arc::new(RealNet), &cluster.node(1).peer)?;
        let refused = plain.cluster().status(v1::StatusRequest::default()).await;
        ensure!(refused.is_err(), "the peer port serves callers without encryption");
        cluster.node(1).logs("belongs to \"anna\", but only nodes may connect").await?;
        let metrics = curl(cluster, &folder, "/metrics", false)?;
        for (name, least) in [
            ("holdfast_certificate_left_seconds{section=\"tls\"}", 1),
            ("holdfast_certificate_reload_failures_total", 0),
            ("holdfast_refused_handshakes_total", 1),
        ] {
            let value = value(&metrics, name)?;
            ensure!(value >= least, "{name} {value}");
        }
        for (path, is_anna, status) in
            [("/livez", false, "200"), ("/v1/keys/a", false, "403"), ("/v1/keys/a", true, "404")]
        {
            let told = curl(cluster, &folder, path, is_anna)?;
            ensure!(told.ends_with(status), "{path}: {told}, not {status}");
        }
        let mut members = ClusterClient::new(Rpc::over(net, &cluster.node(1).client)?.channel());
        let listed = members.member_list(MemberListRequest { linearizable: true }).await?;
        let urls = listed.into_inner().members.into_iter().flat_map(|member| member.client_ur_ls);
        let urls: Vec<String> = urls.collect();
        ensure!(
            urls.len() == NODES && urls.iter().all(|url| url.starts_with("https://")),
            "{urls:?}"
        );
        Ok(())
    });
}

#[test]
fn the_end_of_a_certificate_is_announced_by_the_log_and_a_metric() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let certificates = Certificates::of(cluster)?;
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        let subject = Subject {
            user: "node",
            hosts: &[&certificates.host],
            is_node: true,
            serial: 1,
            not_after_s: now_s + 10 * DAY_S,
        };
        certificates.authority.fill(&certificates.folder(1), &subject);
        let mut arguments = certificates.arguments(1, &[]);
        arguments.push("--single".to_owned());
        cluster.connects_over(Some(certificates.net()?));
        cluster.node_mut(1).set_arguments(arguments);
        cluster.start_node(1).await?;
        cluster.node(1).logs("the certificate expires at").await?;
        let left = until(async || {
            let metrics = curl(cluster, &certificates.folder(0), "/metrics", false)?;
            value(&metrics, "holdfast_certificate_left_seconds{section=\"tls\"}")
        });
        let left = left.await?;
        ensure!((9 * DAY_S..=10 * DAY_S).contains(&left), "{left} seconds are left");
        Ok(())
    });
}

#[test]
fn connections_between_nodes_can_have_certificates_of_their_own() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let clients = Certificates::of(cluster)?;
        let (root, host) = (clients.root.join("peers"), clients.host.clone());
        let peers = Certificates { root, host, authority: Authority::new("peers") };
        peers.renew(7);
        let another = Subject { user: "node", is_node: true, serial: 8, ..Subject::default() };
        peers.authority.fill(&peers.folder(0), &another);
        let setting = format!("peer_tls.dir={}", peers.folder(1).display());
        let arguments = clients.arguments(1, &[&setting]);
        cluster.connects_over(Some(clients.net()?));
        cluster.node_mut(1).set_arguments(arguments);
        cluster.start_node(1).await?;
        let node = cluster.node(1);
        for (of, address, serial) in [(&clients, &node.client, "01"), (&peers, &node.peer, "07")] {
            let proven = of.net()?.connect(address).await?.ends().proven;
            let shown = proven.context("a node without a certificate")?;
            ensure!(shown.serial == serial, "{address} shows {}", shown.serial);
        }
        ensure!(clients.net()?.connect(&node.peer).await.is_err(), "of another authority");
        Ok(())
    });
}

#[test]
fn a_revoked_user_is_refused_while_others_are_served() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let certificates = Certificates::of(cluster)?;
        let list = certificates.root.join("revoked");
        fs::write(&list, "")?;
        let setting = format!("tls.revoked={}", list.display());
        let arguments = certificates.arguments(1, &[&setting]);
        cluster.connects_over(Some(certificates.net()?));
        cluster.node_mut(1).set_arguments(arguments);
        cluster.start_node(1).await?;
        // A connection that is open serves anna no longer, and she gets no other.
        let open = cluster.rpc(1).await?;
        open.cluster().status(v1::StatusRequest::default()).await?;
        write(&list, &certificates.authority.revoke(&[100]));
        until(async || {
            let served = open.cluster().status(v1::StatusRequest::default()).await;
            ensure!(served.is_err(), "anna is still served");
            Ok(())
        })
        .await?;
        ensure!(cluster.status(1).await.is_err(), "anna can connect");
        let other = Subject { user: "bert", serial: 101, ..Subject::default() };
        certificates.authority.fill(&certificates.folder(0), &other);
        cluster.connects_over(Some(certificates.net()?));
        cluster.status(1).await.map(drop)
    });
}
