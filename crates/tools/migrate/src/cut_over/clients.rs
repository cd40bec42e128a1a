//! Checks that etcd's clients can reach their data in Holdfast, before and after the *cut-over*, in
//! which a Holdfast keyspace replaces etcd.
//!
//! Before, a connection test connects to each port of Holdfast with the clients' URL and
//! certificates. Afterwards, the clients' URLs are probed until they lead to the keyspace. A
//! keyspace is served on a port of its own, or on shared ports as a *tenant*, selected by TLS
//! server name or certificate.
//!
//! A `Destination` is the client of the Holdfast keyspace, and `Etcd` connects as one of etcd's
//! clients would.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use holdfast_model::migration::etcd_cluster_id;
use holdfast_model::{ClusterId, KeyspaceId};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1::{EtcdPort, WhoamiResponse};

use super::switch::ProbeResults;
use crate::retry::RETRY_PAUSE;
use crate::{
    ConnectionTest, Destination, Error, Etcd, KeyspaceRef, ProbeOutcome, Result, TenantEndpoints,
};

/// The time limit for the clients' URLs to lead to the keyspace once it is in service. A load
/// balancer may need some health checks.
const REROUTING_MAX: Duration = Duration::from_secs(30);

/// The way in which etcd's clients will reach the keyspace.
#[derive(Clone, Debug)]
pub struct ClientRoute {
    /// The URLs that the clients dial, if the operator has given them.
    pub urls: Vec<String>,
    /// The addresses of the ports that serve the keyspace.
    pub ports: Vec<String>,
    /// Those at which only a server name or a client certificate selects it.
    shared_ports: Vec<String>,
    /// The hosts among the server names of its tenant.
    server_names: Vec<String>,
    has_tls_proxy: bool,
    keyspace: String,
    cluster: ClusterId,
}

