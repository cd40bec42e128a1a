//! The service `Backup`: pages from any node, suspension, imports and advances.

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{
    ApiError, ApiStream, CallContext, DeletePrefix, Fill, Get, Kv as _, Lease as _, LeaseGrant,
    Lock as _, LockAcquire, LockName, RangeRequest, ReadLevel, ReadOptions, Scan, Watch, WatchItem,
    Write,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::{Advance, Compact, Mark, Put};
use holdfast_kv::{Operation, Outcome};
use holdfast_model::{LeaseId, RangeId, Revision};
use holdfast_runtime::{Deadline, timeout};
use holdfast_testnode::{PATIENCE, eventually};
use holdfast_wire::v1::backup_client::BackupClient;
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, BackupReadRequest, ErrorCode};
use tonic::Code;

use super::cluster::{cluster_with_full_disk, three};
use super::harness::{Running, refused};
use super::{roles, users};

/// Less than the wall time in microseconds in any year since 2020.
const FLOOR_MIN: u64 = 1_500_000_000_000_000;

fn call(identity: Identity) -> CallContext {
    CallContext { identity, deadline: Deadline::after(PATIENCE), direct: false }
}

fn anonymous() -> CallContext {
    call(Identity::ANONYMOUS)
}

/// A keyspace with one range.
#[derive(Clone, Copy)]
struct Space {
    name: &'static str,
    id: u64,
    range: RangeId,
}

impl Space {
    /// Creates it, and waits until all `nodes` can serve backups of it.
    async fn create(
        nodes: &[Running],
        name: &'static str,
        settings: v1::CreateKeyspaceRequest,
    ) -> Self {
        let request = v1::CreateKeyspaceRequest { name: name.to_owned(), ranges: 1, ..settings };
        nodes[0].node.gateway().change(&anonymous(), request).await.unwrap();
        for node in nodes {
            eventually("the node knows the keyspace", || async {
                node.node.map().load().ranges_of(name).is_ok_and(|ranges| ranges.len() == 1)
            })
            .await;
        }
        let map = nodes[0].node.map().load();
        let range = map.ranges_of(name).unwrap()[0];
        let space = Self { name, id: range.keyspace.0, range: range.id };
        for node in nodes {
            let is_ready = || async { space.fill(node, Fill::Resume).await.is_ok() };
            eventually("the node knows that all have version 5", is_ready).await;
        }
        space
    }

    /// A request for the first page of a full backup.
    fn full(self) -> BackupReadRequest {
        BackupReadRequest { keyspace_id: self.id, with_base: true, ..Default::default() }
    }

    async fn write(self, node: &Running, operation: impl Into<Operation>) -> Result<u64, ApiError> {
        let (keyspace, operation) = (self.name.to_owned(), operation.into());
        let write = Write { keyspace, operation, session: None };
        Ok(node.node.gateway().write(&anonymous(), write).await?.header.revision.0)
    }

    async fn put(self, node: &Running, key: &str) -> Result<u64, ApiError> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        self.write(node, Put { key, value: "x".into(), ..Put::default() }).await
    }

    async fn get(self, node: &Running, get: Get) -> Result<Option<u64>, ApiError> {
        let get = Get { keyspace: self.name.to_owned(), key: "a".into(), ..get };
        let found = node.node.gateway().get(&anonymous(), get).await?;
        Ok(found.value.entry.map(|entry| entry.revision.0))
    }

    async fn fill(self, node: &Running, fill: Fill) -> Result<v1::FillResponse, ApiError> {
        node.node.gateway().fill(&anonymous(), self.range, fill).await
    }

    /// Runs an operation as the cluster itself.
    async fn command(self, node: &Running, operation: impl Into<Operation>) -> Outcome {
        let request = RangeRequest { range: self.range, operation: operation.into() };
        node.node.gateway().command_range(&call(Identity::system()), request).await.unwrap().value
    }

    async fn grant(self, node: &Running) -> LeaseId {
        let (keyspace, key) = (self.name.to_owned(), Bytes::new());
        let grant = LeaseGrant { keyspace, ttl_ms: 600_000, key, id: LeaseId(0), session: None };
        node.node.gateway().grant(&anonymous(), grant).await.unwrap().value.id
    }

    /// Opens a watch of all keys, and returns it after its first item.
    async fn watch(self, node: &Running, resume_token: Bytes) -> ApiStream<WatchItem> {
        let keyspace = self.name.to_owned();
        let watch = Watch { keyspace, prefix: true, resume_token, ..Watch::default() };
        let mut items = node.node.gateway().watch(&anonymous(), watch);
        let first = items.next().await;
        assert!(matches!(first, Some(Ok(WatchItem::Created { .. }))), "{first:?}");
        items
    }

    /// Waits until every replica on `nodes` has applied a suspension or its end.
    async fn await_suspended(self, nodes: &[Running], suspended: bool) {
        eventually("every replica has applied it", || async {
            let replicas = nodes.iter().flat_map(|node| node.node.status().replicas);
            let mut replicas = replicas.filter(|replica| replica.range_id == self.range.0);
            replicas.all(|replica| replica.suspended == suspended)
        })
        .await;
    }
}

