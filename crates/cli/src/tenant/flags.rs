//! Builds the flags with which kube-apiserver and etcdctl connect to a tenant's keyspace.
//!
//! A *tenant* is an etcd keyspace (a set of keys that clients see as one etcd cluster) with its own
//! CA. If it has *server names*, its clients dial these and get the tenant's server certificate.
//! Otherwise they dial the nodes' addresses.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf, absolute};

use anyhow::Result;
use holdfast_admin::cert::tenant::{Directory, PemFile};
use holdfast_wire::v1::{MapResponse, Tenant};
use serde_json::{Value, json};

use crate::args::Cli;
use crate::output::word;

/// The flags for the URLs, the CA, the client certificate and its key.
type Names = [&'static str; 4];
const KUBE_APISERVER: Names = ["etcd-servers", "etcd-cafile", "etcd-certfile", "etcd-keyfile"];
const ETCDCTL: Names = ["endpoints", "cacert", "cert", "key"];

/// The settings of a tenant's clients.
pub struct Flags {
    /// In the order of [`Names`]. `None` stands for a file that only the tenant has.
    values: [Option<String>; 4],
    has_server_names: bool,
    /// The reason why clients cannot use the user's file with the server certificate's CA: it has a
    /// private key, a byte order mark or an encoding other than UTF-8, or can be read only once.
    /// They then need a *plain* copy, a regular UTF-8 file with only the certificates.
    obstacle: Option<String>,
}

impl Flags {
    /// `directory` has the CA and client certificate that were created for the tenant, if any.
    /// Otherwise, `client_ca` is the CA file that the user has supplied.
    pub fn new(
        cli: &Cli,
        map: &MapResponse,
        tenant: &Tenant,
        directory: Option<&Directory>,
        mut client_ca: Option<PemFile>,
    ) -> Result<Self> {
        let [own_ca, certificate, key] =
            directory.map(|directory| directory.client_files().map(Some)).unwrap_or_default();
        if let Some(path) = own_ca {
            client_ca = Some(PemFile::read(&path)?);
        }
        let has_server_names = !tenant.server_names.is_empty();
        // The CA of the client certificates also verifies the server, if it has issued that
        // certificate.
        let issuer =
            client_ca.filter(|ca| has_server_names && ca.has_issuer_of(&tenant.certificate));
        let (file, obstacle) = match issuer.as_ref().map(PemFile::for_clients).transpose() {
            Ok(file) => (file.map(Path::to_owned), None),
            Err(obstacle) => (None, Some(format!("{obstacle}, so clients need a plain copy."))),
        };
        let ca = if has_server_names {
            file
        } else {
            cli.tls.as_ref().and_then(|files| files.ca.clone())
        };
        let shown = |path: PathBuf| absolute(&path).unwrap_or(path).display().to_string();
        let [ca, certificate, key] = [ca, certificate, key].map(|path| path.map(shown));
        let values = [Some(urls(map, tenant).join(",")), ca, certificate, key];
        Ok(Self { values, has_server_names, obstacle })
    }

    /// Returns the lines for people, in which the flags are quoted for a shell.
    pub fn text(&self) -> String {
        let quoted = |names| self.of(names).iter().map(word).collect::<Vec<_>>().join(" ");
        let [_, ca, certificate, _] = &self.values;
        let notes = [
            Some(match self.has_server_names {
                true => "The server names must resolve to the nodes, or to a TCP load balancer.",
                false => "Clients dial the nodes, and verify them against the cluster's CA.",
            }),
            ca.is_none().then_some("Add the server certificate's CA as --etcd-cafile or --cacert."),
            self.obstacle.as_deref(),
            certificate.is_none().then_some(
                "Add a client certificate of the tenant's CA as --etcd-certfile and \
                 --etcd-keyfile, or --cert and --key.",
            ),
        ];
        let notes = notes.into_iter().flatten().collect::<Vec<_>>().join("\n");
        format!("{notes}\n\nkube-apiserver {}\netcdctl {}", quoted(KUBE_APISERVER), quoted(ETCDCTL))
    }

    /// Adds the files, and the flags as lists of arguments.
    pub fn add_to(&self, document: &mut Value) {
        let [_, ca, certificate, key] = &self.values;
        document["ca_file"] = json!(ca);
        document["cert_file"] = json!(certificate);
        document["key_file"] = json!(key);
        document["kube_apiserver_flags"] = self.of(KUBE_APISERVER).into();
        document["etcdctl_flags"] = self.of(ETCDCTL).into();
    }

    fn of(&self, names: Names) -> Vec<String> {
        let pairs = names.iter().zip(&self.values);
        pairs.filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?))).collect()
    }
}

/// Returns the URLs that the clients of `tenant` dial.
pub fn urls(map: &MapResponse, tenant: &Tenant) -> Vec<String> {
    let nodes: BTreeSet<&str> = map.nodes.iter().map(|node| &*node.client_address).collect();
    if tenant.server_names.is_empty() {
        return nodes.iter().map(|address| format!("https://{address}")).collect();
    }
    let ports: BTreeSet<&str> = nodes.iter().filter_map(|node| node.rsplit(':').next()).collect();
    let of_name = |name: &String| {
        if name.contains(':') {
            vec![format!("https://{name}")]
        } else {
            ports.iter().map(|port| format!("https://{name}:{port}")).collect()
        }
    };
    tenant.server_names.iter().flat_map(of_name).collect()
}