impl ClientRoute {
    /// Finds the ports of the keyspace. Returns `None` if the nodes do not report theirs.
    pub async fn find(
        destination: &impl Destination,
        TenantEndpoints { server_names, mut shared_ports }: TenantEndpoints,
        urls: &[String],
        has_tls_proxy: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Self>> {
        let keyspace = destination.name().to_owned();
        let nodes = destination.ports().await?;
        if nodes.is_empty() || nodes.iter().any(Vec::is_empty) {
            let text = "not all nodes report their ports, as version 0.2.0 does not; check \
                        yourself that clients will reach the keyspace";
            warnings.push(text.into());
            return Ok(None);
        }
        let serves = |port: &&EtcdPort| port.keyspace == keyspace;
        let ports = nodes.iter().flatten().filter(serves).map(|port| port.address.clone());
        let mut ports: Vec<String> = ports.collect();
        shared_ports.retain(|port| !ports.contains(port));
        ports.extend_from_slice(&shared_ports);
        if ports.is_empty() {
            return Err(refusal(&format!(
                "no port serves keyspace {keyspace:?}, so clients would use another keyspace; add \
                 a port for it to etcd.listen on the nodes, or give it a tenant with `holdfast \
                 tenant add` and run this command as a cluster administrator"
            )));
        }
        if shared_ports.is_empty()
            && nodes.iter().any(|node| !node.iter().any(|port| serves(&port)))
        {
            let ports = ports.join(", ");
            warnings.push(format!("not all nodes have a port for the keyspace; use only {ports}"));
        }
        let cluster = ClusterId::from_bytes(&destination.cluster().await?.id).unwrap_or_default();
        let server_names = server_names.iter().map(|name| host_of(name)).collect();
        let urls = urls.to_vec();
        Ok(Some(Self { urls, ports, shared_ports, server_names, has_tls_proxy, keyspace, cluster }))
    }

    /// Returns the cluster ID that clients must see.
    pub fn cluster_id(&self, keyspace_ref: &KeyspaceRef) -> u64 {
        etcd_cluster_id(self.cluster, KeyspaceId(keyspace_ref.keyspace.id))
    }

    /// Connects to every port as a client, and returns warnings. If etcd `has_auth`, its users will
    /// determine access instead of the cluster's.
    pub async fn check(&self, etcd: &impl Etcd, has_auth: bool) -> Result<BTreeSet<String>> {
        let mut warnings = BTreeSet::new();
        let urls = self.dialed();
        // `None` stands for the port's own address, if the clients' URLs are not known.
        let own = urls.is_empty().then_some(None);
        for url in urls.iter().map(Some).chain(own) {
            let dialed = url.map_or_else(String::new, |url| format!(" as {url}"));
            let mut rejections = Vec::new();
            let mut is_accepted = false;
            for (port, test_result) in self.ports.iter().zip(self.test_connection(etcd, url).await?)
            {
                match test_result {
                    ConnectionTest::Unreachable => {
                        warnings.insert(format!("{port} is unreachable, and was not checked"));
                    }
                    ConnectionTest::Rejected(why) => rejections
                        .push(format!("a client of etcd cannot connect to {port}{dialed} ({why})")),
                    ConnectionTest::Accepted(caller) => {
                        is_accepted = true;
                        if !has_auth && caller.tenant.is_empty() {
                            warnings.extend(check_permission(&caller, &self.keyspace)?);
                        }
                    }
                }
            }
            if let Some(first) = rejections.first().filter(|_| !is_accepted) {
                return Err(refusal(&format!("{first}; {}", self.remedy())));
            }
            warnings.extend(rejections);
        }
        Ok(warnings)
    }

    /// Warns of those URLs of etcd for which no port has a certificate, unless it is known which
    /// ones the clients dial.
    pub async fn check_names(&self, etcd: &impl Etcd, urls: &[String]) -> Option<String> {
        let urls = urls.iter().filter(|url| self.urls.is_empty() && url.starts_with("https://"));
        let rejected = urls.map(async |url| {
            let all = self.test_connection(etcd, Some(url)).await.ok()?;
            let is_rejected = all.iter().any(|one| matches!(one, ConnectionTest::Rejected(_)))
                && !all.iter().any(|one| matches!(one, ConnectionTest::Accepted(_)));
            is_rejected.then_some(url.as_str())
        });
        let rejected: Vec<&str> = join_all(rejected).await.into_iter().flatten().collect();
        (!rejected.is_empty()).then(|| {
            format!(
                "no node certificate is valid for {}, so clients that dial that will fail; pass \
                 the URLs that they dial as --client-urls",
                rejected.join(", ")
            )
        })
    }

    /// Waits until the clients' URLs lead to the keyspace, which is in service.
    /// Returns a warning if it can only be seen that they lead to the cluster.
    pub async fn wait_for_rerouting(
        &self,
        etcd: &impl Etcd,
        keyspace_ref: &KeyspaceRef,
    ) -> Result<Option<String>> {
        let target = ProbeOutcome::OtherCluster(self.cluster_id(keyspace_ref));
        // A caller that the cluster's roles do not admit to a keyspace gets this ID instead.
        let hidden = ProbeOutcome::OtherCluster(etcd_cluster_id(self.cluster, KeyspaceId(0)));
        let deadline = Deadline::after(REROUTING_MAX);
        loop {
            let mut probes = ProbeResults::collect(etcd, &self.urls).await.0;
            probes.retain(|(_, found)| *found != target);
            probes.sort_by_key(|(_, found)| *found == hidden);
            let Some((url, found)) = probes.first() else { return Ok(None) };
            if *found == hidden
                && ProbeResults::collect(etcd, &self.ports)
                    .await
                    .0
                    .iter()
                    .all(|(_, own)| *own != target)
            {
                return Ok(Some(format!(
                    "{url} leads to the cluster, which does not show this client the keyspace; \
                     make sure that it leads to {}",
                    self.ports.join(", ")
                )));
            }
            if deadline.has_passed() {
                return Err(Error::Unknown(format!(
                    "etcd has stopped and keyspace {:?} is in service, but {url} does not lead to \
                     it; point it at {}, and do not start etcd again",
                    self.keyspace,
                    self.ports.join(", ")
                )));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the URLs that clients will dial. If there are none, they dial the ports directly.
    fn dialed(&self) -> Vec<String> {
        if !self.urls.is_empty() && !self.has_tls_proxy {
            return self.urls.clone();
        }
        // A connection test ignores the port of its URL.
        let port = self.ports.last().and_then(|port| port.rsplit(':').next()).unwrap_or_default();
        self.server_names.iter().map(|host| format!("https://{host}:{port}")).collect()
    }

    fn remedy(&self) -> &'static str {
        if self.shared_ports.is_empty() {
            return "the nodes need the same use of TLS as etcd, its CA, and the names that clients \
                    dial";
        }
        "the tenant needs etcd's CA as --client-ca, and the names that clients dial as \
         --server-name. Clients that dial an IP address must trust the cluster's CA, or use a port \
         of etcd.listen, or a proxy that terminates TLS (--tls-proxy)"
    }

    async fn test_connection(
        &self,
        etcd: &impl Etcd,
        url: Option<&String>,
    ) -> Result<Vec<ConnectionTest>> {
        let receptions = self.ports.iter().map(async |port| {
            let url = url.unwrap_or(port);
            let test_result = etcd.test_connection(url, port, &self.keyspace).await?;
            let ConnectionTest::Accepted(caller) = &test_result else { return Ok(test_result) };
            Ok(self.misrouting(caller, url, port).map_or(test_result, ConnectionTest::Rejected))
        });
        try_join_all(receptions).await
    }

    /// Returns the reason why a client that `port` has accepted would not get the keyspace.
    fn misrouting(&self, caller: &WhoamiResponse, url: &str, port: &String) -> Option<String> {
        let is_selected =
            !self.shared_ports.contains(port) || self.server_names.contains(&host_of(url));
        match caller.tenant.as_str() {
            "" if is_selected => None,
            "" => Some("neither its server name nor its certificate selects the tenant".into()),
            tenant if tenant == self.keyspace => None,
            tenant => Some(format!("its certificate belongs to tenant {tenant:?}")),
        }
    }
}

/// Returns the DNS name in a URL or a server name, as a client sends it in the TLS handshake.
pub fn host_of(url: &str) -> String {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    address.split(':').next().unwrap_or_default().trim_end_matches('.').to_lowercase()
}

/// Compares the permission of a client with that in etcd, which has allowed it everything. Returns
/// a warning if only maintenance is denied.
fn check_permission(caller: &WhoamiResponse, keyspace: &str) -> Result<Option<String>> {
    let may = caller.permission.clone().unwrap_or_default();
    let user = &caller.user;
    let remedy =
        format!("give it a role with `holdfast auth role grant ROLE all,admin {keyspace}`");
    if may.read && may.write && may.watch {
        return Ok((!may.admin).then(|| {
            format!(
                "user {user:?} lacks the permission admin, which compaction (as by Kubernetes), \
                 defragmentation and snapshots need; {remedy}"
            )
        }));
    }
    Err(refusal(&match user.as_str() {
        "" => format!(
            "the cluster has users, and would reject etcd's clients; pass their certificate as \
             --etcd-cert, add its common name with `holdfast auth user add`, and {remedy}"
        ),
        _ => format!(
            "user {user:?} may not read, write and watch all keys; add it with `holdfast auth user \
             add` if necessary, and {remedy}"
        ),
    }))
}

fn refusal(problem: &str) -> Error {
    Error::Invalid(format!(
        "{problem}. If clients will connect in another way, add --skip-client-check"
    ))
}
