//! The server's part in a migration from etcd: a keyspace is filled, and then serves as etcd did.

use bytes::Bytes;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    AuthStatusRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, RangeRequest,
    WatchCreateRequest, WatchRequest,
};
use holdfast_wire::v1::backup_client::BackupClient;
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::{self, ImportRequest, KeyVersion};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::harness::{Running, one, put_request, soon};
use super::users::{auth, login, of};
use super::watches::everything;

/// A bcrypt hash of "sesame".
const HASH: &str = "$2b$04$ugI5wV9OVENeV8d8g1g8Uu2IwM.Wi6uVWb.RkIcm8fa6t0V82RC7m";
const LEASE: i64 = -7;

/// The keyspace `etcd` while it is filled.
struct Target {
    backups: BackupClient<Channel>,
    keyspace: v1::Keyspace,
    range_id: u64,
    cursor: Bytes,
}

impl Target {
    /// Suspends the keyspace, which must be empty.
    async fn suspend(running: &Running) -> Self {
        let mut backups = BackupClient::new(running.channel().await);
        let (_, range_id) = find(running).await;
        let state = soon(backups.suspend(v1::FillRequest { range_id })).await.unwrap().into_inner();
        assert!(state.empty && state.suspended);
        assert_eq!(state.header.unwrap().revision, 1);
        let (keyspace, _) = find(running).await;
        assert!(keyspace.suspended);
        Self { backups, keyspace, range_id, cursor: state.cursor }
    }

    async fn import(&mut self, request: ImportRequest) -> v1::FillResponse {
        let cursor = Bytes::from([&self.cursor[..], b"+"].concat());
        let after = std::mem::replace(&mut self.cursor, cursor.clone());
        let request = ImportRequest { range_id: self.range_id, after, cursor, ..request };
        let state = soon(self.backups.import(request)).await.unwrap().into_inner();
        assert_eq!(state.cursor, self.cursor);
        state
    }

    /// Exchanges the keyspace for a new one.
    async fn start_over(self, running: &Running) -> Self {
        let mut cluster = ClusterClient::new(running.channel().await);
        let v1::Keyspace { id: discard_id, name, kind, .. } = self.keyspace;
        let with = "next".to_owned();
        let create = v1::CreateKeyspaceRequest {
            name: with.clone(),
            kind,
            suspended: true,
            ..<_>::default()
        };
        let created = soon(cluster.create_keyspace(create)).await.unwrap().into_inner();
        let with_id = created.keyspace.unwrap().id;
        let exchange =
            v1::ReplaceKeyspaceRequest { name, with, with_id, discard_id, ..<_>::default() };
        soon(cluster.replace_keyspace(exchange)).await.unwrap();
        Self::suspend(running).await
    }
}

/// Returns the keyspace `etcd` and the ID of its range.
async fn find(running: &Running) -> (v1::Keyspace, u64) {
    let mut cluster = ClusterClient::new(running.channel().await);
    let map = soon(cluster.map(v1::MapRequest::default())).await.unwrap().into_inner();
    let keyspace = map.keyspaces.into_iter().find(|one| one.name == "etcd").unwrap();
    let range = map.ranges.iter().find(|range| range.keyspace_id == keyspace.id).unwrap();
    (keyspace, range.id)
}

fn users(revision: u64, names: &[&str]) -> Option<v1::EtcdAuth> {
    let users = names.iter().map(|name| v1::EtcdUser {
        name: (*name).to_owned(),
        password_hash: HASH.into(),
        no_password: false,
        roles: vec![(*name).to_owned()],
    });
    Some(v1::EtcdAuth { enabled: true, revision, users: users.collect(), roles: Vec::new() })
}

fn version(key: &'static str, revision: u64, ordinal: u32, version: u64) -> KeyVersion {
    let deletion = KeyVersion { key: key.into(), revision, ordinal, ..Default::default() };
    let value = revision.to_string().into();
    match version {
        0 => deletion,
        _ => KeyVersion { value, version, create_revision: revision + 1 - version, ..deletion },
    }
}

async fn fill(target: &mut Target) {
    let lease_id = LEASE.cast_unsigned();
    let lease = |id| v1::SavedLease { id, ttl_ms: 600_000, owner: Bytes::new() };
    let first = ImportRequest {
        leases: vec![lease(lease_id), lease(5)],
        versions: vec![version("z", 2, 0, 1), version("z", 3, 0, 2), version("z", 4, 0, 3)],
        etcd_auth: users(6, &["root", "ann"]),
        compact_revision: 3,
        ..Default::default()
    };
    assert_eq!(target.import(first).await.compact_revision, 3);
    let second = ImportRequest {
        versions: vec![KeyVersion { lease_id, ..version("a", 4, 1, 1) }, version("z", 5, 0, 0)],
        etcd_auth: users(7, &["root"]),
        removed_lease_ids: vec![5],
        revision: 6,
        ..Default::default()
    };
    assert_eq!(target.import(second).await.header.unwrap().revision, 6);
}

