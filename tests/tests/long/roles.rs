//! Users of the cluster: what a role allows, tried on every method of both APIs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_client::{Client, Error};
use holdfast_tests::borders::Surroundings;
use holdfast_tests::{
    Cli, Options, PATIENCE, RawCodec, Rpc, http_get_showing, http_status, scenario, until,
};
use holdfast_wire::etcd::v3electionpb::LeaderKey;
use holdfast_wire::{etcd, v1};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, Value};
use serde_json::Value as Json;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use crate::borders::surroundings;

/// Time after which a call that waits counts as allowed.
const WAIT: Duration = Duration::from_secs(4);
/// The beginnings of all keys and names in the requests.
const PREFIXES: [&str; 3] = ["k", "new-name", "held"];

/// The users that a method is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum For {
    /// All callers, who then prove to be a user.
    Anybody,
    /// Every user.
    Users,
    /// Users who may do something in the keyspace: it names no keys.
    UsersOfKeyspace,
    /// Administrators of the cluster or the keyspace.
    Administrators,
    /// Users who may use the keys that it names. Methods that are not listed have to prove it.
    UsersOfKeys,
}

pub fn users_of(method: &str) -> For {
    let (service, name) = method.rsplit_once('.').unwrap_or_default();
    match (service, name) {
        ("etcdserverpb.Auth", "Authenticate") => For::Anybody,
        ("holdfast.v1.Auth", "Login" | "Whoami") => For::Anybody,
        ("etcdserverpb.Auth" | "holdfast.v1.Auth", _) => For::Administrators,
        ("holdfast.v1.Backup", "Read") => For::UsersOfKeys,
        ("holdfast.v1.Backup", _) => For::Administrators,
        ("holdfast.v1.Cluster", "CurrentMap") => For::Users,
        ("holdfast.v1.Cluster", "Map" | "Moves" | "Status" | "WatchMap") => For::Users,
        ("holdfast.v1.Cluster", "CountKeys") => For::UsersOfKeyspace,
        ("holdfast.v1.Cluster", _) => For::Administrators,
        ("holdfast.v1.BackupSchedules", "List") => For::Users,
        ("holdfast.v1.BackupSchedules", _) => For::Administrators,
        ("holdfast.v1.Recovery", _) => For::Administrators,
        ("holdfast.v1.Session", _) => For::UsersOfKeyspace,
        ("etcdserverpb.Cluster", "MemberList") => For::UsersOfKeyspace,
        ("etcdserverpb.Maintenance", "Alarm" | "Status") => For::UsersOfKeyspace,
        ("etcdserverpb.Lease", "LeaseGrant") => For::UsersOfKeyspace,
        ("etcdserverpb.Cluster" | "etcdserverpb.Maintenance", _) => For::Administrators,
        ("etcdserverpb.KV", "Compact") => For::Administrators,
        _ => For::UsersOfKeys,
    }
}

/// Returns a request of a method that needs the right to existing keys and leases. Each caller has
/// a session of its own.
pub fn request(method: &MethodDescriptor, around: &Surroundings, caller: u8) -> DynamicMessage {
    let mut message = around.request(&method.input());
    let bytes = |bytes: &[u8]| Value::Bytes(Bytes::copy_from_slice(bytes));
    let changes = match method.input().name() {
        "ScanRequest" | "BackupReadRequest" => vec![("prefix", bytes(b"k"))],
        "LeaseRevokeRequest" => vec![
            ("lease_id", Value::U64(around.lease)),
            ("ID", Value::I64(around.lease.cast_signed())),
        ],
        "LeaseTimeToLiveRequest" => vec![("keys", Value::Bool(true))],
        "DropKeyspaceRequest" | "ReplaceKeyspaceRequest" => {
            vec![("name", Value::String(around.keyspace.clone()))]
        }
        // As etcd does, the server looks at the addresses first.
        "MemberAddRequest" => {
            let url = Value::String("http://new:2380".to_owned());
            vec![("peerURLs", Value::List(vec![url]))]
        }
        _ => vec![("client_id", bytes(&[caller; 16]))],
    };
    for (name, value) in changes {
        // Not every message has each of them.
        let _ = message.try_set_field_by_name(name, value);
    }
    message
}

