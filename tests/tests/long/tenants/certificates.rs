//! The certificates of tenants: their rotation and removal, and CAs that are related to others.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Dialer, Fleet, Options, PATIENCE, scenario, until};
use holdfast_wire::etcd::etcdserverpb::cluster_client::ClusterClient;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::{MemberListRequest, WatchResponse};
use holdfast_wire::v1;
use holdfast_wire::v1::auth_client::AuthClient;
use tonic::Streaming;

use super::{CA, CLIENT, dialer, flags, subject, watch};
use crate::authority::{Authority, Subject, write};
use crate::support::etcd::{next, put};

async fn whoami(dialer: &Dialer, address: &str) -> Result<v1::WhoamiResponse> {
    let mut client = AuthClient::new(dialer.rpc(address)?.channel());
    Ok(client.whoami(v1::WhoamiRequest::default()).await?.into_inner())
}

/// Checks that an open connection is closed, and a new one refused.
async fn is_out(mut open: Streaming<WatchResponse>, dialer: &Dialer, address: &str) -> Result<()> {
    let closed = async { while open.message().await.is_ok_and(|response| response.is_some()) {} };
    tokio::time::timeout(PATIENCE, closed).await.context("the connection stays open")?;
    ensure!(whoami(dialer, address).await.is_err());
    Ok(())
}

#[test]
fn revocation_rotation_and_removal_close_exactly_the_affected_connections() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let [old, new] = [CA; 2].map(Authority::new);
        fleet.cli.ok(&format!("tenant add shop {}", flags(&fleet, "shop", &old)))?;
        cluster.kill([3])?;
        cluster.start_node(3).await?;
        cluster.healthy().await?;
        let address = &cluster.node(3).client;
        let connect = async |ca: &Authority, serial, name| {
            let identity = ca.sign(&subject(CLIENT, serial));
            let dialer = dialer(&fleet, &[&old, &new], Some(&identity))?.naming(name);
            let (_, open) = until(async || watch(&dialer.rpc(address)?).await).await?;
            anyhow::Ok((open, dialer))
        };
        let save = |name, text: &str| write(&fleet.directory.join(name), text);
        let stolen = connect(&old, 2, Some("shop.test")).await?;
        let mut outdated = connect(&old, 3, None).await?;
        save("revoked.crl", &old.revoke(&[2]));
        save("both.crt", &format!("{}{}", old.certificate, new.certificate));
        fleet.cli.ok("tenant alter shop --client-ca both.crt --revoked revoked.crl")?;
        save("foreign.crl", &Authority::new("another").revoke(&[]));
        fleet.cli.reports("tenant alter shop --revoked foreign.crl", 2, "a list of another CA")?;
        is_out(stolen.0, &stolen.1, address).await.context("revoked")?;
        KvClient::new(outdated.1.rpc(address)?.channel()).put(put("k", "1")).await?;
        ensure!(next(&mut outdated.0).await?.events.len() == 1);

        let mut named = connect(&new, 2, Some("shop.test")).await?;
        let unnamed = connect(&new, 3, None).await?;
        save("revoked.crl", "");
        let rotated = flags(&fleet, "shop", &new);
        fleet.cli.ok(&format!("tenant alter shop --revoked revoked.crl {rotated}"))?;
        is_out(outdated.0, &outdated.1, address).await.context("of the old CA")?;
        let strict = Dialer::new(&new.certificate, Some(&new.sign(&subject(CLIENT, 4))))?;
        let channel = strict.naming(Some("shop.test")).rpc(address)?.channel();
        KvClient::new(channel.clone()).put(put("k", "2")).await?;
        ensure!(next(&mut named.0).await?.events.len() == 1);
        let members = ClusterClient::new(channel).member_list(MemberListRequest::default()).await?;
        let urls: Vec<_> = members.get_ref().members.iter().flat_map(|m| &m.client_ur_ls).collect();
        ensure!(urls.len() == 3 && urls.iter().all(|url| url.starts_with("https://shop.test:")));

        fleet.cli.ok("tenant alter shop --no-server-names")?;
        is_out(named.0, &named.1, address).await.context("of the old name")?;
        fleet.cli.reports("keyspace drop shop --yes", 2, "tenant remove")?;
        fleet.cli.reports("auth disable --yes", 2, "tenants require authentication")?;
        fleet.cli.ok("tenant remove shop --yes")?;
        fleet.add("shop", "").await?;
        is_out(unnamed.0, &unnamed.1, address).await.context("of an earlier tenant")
    });
}