fn replicas(replication_factor: u32) -> v1::CreateKeyspaceRequest {
    v1::CreateKeyspaceRequest { replication_factor, ..Default::default() }
}

fn keep(holder: &'static str) -> Mark {
    Mark { holder: holder.into(), cut: 1, keep_ms: 600_000, retain_cut: 0 }
}

async fn page(
    node: &Running,
    who: &CallContext,
    request: BackupReadRequest,
) -> Result<v1::BackupReadResponse, ApiError> {
    node.node.gateway().backup_read(who, request).await
}

/// Reads one record per page over gRPC, each page from the next node. Returns the keys with their
/// revisions, and whether they were deleted.
async fn versions(nodes: &[Running], mut request: BackupReadRequest) -> Vec<(Bytes, u64, bool)> {
    let mut found = Vec::new();
    request.bytes_max = 1;
    for node in nodes.iter().cycle() {
        let mut backups = BackupClient::new(node.channel().await);
        let page = backups.read(request.clone()).await.unwrap().into_inner();
        assert!(page.versions.len() <= 1);
        found.extend(page.versions.into_iter().map(|v| (v.key, v.revision, v.version == 0)));
        if page.next.is_empty() {
            break;
        }
        (request.since, request.upto, request.cursor) =
            (Some(page.since), Some(page.upto), page.next);
    }
    found
}

/// Returns the error that ends a watch, and its resume token.
async fn end_of(mut items: ApiStream<WatchItem>) -> (ApiError, Bytes) {
    loop {
        match timeout(PATIENCE, items.next()).await.unwrap().unwrap().unwrap() {
            WatchItem::Canceled { error, resume_token } => return (error, resume_token),
            WatchItem::Progress { .. } => {}
            other => panic!("{other:?}"),
        }
    }
}

async fn stop(nodes: Vec<Running>) {
    join_all(nodes.into_iter().map(Running::stop)).await;
}

