//! Unusual values in every field of every request of both APIs.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use holdfast_client::Splits;
use holdfast_tests::borders::{self, Caller, HELD, KEYS, Numbers, OWNER, Surroundings, retold};
use holdfast_tests::{Cluster, Options, PATIENCE, Rpc, in_some_round, scenario, until};
use holdfast_wire::etcd::etcdserverpb as etcd;
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::etcd::v3electionpb::CampaignRequest;
use holdfast_wire::etcd::v3electionpb::election_client::ElectionClient;
use holdfast_wire::v1;
use prost_reflect::MethodDescriptor;
use tonic::Request;

/// Methods that need not succeed, although their requests are valid: they need other nodes, a
/// range that applies nothing at the time, or a keyspace to spare.
const MAY_BE_REFUSED: [&str; 9] = [
    "etcdserverpb.Cluster.MemberRemove",
    "etcdserverpb.Cluster.MemberPromote",
    "holdfast.v1.Recovery.GetPlan",
    "holdfast.v1.Recovery.Recover",
    "holdfast.v1.Cluster.DropKeyspace",
    "holdfast.v1.Cluster.MoveReplica",
    "holdfast.v1.Cluster.RemoveNode",
    "holdfast.v1.Cluster.ReplaceKeyspace",
    "holdfast.v1.Cluster.StateHash",
];

/// Creates a keyspace with one range, keys and a lease, and another one that may split.
pub async fn surroundings(
    rpc: &Rpc,
    keyspace: &str,
    kind: v1::KeyspaceKind,
) -> Result<Surroundings> {
    let name = keyspace.to_owned();
    let create =
        v1::CreateKeyspaceRequest { name, ranges: 1, kind: kind.into(), ..Default::default() };
    let created = rpc.cluster().create_keyspace(patient(create)).await?.into_inner().keyspace;
    let id = created.context("no keyspace")?.id;
    let (name, splits) = (format!("{keyspace}-splitting"), v1::Splits::Manual.into());
    let create = v1::CreateKeyspaceRequest { name, splits, ..Default::default() };
    let splitting = rpc.cluster().create_keyspace(patient(create)).await?.into_inner().keyspace;
    let map = rpc.cluster().map(v1::MapRequest::default()).await?.into_inner();
    let range_of = |id| map.ranges.iter().find(|range| range.keyspace_id == id).context("no range");
    let range = range_of(id)?.id;
    let quiet = map.keyspaces.iter().find(|keyspace| keyspace.name == "etcd");
    let quiet_range = range_of(quiet.context("every cluster has this keyspace")?.id)?.id;
    let node = map.nodes.first().context("no node")?;
    for key in 0..KEYS {
        let (key, value) = (format!("k{key:02}").into(), Bytes::from_static(b"1"));
        let put =
            v1::PutRequest { keyspace: keyspace.to_owned(), key, value, ..Default::default() };
        rpc.kv().put(patient(put)).await?;
    }
    let grant = v1::LeaseGrantRequest {
        keyspace: keyspace.to_owned(),
        ttl_ms: 3_600_000,
        ..Default::default()
    };
    let mut leases = v1::lease_client::LeaseClient::new(rpc.channel());
    let lease = leases.grant(patient(grant)).await?.into_inner().lease_id;
    let role = "numbers".to_owned();
    if kind == v1::KeyspaceKind::Native {
        let acquire = v1::LockAcquireRequest {
            keyspace: keyspace.to_owned(),
            name: Bytes::from_static(HELD),
            owner: Bytes::from_static(OWNER),
            ttl_ms: 3_600_000,
            ..Default::default()
        };
        rpc.lock().acquire(patient(acquire)).await?;
    } else {
        let add = in_keyspace(keyspace, etcd::AuthRoleAddRequest { name: role.clone() })?;
        AuthClient::new(rpc.channel()).role_add(add).await?;
    }
    Ok(Surroundings {
        keyspace: keyspace.to_owned(),
        keyspace_id: id,
        range,
        lease,
        role,
        quiet_range,
        splitting_range: range_of(splitting.context("no keyspace")?.id)?.id,
        node: node.id,
        peer_url: format!("http://{}", node.peer_address),
        revision: 0,
        leader: Default::default(),
    })
}