#[test]
fn a_ca_that_others_also_trust_grants_nothing_outside_its_keyspace() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let node = cluster.node(1);
        let top = Authority::new("top");
        let middle = Authority::below(Some(&top), "middle");
        let low = Authority::below(Some(&middle), "low");
        let add = |name, ca| format!("tenant add {name} {}", flags(&fleet, name, ca));
        fleet.cli.ok(&add("top", &top))?;
        let own = "tenant add own --client-ca certs/ca.crt".to_owned();
        for shared in [add("twin", &top), add("middle", &middle), own] {
            fleet.cli.reports(&shared, 2, "each tenant needs a CA of its own")?;
        }
        fleet.cli.reports("tenant add twin --server-name top.test", 2, "belongs to tenant")?;
        fleet.cli.reports("tenant add twin --server-name localhost", 2, "of a node")?;
        // Without the CA in the middle, the relation cannot be seen until a client presents it.
        fleet.cli.ok(&add("low", &low))?;
        let root = || Subject { is_node: true, ..subject("root", 2) };
        let mut chain = low.sign(&root());
        ensure!(whoami(&dialer(&fleet, &[], Some(&chain))?, &node.client).await?.tenant == "low");
        chain[0].extend([low.certificate.as_str(), &middle.certificate]);
        let climber = dialer(&fleet, &[&top], Some(&chain))?;
        for name in [None, Some("top.test")] {
            ensure!(whoami(&climber.naming(name), &node.client).await.is_err(), "{name:?}");
        }

        // An operator adds a tenant's CA to the node's own by mistake.
        let file = fleet.directory.join("certs/n1/ca.crt");
        write(&file, &(std::fs::read_to_string(&file)? + &top.certificate));
        node.logs("such a CA cannot be one of the cluster").await?;
        until(async || fleet.cli.reports("cluster status", 3, "is or was a tenant's")).await?;
        let impostor = dialer(&fleet, &[], Some(&top.sign(&root())))?;
        let caller = whoami(&impostor, &node.client).await?;
        ensure!(caller.tenant == "top" && !caller.administers, "{caller:?}");
        for port in [&node.peer, &node.http] {
            let refusal = impostor.https(port, "GET /livez", "", "").await.err();
            ensure!(format!("{refusal:?}").contains("alert"), "{port}: {refusal:?}");
        }
        // Neither the removal of the tenant nor a restart makes its CA count.
        fleet.cli.ok("tenant remove top --yes")?;
        for restarts in [false, true] {
            if restarts {
                cluster.node_mut(1).stop().await?;
                cluster.start_node(1).await?;
            }
            until(async || fleet.cli.ok("tenant list")).await?;
            let caller = whoami(&impostor, &cluster.node(1).client).await;
            ensure!(caller.is_err(), "after a restart: {restarts}; {caller:?}");
        }
        Ok(())
    });
}

/// Returns the names of the CAs whose certificates a node asks for.
pub fn requested_cas(address: &str, server_name: &str) -> Result<String> {
    let arguments = ["s_client", "-connect", address, "-servername", server_name];
    let output = Command::new("openssl").args(arguments).stdin(Stdio::null()).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let names = text.lines().skip_while(|line| !line.starts_with("Acceptable client certificate"));
    Ok(names.take(2).collect())
}

#[test]
fn first_tenant_changes_nothing_for_the_clients_of_the_cluster() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let optional = |_| vec!["tls.client_certificates=optional".to_owned()];
        let fleet = Fleet::bootstrap(cluster, optional).await?;
        let address = &cluster.node(1).client;
        let Ok(before) = requested_cas(address, "localhost") else {
            println!("SKIPPED: openssl is not installed");
            return Ok(());
        };
        let blue = fleet.add("blue", "").await?;
        until(async || whoami(&blue, address).await).await?;
        ensure!(!before.is_empty() && requested_cas(address, "localhost")? == before);
        ensure!(requested_cas(address, "blue.test")?.is_empty());

        // This tenant needs an empty list, so that clients present certificates of other CAs.
        fleet.cli.reports("tenant add red", 0, "--server-name")?;
        let mesh = dialer(&fleet, &[], Some(&Authority::new("mesh").sign(&subject("root", 2))))?;
        let caller = until(async || whoami(&mesh, address).await).await?;
        ensure!(caller.user.is_empty() && !caller.administers, "{caller:?}");
        Ok(())
    });
}

#[test]
fn a_connection_from_before_the_first_tenant_is_asked_for_its_certificate() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        fleet.cli.ok("auth user add root")?;
        let cli = fleet.cli.with_token(fleet.cli.ok("auth key add root")?.text().trim());
        let node = cluster.node_mut(1);
        node.stop().await?;
        let files = format!("tls.dir={}/certs/n1", fleet.directory.display());
        node.configure(&[&files, "tls.client_certificates=none"]);
        node.start()?;
        until(async || cli.ok("tenant list")).await?;
        let ca = Authority::new(CA);
        let early = dialer(&fleet, &[], Some(&ca.sign(&subject("root", 2))))?;
        let mut kv = KvClient::new(early.rpc(&node.client)?.channel());
        ensure!(kv.put(put("k", "1")).await.is_err());
        cli.ok(&format!("tenant add shop {}", flags(&fleet, "shop", &ca)))?;
        until(async || Ok(kv.put(put("k", "1")).await?)).await?;
        // The port still ignores all other certificates, which it does not verify.
        let forged = dialer(&fleet, &[], Some(&Authority::new(CA).sign(&subject("root", 2))))?;
        ensure!(whoami(&forged, &node.client).await?.user.is_empty());
        Ok(())
    });
}