fn watch_from(start_revision: i64) -> impl futures_util::Stream<Item = WatchRequest> {
    let create = WatchCreateRequest { start_revision, prev_kv: true, ..everything() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    futures_util::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending())
}

async fn assert_unavailable(running: &Running) {
    let renewal = tokio_stream::once(LeaseKeepAliveRequest { id: LEASE });
    let refused: [Result<(), Status>; 4] = tokio::join!(
        async { running.kv().await.range(one("a")).await.map(drop) },
        async { running.kv().await.put(put_request("a", "1")).await.map(drop) },
        async { login(&mut auth(running).await, "root", "sesame").await.map(drop) },
        async {
            let mut answers = running.leases().await.lease_keep_alive(renewal).await?;
            answers.get_mut().message().await.map(drop)
        },
    )
    .into();
    let codes = refused.each_ref().map(|one| one.as_ref().err().map(Status::code));
    assert_eq!(codes, [Some(Code::Unavailable); 4], "{refused:?}");
}

/// Clients open a watch again if its stream fails, but not if it is canceled.
async fn assert_watch_unavailable(running: &Running) {
    let watch = async {
        let mut answers = running.watch().await.watch(watch_from(4)).await?.into_inner();
        while let Some(answer) = answers.message().await? {
            assert!(answer.created && !answer.canceled, "{answer:?}");
        }
        Ok::<_, Status>(())
    };
    assert_eq!(soon(watch).await.unwrap_err().code(), Code::Unavailable);
}

async fn assert_history(running: &Running, token: &str) {
    let mut kv = running.kv().await;
    let at = |revision| of(token, RangeRequest { revision, ..one("z") });
    assert_eq!(soon(kv.range(at(3))).await.unwrap().into_inner().kvs[0].value, "3");
    assert_eq!(soon(kv.range(at(2))).await.unwrap_err().code(), Code::OutOfRange);
    soon(kv.put(of(token, put_request("b", "7")))).await.unwrap();
    let mut watch = running.watch().await;
    let mut answers = soon(watch.watch(of(token, watch_from(4)))).await.unwrap().into_inner();
    let mut seen = Vec::new();
    while seen.len() < 4 {
        let answer = soon(answers.message()).await.unwrap().unwrap();
        assert!(!answer.canceled, "{answer:?}");
        seen.extend(answer.events.into_iter().map(|event| {
            let (kv, previous) = (event.kv.unwrap(), event.prev_kv.unwrap_or_default());
            format!("{}@{}<{}", kv.key.escape_ascii(), kv.mod_revision, previous.mod_revision)
        }));
    }
    assert_eq!(seen, ["z@4<3", "a@4<0", "z@5<4", "b@7<0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imported_keyspace_serves_its_history_leases_and_users_once_it_is_resumed() {
    let running = Running::start().await;
    let mut target = Target::suspend(&running).await;
    fill(&mut target).await;
    let mut target = target.start_over(&running).await;
    assert_watch_unavailable(&running).await;
    fill(&mut target).await;
    soon(assert_unavailable(&running)).await;

    let (keyspace_id, part) = (target.keyspace.id, v1::BackupPart::EtcdAuth.into());
    let read = v1::BackupReadRequest { keyspace_id, part, ..Default::default() };
    let page = soon(target.backups.read(read.clone())).await.unwrap().into_inner();
    assert_eq!(page.etcd_auth, users(7, &["root"]));
    soon(target.backups.resume(v1::FillRequest { range_id: target.range_id })).await.unwrap();
    assert!(!find(&running).await.0.suspended);
    let refused = soon(target.backups.read(read)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "the users protect their hashes now");

    let mut auth = auth(&running).await;
    assert!(login(&mut auth, "ann", "sesame").await.is_err());
    let token = login(&mut auth, "root", "sesame").await.unwrap();
    let status = soon(auth.auth_status(of(&token, AuthStatusRequest {}))).await.unwrap();
    assert_eq!(status.into_inner().auth_revision, 7);
    assert_history(&running, &token).await;
    let mut leases = running.leases().await;
    let look = |id| of(&token, LeaseTimeToLiveRequest { id, keys: true });
    let kept = soon(leases.lease_time_to_live(look(LEASE))).await.unwrap().into_inner();
    assert_eq!((kept.granted_ttl, kept.keys), (600, vec!["a".into()]));
    assert_eq!(soon(leases.lease_time_to_live(look(5))).await.unwrap().into_inner().ttl, -1);
    running.stop().await;
}