/// Checks full and incremental reads, of which every node serves a part.
async fn read_pages(nodes: &[Running], space: Space) {
    let node = &nodes[0];
    let (a, b) = (space.put(node, "a").await.unwrap(), space.put(node, "b").await.unwrap());
    let c = space.put(node, "c").await.unwrap();
    let marked = space.command(&nodes[1], keep("test")).await;
    assert!(matches!(marked, Outcome::Marked { revision, .. } if revision.0 == c), "{marked:?}");
    let delete = DeletePrefix { keyspace: space.name.into(), prefix: "b".into(), session: None };
    let points =
        node.node.gateway().delete_prefix(&anonymous(), delete).await.unwrap().value.points;
    let points: Vec<_> = points.iter().map(|(range, point)| (*range, point.revision.0)).collect();
    assert_eq!(points, [(space.range, c + 1)]);
    let d = space.put(node, "d").await.unwrap();
    space.write(node, Compact { revision: d }).await.unwrap();

    let live = |key: &'static str, revision| (Bytes::from(key), revision, false);
    assert_eq!(versions(nodes, space.full()).await, [live("a", a), live("c", c), live("d", d)]);
    let at_mark = BackupReadRequest { upto: Some(c), ..space.full() };
    assert_eq!(versions(nodes, at_mark).await, [live("a", a), live("b", b), live("c", c)]);
    let increment = BackupReadRequest { since: Some(c), with_base: false, ..space.full() };
    assert_eq!(versions(nodes, increment).await, [("b".into(), c + 1, true), live("d", d)]);
    for node in nodes {
        let early = BackupReadRequest { since: Some(a), ..space.full() };
        assert_eq!(page(node, &anonymous(), early).await, Err(ApiError::Compacted { oldest: c }));
        let late = BackupReadRequest { upto: Some(d + 1_000), ..space.full() };
        let late = page(node, &anonymous(), late).await;
        assert!(matches!(late, Err(ApiError::FutureRevision { .. })), "{late:?}");
        // It has no revision, so `upto` cannot tell that a replica lacks it.
        let lease = space.grant(&nodes[0]).await;
        let part = v1::BackupPart::Leases.into();
        let leases = BackupReadRequest { part, upto: Some(d), ..space.full() };
        let leases = page(node, &anonymous(), leases).await.unwrap().leases;
        assert!(leases.iter().any(|saved| saved.id == lease.0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_returns_pages_and_a_survivor_can_be_salvaged() {
    let (_turn, mut nodes) = three().await;
    let everywhere = Space::create(&nodes, "everywhere", replicas(3)).await;
    read_pages(&nodes, everywhere).await;
    read_pages(&nodes, Space::create(&nodes, "once", replicas(1)).await).await;

    let served_by = |page: v1::BackupReadResponse| page.header.unwrap().node_id;
    let salvage = |salvage_node_id| BackupReadRequest { salvage_node_id, ..everywhere.full() };
    for node in &nodes {
        let id = node.node.status().node_id;
        assert_eq!(served_by(page(node, &anonymous(), everywhere.full()).await.unwrap()), id);
        assert_eq!(served_by(page(&nodes[0], &anonymous(), salvage(id)).await.unwrap()), id);
    }
    stop(nodes.split_off(1)).await;
    let survivor = nodes.remove(0).stopped().await.start(false).await;
    let id = survivor.node.status().node_id;
    eventually("the survivor returns its keys without a quorum", || async {
        page(&survivor, &anonymous(), salvage(id)).await.is_ok_and(|page| page.versions.len() == 3)
    })
    .await;
    survivor.stop().await;
}

/// Sends requests of every kind to a suspended range; returns their errors.
async fn rejections(node: &Running, space: Space, lease: LeaseId) -> Vec<Option<ApiError>> {
    let (gateway, who, keyspace) = (node.node.gateway(), &anonymous(), || space.name.to_owned());
    let get = |level| {
        let read = ReadOptions { level, ..ReadOptions::default() };
        space.get(node, Get { read, ..Get::default() }).map(Result::err).boxed_local()
    };
    let lock = LockName { keyspace: keyspace(), name: "lock".into(), owner: "me".into() };
    let lock = LockAcquire { lock, ttl_ms: 60_000, wait: true, value: Bytes::new() };
    let mut scan = gateway.scan(who, Scan { keyspace: keyspace(), ..Scan::default() });
    join_all([
        get(ReadLevel::Linearizable),
        get(ReadLevel::Lease),
        get(ReadLevel::Follower),
        space.put(node, "a").map(Result::err).boxed_local(),
        scan.next().map(|page| page?.err()).boxed_local(),
        gateway.renew(who, space.name, lease).map(Result::err).boxed_local(),
        gateway.acquire(who, lock).map(Result::err).boxed_local(),
        async { Some(end_of(space.watch(node, Bytes::new()).await).await.0) }.boxed_local(),
    ])
    .await
}

/// Suspends and resumes a keyspace, and then advances it while it serves.
async fn suspend_and_advance(nodes: &[Running], space: Space) {
    let revision = space.put(&nodes[0], "a").await.unwrap();
    space.put(&nodes[0], "b").await.unwrap();
    let scan = Scan { keyspace: space.name.into(), page_keys: 1, ..Scan::default() };
    let first = nodes[0].node.gateway().scan(&anonymous(), scan.clone()).next().await;
    let scan = Scan { resume_token: first.unwrap().unwrap().resume_token, ..scan };
    let mut watches = Vec::new();
    for node in nodes {
        assert_eq!(space.get(node, Get::default()).await, Ok(Some(revision)));
        watches.push(space.watch(node, Bytes::new()).await);
    }
    // So young a lease is renewed without the log.
    let lease = space.grant(&nodes[0]).await;
    assert!(space.fill(&nodes[1], Fill::Suspend).await.unwrap().suspended);
    space.await_suspended(nodes, true).await;
    let rejected = join_all(nodes.iter().map(|node| rejections(node, space, lease)));
    let (rejected, ends) = tokio::join!(rejected, join_all(watches.into_iter().map(end_of)));
    assert_eq!(rejected, vec![vec![Some(ApiError::Suspended); 8]; nodes.len()]);
    assert!(ends.iter().all(|(error, _)| *error == ApiError::Suspended), "{ends:?}");
    assert_eq!(versions(nodes, space.full()).await.len(), 2, "a backup can still read it");

    assert!(!space.fill(&nodes[2], Fill::Resume).await.unwrap().suspended);
    let next = space.put(&nodes[0], "c").await.unwrap();
    let token = ends[0].1.clone();
    let mut watches = Vec::new();
    for node in nodes {
        let mut items = space.watch(node, token.clone()).await;
        let item = items.next().await;
        let Some(Ok(WatchItem::Events { header, .. })) = item else { panic!("{item:?}") };
        assert_eq!(header.revision.0, next, "the watch continues without a gap");
        watches.push(items);
    }

    let floor = nodes[0].node.gateway().floor(holdfast_model::KeyspaceKind::Native, next).unwrap();
    space.command(&nodes[0], Advance { floor, order: 0, outdates_leases: false }).await;
    let compacted = ApiError::Compacted { oldest: floor };
    for (node, items) in nodes.iter().zip(watches) {
        assert_eq!(end_of(items).await.0, compacted);
        assert_eq!(end_of(space.watch(node, token.clone()).await).await.0, compacted);
        let old = Get { revision: Revision(next), ..Get::default() };
        assert_eq!(space.get(node, old).await, Err(compacted.clone()));
        let page = node.node.gateway().scan(&anonymous(), scan.clone()).next().await;
        assert_eq!(page.unwrap().err(), Some(compacted.clone()));
    }
    let mut items = space.watch(&nodes[1], Bytes::new()).await;
    assert_eq!(space.put(&nodes[0], "d").await, Ok(floor + 1));
    let item = items.next().await;
    let Some(Ok(WatchItem::Events { resume_token, .. })) = item else { panic!("{item:?}") };
    space.put(&nodes[0], "e").await.unwrap();
    let item = space.watch(&nodes[2], resume_token).await.next().await;
    let Some(Ok(WatchItem::Events { header, .. })) = item else { panic!("{item:?}") };
    assert_eq!(header.revision.0, floor + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspension_rejects_every_client_and_an_advance_compacts_what_they_knew() {
    let (_turn, nodes) = three().await;
    let everywhere = Space::create(&nodes, "everywhere", replicas(3)).await;
    let once = Space::create(&nodes, "once", replicas(1)).await;
    tokio::join!(suspend_and_advance(&nodes, everywhere), suspend_and_advance(&nodes, once));
    everywhere.fill(&nodes[0], Fill::Suspend).await.unwrap();
    everywhere.await_suspended(&nodes, true).await;
    let is_healthy = || async { nodes.iter().all(|node| node.node.problems().is_empty()) };
    eventually("a suspended range is not a problem", is_healthy).await;
    stop(nodes).await;
}

fn import(
    space: Space,
    after: &'static str,
    key: &'static str,
    revision: u64,
) -> v1::ImportRequest {
    let version = v1::KeyVersion {
        key: key.into(),
        value: vec![b'x'; 1_000].into(),
        revision,
        create_revision: revision,
        version: 1,
        ..Default::default()
    };
    v1::ImportRequest {
        range_id: space.range.0,
        after: after.into(),
        cursor: key.into(),
        versions: vec![version],
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_is_safe_to_repeat_and_ignores_the_limits_of_its_keyspace() {
    let nodes = [Running::single().await];
    let limits = v1::KeyspaceLimits { keys: Some(1), bytes_per_second: Some(1), ..<_>::default() };
    let settings = v1::CreateKeyspaceRequest { limits: Some(limits), ..Default::default() };
    let (space, node) = (Space::create(&nodes, "limited", settings).await, &nodes[0]);
    let mut backups = BackupClient::new(node.channel().await);
    let range = v1::FillRequest { range_id: space.range.0 };
    let advance = |above| v1::AdvanceRequest { range_id: space.range.0, above };
    for error in [
        backups.import(import(space, "", "a", 70)).await.unwrap_err(),
        backups.advance(advance(0)).await.unwrap_err(),
    ] {
        refused(&error, Code::FailedPrecondition, ErrorCode::FailedPrecondition);
        assert!(error.message().contains("not suspended"), "{error:?}");
    }
    let error = backups.suspend(v1::FillRequest { range_id: 0 }).await.unwrap_err();
    refused(&error, Code::InvalidArgument, ErrorCode::Invalid);
    let error = backups.suspend(v1::FillRequest { range_id: 9_999 }).await.unwrap_err();
    refused(&error, Code::NotFound, ErrorCode::UnknownKeyspace);
    let error = backups.read(BackupReadRequest::default()).await.unwrap_err();
    refused(&error, Code::InvalidArgument, ErrorCode::Invalid);

    backups.suspend(range).await.unwrap();
    let steps = [("", "a", "a"), ("", "a", "a"), ("a", "b", "b"), ("", "a", "b"), ("c", "d", "b")];
    for (after, key, cursor) in steps {
        let response = backups.import(import(space, after, key, 70)).await.unwrap().into_inner();
        assert_eq!(response.cursor, cursor, "{key} after {after}");
    }
    let usage = || node.node.gateway().keyspace_status(space.name).usage;
    eventually("the quota is reached", || async { usage().is_some_and(|u| u.is_used_up()) }).await;
    let error = backups.import(import(space, "b", "c", 1 << 53)).await.unwrap_err();
    refused(&error, Code::InvalidArgument, ErrorCode::TooLarge);
    backups.import(import(space, "b", "c", 5)).await.unwrap();
    let live = |key: &'static str, revision| (Bytes::from(key), revision, false);
    assert_eq!(versions(&nodes, space.full()).await, [live("a", 70), live("b", 70), live("c", 5)]);

    let error = backups.advance(advance(1 << 53)).await.unwrap_err();
    refused(&error, Code::InvalidArgument, ErrorCode::TooLarge);
    let mut advanced = async |above| {
        backups.advance(advance(above)).await.unwrap().into_inner().header.unwrap().revision
    };
    assert!(advanced(70).await > FLOOR_MIN);
    assert_eq!(advanced(1 << 52).await, (1 << 52) + 1);
    backups.resume(range).await.unwrap();
    assert_eq!(space.get(node, Get::default()).await, Ok(Some(70)));
    stop(nodes.into()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn marks_that_hold_space_are_released_if_a_disk_is_full() {
    let (_turn, nodes) = cluster_with_full_disk().await;
    let (space, node) = (Space::create(&nodes, "tight", replicas(3)).await, &nodes[0]);
    let upto = Some(space.put(node, "a").await.unwrap());
    space.command(node, keep("test")).await;
    let revision = space.put(node, "a").await.unwrap();
    let at_mark =
        async || page(node, &anonymous(), BackupReadRequest { upto, ..space.full() }).await;
    assert!(at_mark().await.is_ok());
    space.write(node, Compact { revision }).await.unwrap();
    let is_released = || async { at_mark().await == Err(ApiError::Compacted { oldest: revision }) };
    eventually("the mark is released", is_released).await;
    stop(nodes).await;
}

/// Adds a user who may back up all keyspaces; returns its API key.
async fn add_backup_user(node: &Running, root: &CallContext) -> String {
    let name = || "backup".to_owned();
    let permission = v1::Permission { keyspace: "*".into(), backup: true, ..Default::default() };
    let mut key = String::new();
    for change in [
        Change::AddRole(name()),
        Change::Grant(v1::RolePermission { role: name(), permission: Some(permission) }),
        Change::AddUser(v1::AddUser { name: name(), roles: vec![name()], ..Default::default() }),
        Change::AddKey(v1::AddKey { user: name(), note: String::new() }),
    ] {
        key = roles::change(node, root, change).await.unwrap();
    }
    key
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_needs_its_permission_and_history_needs_only_read() {
    let (_turn, nodes) = three().await;
    let space = Space::create(&nodes, "once", replicas(1)).await;
    let kind = v1::KeyspaceKind::Etcd.into();
    let team = v1::CreateKeyspaceRequest { kind, ..replicas(1) };
    let team = Space::create(&nodes, users::KEYSPACE, team).await;
    let marked = space.put(&nodes[0], "a/1").await.unwrap();
    space.command(&nodes[0], keep("test")).await;
    let revision = space.put(&nodes[0], "a/1").await.unwrap();
    space.write(&nodes[0], Compact { revision }).await.unwrap();
    users::populate(&nodes[0]).await;
    let own_users = BackupReadRequest { part: v1::BackupPart::Auth.into(), ..team.full() };
    for node in &nodes {
        // The cluster has no users yet, but the keyspace has.
        let read = page(node, &anonymous(), team.full()).await;
        assert!(read.is_err_and(|error| error.to_string().contains("has its own users")));
        assert!(team.fill(node, Fill::Suspend).await.is_err_and(|e| e.is_unauthenticated()));
        let root = roles::presenting_token(node, &users::login(node, "root").await.unwrap());
        assert!(page(node, &root, own_users.clone()).await.is_ok());
    }

    let [root, anna] = roles::populate(&nodes[0]).await;
    let backup = add_backup_user(&nodes[0], &roles::presenting_token(&nodes[0], &root)).await;
    let history = BackupReadRequest { prefix: "a/".into(), ..space.full() };
    let denied = Some(ApiError::PermissionDenied);
    for node in &nodes {
        let [root, anna, backup] =
            [&root, &anna, &backup].map(|key| roles::presenting_token(node, key));
        let error = async |who: &CallContext, request| page(node, who, request).await.err();
        assert!(error(&anonymous(), history.clone()).await.unwrap().is_unauthenticated());
        assert_eq!(page(node, &anna, history.clone()).await.unwrap().versions.len(), 1);
        let at_mark = BackupReadRequest { upto: Some(marked), ..history.clone() };
        assert_eq!(error(&backup, at_mark.clone()).await, None);
        assert_eq!(error(&anna, at_mark).await, Some(ApiError::Compacted { oldest: revision }));
        let leases = BackupReadRequest { part: v1::BackupPart::Leases.into(), ..history.clone() };
        let host = node.node.map().load().ranges[&space.range].replicas[0].node;
        let salvage = BackupReadRequest { salvage_node_id: host.0, ..history.clone() };
        for request in [space.full(), leases, salvage, own_users.clone()] {
            assert_eq!(error(&anna, request.clone()).await, denied, "{request:?}");
            assert_eq!(error(&backup, request.clone()).await, None, "{request:?}");
            assert_eq!(error(&root, request.clone()).await, None, "{request:?}");
        }
        let gateway = node.node.gateway();
        for range in [space.range, team.range] {
            assert_eq!(gateway.fill(&backup, range, Fill::Suspend).await.err(), denied);
            assert!(gateway.fill(&root, range, Fill::Resume).await.is_ok());
        }
        let request = RangeRequest { range: space.range, operation: keep("test").into() };
        assert_eq!(gateway.command_range(&root, request).await.err(), denied);
    }
    stop(nodes).await;
}