/// Adds the keyspace's current revision, and an election that its lease wins.
async fn elected(rpc: &Rpc, caller: &Caller, around: Surroundings) -> Result<Surroundings> {
    let (name, lease) = (Bytes::from_static(b"office"), around.lease.cast_signed());
    let mut campaign = caller.request(CampaignRequest { name, lease, ..Default::default() });
    campaign.set_timeout(PATIENCE);
    let won = ElectionClient::new(rpc.channel()).campaign(campaign).await?.into_inner();
    let (revision, leader) = (won.header.context("no header")?.revision, won.leader);
    Ok(Surroundings { revision, leader: leader.context("no leader")?, ..around })
}

fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(PATIENCE);
    request
}

/// Returns such a request of the etcd API for a keyspace.
fn in_keyspace<T>(keyspace: &str, message: T) -> Result<Request<T>> {
    let mut request = patient(message);
    request.metadata_mut().insert("holdfast-keyspace", keyspace.parse()?);
    Ok(request)
}

/// Returns options for a single node with a short default deadline, because some requests wait
/// indefinitely, and with passwords that are cheap to hash, because many contain one. With eight
/// ranges, the small numbers that requests try are all ranges of the keyspace `default`.
fn alone() -> Options {
    let options = Options::single().splits(Splits::Never);
    options.set("limits.deadline_default_ms=2000").set("etcd.bcrypt_cost=4")
}

/// Sends all variants of the requests of `methods`. If `must_succeed`, each method must accept one.
async fn ask_all(
    cluster: &mut Cluster,
    methods: &[MethodDescriptor],
    caller: &Caller,
    around: &Surroundings,
    must_succeed: bool,
) -> Result<()> {
    let rpc = cluster.rpc(1).await?;
    let mut left = methods.to_vec();
    // A slow node can miss the short deadline in all requests of a method.
    let asked = in_some_round("every method succeeds", async |_| {
        let asked = borders::ask_all(&rpc, &left, caller, around).await?;
        ensure!(asked.faults.is_empty(), "{caller:?}:\n  {}", asked.faults.join("\n  "));
        is_unharmed(cluster)?;
        left.retain(|method| asked.unheard.contains(method.full_name()));
        left.retain(|method| !MAY_BE_REFUSED.contains(&method.full_name()));
        Ok(left.is_empty() || !must_succeed)
    })
    .await;
    asked.with_context(|| format!("{:?}", left.iter().map(|one| one.name()).collect::<Vec<_>>()))
}

fn is_unharmed(cluster: &mut Cluster) -> Result<()> {
    ensure!(cluster.node_mut(1).is_running(), "the node has exited");
    ensure!(cluster.node(1).metric("holdfast_request_panics_total")? == 0.0, "a request panicked");
    Ok(())
}

#[test]
fn no_value_in_a_request_of_the_native_api_harms_a_node() {
    scenario(alone(), async |cluster| {
        let rpc = cluster.rpc(1).await?;
        let methods = borders::methods(v1::DESCRIPTORS)?;
        let around = surroundings(&rpc, "numbers", v1::KeyspaceKind::Native).await?;
        ask_all(cluster, &methods, &Caller::default(), &around, true).await
    });
}

#[test]
fn no_value_in_a_request_of_the_etcd_api_harms_a_node_with_or_without_users() {
    scenario(alone(), async |cluster| {
        let rpc = cluster.rpc(1).await?;
        let methods = borders::methods(holdfast_wire::etcd::DESCRIPTORS)?;
        let around = surroundings(&rpc, "guarded", v1::KeyspaceKind::Etcd).await?;
        let anonymous = Caller { keyspace: Some(around.keyspace.clone()), token: None };
        let around = elected(&rpc, &anonymous, around).await?;
        ask_all(cluster, &methods, &anonymous, &around, true).await?;
        let token = with_users(&rpc, &around.keyspace).await?;
        // Before the requests with a token, because those change everything.
        ask_all(cluster, &methods, &anonymous, &around, false).await?;
        let mut native = borders::methods(v1::DESCRIPTORS)?;
        // Users of a keyspace have no permissions that concern the cluster.
        native.retain(|method| method.parent_service().name() != "Cluster");
        ask_all(cluster, &native, &anonymous, &around, false).await?;
        let root = Caller { token: Some(token), ..anonymous };
        ask_all(cluster, &native, &root, &around, false).await?;
        let around = elected(&rpc, &root, around).await?;
        ask_all(cluster, &methods, &root, &around, true).await
    });
}

