//! Service `Maintenance`: alarms, snapshots, versions.

use holdfast_etcdfile::Snapshot;
use holdfast_wire::etcd::etcdserverpb::alarm_request::AlarmAction;
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::etcd::etcdserverpb::downgrade_request::DowngradeAction;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthUserAddRequest, CompactionRequest, DowngradeRequest,
    HashRequest, LeaseGrantRequest, PutRequest, RangeRequest, SnapshotRequest, SnapshotResponse,
    StatusRequest,
};
use holdfast_wire::etcd::mvccpb::KeyValue;
use holdfast_wire::v1::KeyVersion;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::harness::{Running, delete, one, put, put_request, range, soon};

type Client = MaintenanceClient<Channel>;

pub async fn alarm(
    client: &mut Client,
    action: AlarmAction,
    member_id: u64,
    alarm: AlarmType,
) -> Vec<AlarmMember> {
    let request = AlarmRequest { action: action.into(), member_id, alarm: alarm.into() };
    soon(client.alarm(request)).await.unwrap().into_inner().alarms
}

pub fn raised(member_id: u64, alarm: AlarmType) -> AlarmMember {
    AlarmMember { member_id, alarm: alarm.into() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_alarm_says_is_so_until_it_is_cleared() {
    let running = Running::start().await;
    let mut client = MaintenanceClient::new(running.channel().await);
    let mut kv = running.kv().await;
    put(&mut kv, "a", "1").await;
    assert!(alarm(&mut client, AlarmAction::Get, 0, AlarmType::None).await.is_empty());
    let full = raised(9, AlarmType::Nospace);
    assert_eq!(alarm(&mut client, AlarmAction::Activate, 9, AlarmType::Nospace).await, [full]);
    let refused = soon(kv.put(put_request("a", "2"))).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    assert_eq!(range(&mut kv, one("a")).await.count, 1);
    alarm(&mut client, AlarmAction::Activate, 9, AlarmType::Corrupt).await;
    let refused = soon(kv.range(one("a"))).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::DataLoss, "etcdserver: corrupt cluster")
    );
    let status = soon(client.status(StatusRequest {})).await.unwrap().into_inner();
    assert!(status.db_size_quota > status.db_size, "there is room on the disk");
    assert_eq!(status.errors, ["memberID:9 alarm:NOSPACE", "memberID:9 alarm:CORRUPT"]);
    let listed = alarm(&mut client, AlarmAction::Get, 0, AlarmType::None).await;
    assert_eq!(listed, [full, raised(9, AlarmType::Corrupt)]);
    for found in listed {
        let (member, kind) = (found.member_id, found.alarm());
        assert_eq!(alarm(&mut client, AlarmAction::Deactivate, member, kind).await, [found]);
        assert!(alarm(&mut client, AlarmAction::Deactivate, member, kind).await.is_empty());
    }
    put(&mut kv, "a", "2").await;
    running.stop().await;
}

/// Returns a snapshot whose hash has been verified.
pub async fn snapshot(client: &mut Client) -> Snapshot {
    received(soon(client.snapshot(SnapshotRequest {})).await.unwrap().into_inner()).await
}

async fn received(mut stream: Streaming<SnapshotResponse>) -> Snapshot {
    let (mut file, mut announced) = (Vec::new(), Vec::new());
    while let Some(part) = soon(stream.message()).await.unwrap() {
        assert!(part.blob.len() <= 32 * 1_024 && part.header.is_none());
        file.extend_from_slice(&part.blob);
        announced.push(file.len() as u64 + part.remaining_bytes);
    }
    assert!(announced.iter().all(|size| *size == file.len() as u64), "{announced:?}");
    let snapshot = Snapshot::open(file).unwrap();
    assert!(snapshot.has_hash());
    snapshot
}