/// Sends a request; returns its first response or its error as text, or nothing after `wait`.
pub async fn response(
    rpc: &Rpc,
    method: &MethodDescriptor,
    message: &DynamicMessage,
    keyspace: &str,
    key: Option<&str>,
    wait: Duration,
) -> Result<String> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let path = PathAndQuery::try_from(path)?;
    let message = stream::iter([Bytes::from(message.encode_to_vec())]);
    let messages = match method.is_client_streaming() {
        // Watches end with the requests.
        true => message.chain(stream::pending()).boxed(),
        false => message.boxed(),
    };
    let mut request = Request::new(messages);
    request.metadata_mut().insert("holdfast-keyspace", keyspace.parse()?);
    if let Some(key) = key {
        request.metadata_mut().insert("authorization", format!("Bearer {key}").parse()?);
    }
    let mut client = tonic::client::Grpc::new(rpc.channel()).max_decoding_message_size(64 << 20);
    client.ready().await?;
    let first = async {
        let mut answers = client.streaming(request, path, RawCodec).await?.into_inner();
        Ok::<_, Status>(answers.message().await?.unwrap_or_default())
    };
    // Some answers carry the refusal, others are one.
    Ok(match tokio::time::timeout(wait, first).await {
        Ok(Ok(answer)) => String::from_utf8_lossy(&answer).into_owned(),
        Ok(Err(status)) => format!("{:?}: {}", status.code(), status.message()),
        Err(_) => String::new(),
    })
}

/// Whether a [`response`] is a refusal because of the caller.
pub fn is_refusal(text: &str) -> bool {
    let refusals = ["permission denied", "not authenticated", "invalid auth token"];
    refusals.iter().any(|refusal| text.contains(refusal))
}

/// Adds a user with a role for these prefixes of keys; returns its API key.
fn add_user(cli: &Cli, name: &str, prefixes: &[&str]) -> Result<String> {
    cli.ok(&format!("auth role add {name}"))?;
    for prefix in prefixes {
        let grant = format!("auth role grant {name} all team-* --prefix {prefix}");
        cli.ok(&grant)?;
    }
    cli.ok(&format!("auth user add {name} --role {name}"))?;
    let key = cli.ok(&format!("auth key add {name} --note test"))?;
    Ok(key.text().trim().to_owned())
}

#[test]
fn a_role_for_some_keys_allows_every_method_for_these_and_for_no_others() {
    // Some requests wait.
    let options = Options::single().set("limits.deadline_default_ms=2000");
    scenario(options, async |cluster| {
        let (rpc, cli) = (cluster.rpc(1).await?, cluster.cli());
        let native = surroundings(&rpc, "team-native", v1::KeyspaceKind::Native).await?;
        let mut etcd = surroundings(&rpc, "team-etcd", v1::KeyspaceKind::Etcd).await?;
        etcd.leader = LeaderKey { name: "k".into(), key: "k00".into(), rev: 1, lease: 0 };
        for around in [&native, &etcd] {
            let (keyspace, key) = (around.keyspace.clone(), "k00".into());
            let lease_id = around.lease;
            let put = v1::PutRequest { keyspace, key, lease_id, ..Default::default() };
            rpc.kv().put(put).await?;
        }
        let (outside, inside) =
            (add_user(&cli, "outside", &["zz/"])?, add_user(&cli, "inside", &PREFIXES)?);
        cli.ok("auth user add root")?;
        cli.ok("auth key add root")?;
        cli.ok("auth enable")?;
        // The caller that may do it comes last, since it changes what the others would find.
        let callers = [("nobody", None), ("outside", Some(outside)), ("inside", Some(inside))];
        let (mut wrong, mut count) = (Vec::new(), 0);
        for (number, (caller, key)) in (1..).zip(callers) {
            for (descriptors, around) in [(v1::DESCRIPTORS, &native), (etcd::DESCRIPTORS, &etcd)] {
                let pool = DescriptorPool::decode(descriptors)?;
                for method in pool.services().flat_map(|one| one.methods().collect::<Vec<_>>()) {
                    let users = users_of(method.full_name());
                    let message = request(&method, around, number);
                    let (keyspace, key) = (&around.keyspace, key.as_deref());
                    let expected = match (users, caller) {
                        (For::Anybody, _) => continue,
                        (_, "nobody") | (For::Administrators, _) => true,
                        (For::UsersOfKeys, caller) => caller == "outside",
                        (For::Users | For::UsersOfKeyspace, _) => false,
                    };
                    let wait = if expected { PATIENCE } else { WAIT };
                    let text = response(&rpc, &method, &message, keyspace, key, wait).await?;
                    let refused = is_refusal(&text);
                    count += 1;
                    if refused != expected {
                        let what = if refused { "was refused" } else { "was not refused" };
                        wrong.push(format!("{}: {caller} {what}", method.full_name()));
                    }
                }
            }
        }
        ensure!(wrong.is_empty(), "{wrong:#?}");
        ensure!(count > 200, "{count} requests");
        Ok(())
    });
}