/// Enables authentication in an etcd keyspace; returns a token of root, whose password is "secret".
pub async fn with_users(rpc: &Rpc, keyspace: &str) -> Result<String> {
    let mut auth = AuthClient::new(rpc.channel());
    let (name, password) = ("root".to_owned(), "secret".to_owned());
    let user = etcd::AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        ..Default::default()
    };
    auth.user_add(in_keyspace(keyspace, user)?).await?;
    let role = etcd::AuthRoleAddRequest { name: name.clone() };
    auth.role_add(in_keyspace(keyspace, role)?).await?;
    let grant = etcd::AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
    auth.user_grant_role(in_keyspace(keyspace, grant)?).await?;
    auth.auth_enable(in_keyspace(keyspace, etcd::AuthEnableRequest {})?).await?;
    let login = in_keyspace(keyspace, etcd::AuthenticateRequest { name, password })?;
    Ok(auth.authenticate(login).await?.into_inner().token)
}

#[test]
fn no_number_in_a_resume_token_harms_a_node() {
    scenario(alone(), async |cluster| {
        let rpc = cluster.rpc(1).await?;
        let around = surroundings(&rpc, "tokens", v1::KeyspaceKind::Native).await?;
        try_tokens(&rpc, &around.keyspace, 1).await?;
        cluster.cli().ok("keyspace alter tokens --splits manual")?;
        until(async || {
            let keyspaces =
                rpc.cluster().map(v1::MapRequest::default()).await?.into_inner().keyspaces;
            let mut own = keyspaces.iter().filter(|one| one.name == around.keyspace);
            ensure!(own.any(|one| one.splits() == v1::Splits::Manual), "{keyspaces:?}");
            Ok(())
        })
        .await?;
        try_tokens(&rpc, &around.keyspace, 2).await?;
        is_unharmed(cluster)
    });
}

/// Resumes a scan and a watch from tokens of `version` with unusual numbers.
async fn try_tokens(rpc: &Rpc, keyspace: &str, version: u8) -> Result<()> {
    let scan = |resume_token| v1::ScanRequest {
        keyspace: keyspace.to_owned(),
        page_keys: 3,
        resume_token,
        ..Default::default()
    };
    let page = rpc.kv().scan(patient(scan(Bytes::new()))).await?.into_inner().message().await?;
    let seen = page.context("no page")?.resume_token;
    let watched = watch(rpc, keyspace, Bytes::new()).await??.resume_token;
    ensure!(seen.get(1) == Some(&version), "{seen:?} does not have version {version}");
    for number in [Numbers::Revision, Numbers::Clock] {
        let values = [0, 1, 1 << 31, 1 << 32, (1 << 63) - 1, 1 << 63, u64::MAX - 1, u64::MAX];
        let resume = async |value: u64| {
            let scanned = match rpc.kv().scan(scan(retold(&seen, number, value)?)).await {
                Ok(pages) => pages.into_inner().message().await.map(|_| ()),
                Err(status) => Err(status),
            };
            let token = retold(&watched, number, value)?;
            let watched = watch(rpc, keyspace, token).await?.map(|_| ());
            for (what, answer) in [("scan", scanned), ("watch", watched)] {
                let code = answer.as_ref().err().map(tonic::Status::code);
                let is_clear = code != Some(tonic::Code::Internal);
                ensure!(is_clear, "{what} with {number:?} {value}: {answer:?}");
            }
            anyhow::Ok(())
        };
        // At the same time, because many wait until their deadline.
        try_join_all(values.iter().map(|value| resume(*value))).await?;
    }
    Ok(())
}

/// Returns the first answer to a watch that resumes from a token.
async fn watch(
    rpc: &Rpc,
    keyspace: &str,
    resume_token: Bytes,
) -> Result<Result<v1::WatchResponse, tonic::Status>> {
    let create = v1::WatchCreate {
        keyspace: keyspace.to_owned(),
        prefix: true,
        resume_token,
        ..Default::default()
    };
    let request = Some(v1::watch_request::Request::Create(create));
    let requests = tokio_stream::once(v1::WatchRequest { request });
    let mut answers = rpc.kv().watch(requests).await?.into_inner();
    Ok(answers.message().await.and_then(|answer| {
        answer.ok_or_else(|| tonic::Status::internal("a watch has ended by itself"))
    }))
}