/// Returns the keys of a snapshot as a range over all keys does.
pub fn keys_in(snapshot: &Snapshot) -> Vec<KeyValue> {
    let key_value = |one: KeyVersion| KeyValue {
        key: one.key,
        value: one.value,
        create_revision: one.create_revision.cast_signed(),
        mod_revision: one.revision.cast_signed(),
        version: one.version.cast_signed(),
        lease: one.lease_id.cast_signed(),
    };
    let mut keys: Vec<_> = snapshot.versions().map(|one| key_value(one.unwrap())).collect();
    keys.sort_by(|left, right| left.key.cmp(&right.key));
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_holds_every_key_and_lease_and_the_hash_of_itself() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    let grant = LeaseGrantRequest { ttl: 600, id: 77 };
    soon(running.leases().await.lease_grant(grant)).await.unwrap();
    // More than one read returns.
    for n in 0..30 {
        put(&mut kv, &format!("k{n:02}"), &"x".repeat(100_000)).await;
    }
    let leased = PutRequest { lease: 77, ..put_request("leased", "y") };
    soon(kv.put(leased)).await.unwrap();
    put(&mut kv, "k00", "again").await;
    let mut client = MaintenanceClient::new(running.channel().await);
    let user =
        AuthUserAddRequest { name: "anna".into(), password: "pw".into(), ..Default::default() };
    soon(AuthClient::new(running.channel().await).user_add(user)).await.unwrap();
    let snapshot = snapshot(&mut client).await;
    assert_eq!((snapshot.revision(), snapshot.compacted()), (33, 33));
    let all = range(&mut kv, super::harness::all()).await;
    assert!(keys_in(&snapshot) == all.kvs);
    assert_eq!(all.count, 31);
    let leases = snapshot.leases().unwrap();
    assert_eq!(leases.iter().map(|one| (one.id, one.ttl_ms)).collect::<Vec<_>>(), [(77, 600_000)]);
    let users = snapshot.auth().unwrap().users;
    assert!(users[0].name == "anna" && users[0].password_hash.starts_with(b"$2"), "{users:?}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_survives_a_compaction_during_its_download() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    // More than the connection buffers, so that the last keys are read after the compaction.
    for n in 0..12 {
        put(&mut kv, &format!("large{n}"), &"x".repeat(1_000_000)).await;
    }
    let keys = ["changed", "changed too", "deleted", "unchanged"];
    let mut before = Vec::new();
    for key in keys {
        put(&mut kv, key, "old").await;
        before.extend(range(&mut kv, one(key)).await.kvs);
    }
    let mut client = MaintenanceClient::new(running.channel().await);
    let stream = soon(client.snapshot(SnapshotRequest {})).await.unwrap().into_inner();
    put(&mut kv, "changed", "new").await;
    delete(&mut kv, "deleted").await;
    let revision = put(&mut kv, "changed too", "newer").await.header.unwrap().revision;
    soon(kv.compact(CompactionRequest { revision, physical: true })).await.unwrap();
    let mut saved = keys_in(&received(stream).await);
    assert_eq!(saved.len(), 16);
    saved.retain(|one| !one.key.starts_with(b"large"));
    assert_eq!(saved, before);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_keyspace_has_a_snapshot_too() {
    let running = Running::start().await;
    let mut client = MaintenanceClient::new(running.channel().await);
    let snapshot = snapshot(&mut client).await;
    assert!(keys_in(&snapshot).is_empty() && snapshot.leases().unwrap().is_empty());
    assert_eq!(snapshot.revision(), 1);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_whole_state_has_a_hash_that_leases_change_too() {
    let running = Running::start().await;
    let mut client = MaintenanceClient::new(running.channel().await);
    let mut hash = async || {
        let answer = soon(client.hash(HashRequest {})).await.unwrap().into_inner();
        (answer.hash, answer.header.unwrap().revision)
    };
    let (before, revision) = hash().await;
    let grant = LeaseGrantRequest { ttl: 600, id: 77 };
    soon(running.leases().await.lease_grant(grant)).await.unwrap();
    let (after, same) = hash().await;
    assert_ne!(before, after);
    assert_eq!((revision, same), (1, 1));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn there_is_no_way_to_an_older_version() {
    let running = Running::start_with(&["etcd.version=3.6.11"]).await;
    let mut client = MaintenanceClient::new(running.channel().await);
    let mut ask = async |action: DowngradeAction, version: &str| {
        let request = DowngradeRequest { action: action.into(), version: version.to_owned() };
        soon(client.downgrade(request)).await.map(tonic::Response::into_inner)
    };
    let message = |answer: Result<_, Status>| match answer {
        Err(status) => status.message().to_owned(),
        Ok(answer) => panic!("{answer:?}"),
    };
    let bad = ask(DowngradeAction::Validate, "three").await;
    assert_eq!(message(bad), "etcdserver: wrong downgrade target version format");
    let far = ask(DowngradeAction::Enable, "3.4").await;
    assert_eq!(message(far), "etcdserver: invalid downgrade target version");
    let next = ask(DowngradeAction::Enable, "3.5.0").await.unwrap_err();
    assert_eq!(next.code(), Code::FailedPrecondition);
    assert_eq!(ask(DowngradeAction::Validate, "3.5").await.unwrap().version, "3.6");
    assert_eq!(ask(DowngradeAction::Cancel, "").await.unwrap().version, "3.6");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_the_greatest_length_are_saved_streamed_and_paged() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    let long = |at: usize| format!("{at:04}{}", "k".repeat(4_092));
    for at in 0..300 {
        put(&mut kv, &long(at), "v").await;
    }
    let mut client = MaintenanceClient::new(running.channel().await);
    assert_eq!(keys_in(&snapshot(&mut client).await).len(), 300);
    let all = RangeRequest { key: "0".into(), range_end: "\0".into(), ..Default::default() };
    let mut chunks = soon(kv.range_stream(all.clone())).await.unwrap().into_inner();
    let mut streamed = 0;
    while let Some(chunk) = soon(chunks.message()).await.unwrap() {
        streamed += chunk.range_response.unwrap().kvs.len();
    }
    assert_eq!(streamed, 300);
    let after = format!("{}\0", long(298));
    let rest = range(&mut kv, RangeRequest { key: after.into(), ..all }).await;
    assert_eq!(rest.count, 1);
    running.stop().await;
}