#[test]
fn the_audit_log_tells_who_tried_to_drop_a_keyspace_without_credentials() {
    scenario(Options::single().set("audit.level=admin"), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create team")?;
        cli.ok("auth user add root")?;
        cli.ok("auth key add root")?;
        cli.ok("auth enable")?;
        cli.exits("keyspace drop team --yes", 2)?;
        let path = cluster.node(1).data().join("audit.log");
        until(async || {
            let log = std::fs::read_to_string(&path)?;
            let tried = log.lines().find(|line| line.contains("\"drop_keyspace\""));
            let tried: Json = serde_json::from_str(tried.context("no record")?)?;
            let told = ["keyspace", "outcome"].map(|field| tried[field].as_str());
            ensure!(told == [Some("team"), Some("unauthenticated")], "{tried}");
            ensure!(tried["address"].as_str().is_some_and(|from| from.starts_with("127.")));
            Ok(())
        })
        .await
    });
}

#[test]
fn the_command_line_and_the_rest_api_take_api_keys_and_tokens() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.run_with("auth user add root --password", b"secret\n")?.expect_code(0)?;
        let anna = add_user(&cli, "anna", &["a/"])?;
        cli.ok("auth role grant anna read,write default --prefix a/")?;
        let early = cluster.client().await?;
        early.put("a/0", "x").await?;
        cli.ok("auth enable")?;
        early.set_token(&anna)?;
        early.put("a/0", "y").await.context("it goes on as anna")?;
        let refused = cli.exits("get a/1", 2)?;
        ensure!(refused.stderr.contains("the cluster has users"), "{refused:?}");
        cli.with_token(&anna).ok("put a/1 x")?;
        cli.with_token(&anna).exits("put b x", 2)?;
        let told = cli.with_token(&anna).ok("-o json auth status")?;
        let told: Json = serde_json::from_slice(&told.stdout)?;
        ensure!(told["user"] == "anna" && told["proof"] == "key", "{told}");
        cli.with_token(&anna).exits("auth disable --yes", 2)?;
        cli.run_with("auth login root", b"wrong")?.expect_code(2)?;
        let root = cli.login("root", "secret\n")?;
        cli.with_token(&root).ok("auth list")?;
        cli.with_token(&root).ok("auth renew")?;
        cli.with_token(&root).ok("auth renew --now")?;
        cli.with_token(&root).exits("auth list", 2)?;
        let root = cli.login("root", "secret\n")?;
        for i in 1..=3 {
            let http = &cluster.node(i).http;
            let ours = http_get_showing(http, "/v1/keys/a%2F1", &anna)?;
            ensure!((ours.status, ours.body.as_str()) == (200, "x"), "{ours:?}");
            ensure!(http_get_showing(http, "/v1/keys/b", &anna)?.status == 403, "node {i}");
            ensure!(http_status(http, "GET", "/v1/keys/a%2F1", "")? == 401, "node {i}");
            ensure!(http_get_showing(http, "/console/api/overview", &anna)?.status == 403);
            let overview = http_get_showing(http, "/console/api/overview", &root)?;
            let overview: Json = serde_json::from_str(&overview.body)?;
            let nodes = overview["nodes"].as_array().context("no nodes")?;
            ensure!(nodes.iter().all(|node| node["status"].is_object()), "{overview}");
        }
        let client = cluster.client().await;
        ensure!(client.is_err(), "a client without a key is refused");
        let client = Client::builder(cluster.endpoints()).deadline(PATIENCE).build()?;
        let wrong = client.login("root", "wrong").await;
        ensure!(matches!(wrong, Err(Error::Unauthenticated(_))), "{wrong:?}");
        client.login("root", "secret").await?;
        ensure!(client.get("a/1").await?.is_some());
        cli.with_token(&root).ok("auth disable --yes")?;
        cli.ok("get a/1")?;
        Ok(())
    });
}

#[test]
fn revoked_key_is_reported_although_another_endpoint_is_down() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.ok("auth user add admin --role root")?;
        let admin = cli.with_token(cli.ok("auth key add admin")?.text().trim());
        admin.ok("auth enable")?;
        let (up, down) = (cluster.endpoints(), cluster.neighbor().await?.endpoints());
        for _ in 0..10 {
            for endpoints in [[&up[..], &down].concat(), [&down[..], &up].concat()] {
                Cli::new(&endpoints).with_token("revoked").reports(
                    "get k",
                    2,
                    "unauthenticated",
                )?;
            }
        }
        Ok(())
    });
}
