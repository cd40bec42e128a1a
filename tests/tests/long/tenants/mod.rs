//! Tenants on real nodes.

mod certificates;
mod isolation;
mod limits;
mod maintenance;
mod owners;
mod usage;

use anyhow::Result;
use holdfast_tests::trials::come_and_go;
use holdfast_tests::{Dialer, Fleet, Options, Rpc, scenario};
use holdfast_wire::etcd::etcdserverpb::watch_client::WatchClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{WatchCreateRequest, WatchResponse};
use tokio_stream::StreamExt;
use tonic::Streaming;

use crate::authority::{Authority, Subject, write};
use crate::support::etcd::{next, request};

/// The names that all clusters of kubeadm give to their CA and their client.
const CA: &str = "etcd-ca";
const CLIENT: &str = "kube-apiserver-etcd-client";

#[test]
fn tenants_come_and_go_while_another_writes_without_a_failure() {
    scenario(Options::nodes(3).left_empty().slow_elections(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        come_and_go(cluster, &fleet, 6).await.map(drop)
    });
}

/// Saves the certificate of `ca`, and a server certificate of it for `NAME.test`. Returns the flags
/// that pass them to `holdfast tenant`.
fn flags(fleet: &Fleet, name: &str, ca: &Authority) -> String {
    let host = format!("{name}.test");
    let server = ca.sign(&Subject { hosts: &[&host], is_node: true, ..subject("server", 1) });
    write(&fleet.directory.join(format!("{name}-ca.crt")), &ca.certificate);
    write(&fleet.directory.join(format!("{name}.pem")), &server.concat());
    format!("--client-ca {name}-ca.crt --server-name {host} --server-cert {name}.pem")
}

fn subject(user: &str, serial: u8) -> Subject<'_> {
    Subject { user, serial, ..Subject::default() }
}

/// Returns a client that trusts the cluster and `others`.
fn dialer(fleet: &Fleet, others: &[&Authority], identity: Option<&[String; 2]>) -> Result<Dialer> {
    let mut trusted = std::fs::read_to_string(fleet.directory.join("certs/ca.crt"))?;
    trusted.extend(others.iter().map(|ca| ca.certificate.as_str()));
    Dialer::new(&trusted, identity)
}

/// Watches the key `k`. Returns the response to the creation, and the stream.
async fn watch(rpc: &Rpc) -> Result<(WatchResponse, Streaming<WatchResponse>)> {
    let create = WatchCreateRequest { key: "k".into(), ..<_>::default() };
    let create = tokio_stream::once(request(RequestUnion::CreateRequest(create)));
    let requests = create.chain(tokio_stream::pending());
    let mut responses = WatchClient::new(rpc.channel()).watch(requests).await?.into_inner();
    Ok((next(&mut responses).await?, responses))
}
