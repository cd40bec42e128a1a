//! Reads the snapshots in `tests/data`, and those that the writer makes.

use std::io::Read;

use bytes::Bytes;
use holdfast_bolt::Planner;
use holdfast_wire::v1::{EtcdAuth, EtcdPermission, EtcdRole, EtcdUser, KeyVersion, SavedLease};
use prost::Message;

use crate::schema::{Position, User};
use crate::{Batch, Error, Format, Index, Snapshot, Step, WriteError};

const BATCH: Batch = Batch { keys_max: 100, bytes_max: 1 << 20 };

pub(crate) fn real() -> [Vec<u8>; 2] {
    [
        unpacked(include_bytes!("../tests/data/etcd-3.4.db.gz")),
        unpacked(include_bytes!("../tests/data/etcd-3.7.db.gz")),
    ]
}

pub(crate) fn archive() -> Vec<u8> {
    unpacked(include_bytes!("../tests/data/archive-v1.db.gz"))
}

fn unpacked(packed: &[u8]) -> Vec<u8> {
    let mut file = Vec::new();
    flate2::read::GzDecoder::new(packed).read_to_end(&mut file).unwrap();
    file
}

fn live(key: &str, revision: u64, value: impl Into<Bytes>) -> KeyVersion {
    let (key, value) = (key.to_owned().into(), value.into());
    let first = KeyVersion { create_revision: revision, version: 1, ..KeyVersion::default() };
    KeyVersion { key, value, revision, ..first }
}

fn lease(id: i64, ttl_ms: u64) -> SavedLease {
    SavedLease { id: id.cast_unsigned(), ttl_ms, ..SavedLease::default() }
}

fn versions(snapshot: &Snapshot, from: u64) -> Vec<KeyVersion> {
    snapshot.versions_from(from).collect::<Result<_, _>>().unwrap()
}

fn written(revision: u64, keys: &[KeyVersion], leases: &[SavedLease], auth: &EtcdAuth) -> Vec<u8> {
    let mut index = Index::new(revision);
    keys.iter().for_each(|key| index.add(key).unwrap());
    let mut writer = index.finish(leases, auth).unwrap();
    let find = |key: &Bytes| &keys[keys.binary_search_by(|one| one.key.cmp(key)).unwrap()];
    let mut file = Vec::new();
    loop {
        assert_eq!(file.len() as u64 + writer.remaining_bytes(), writer.size_bytes());
        match writer.step(BATCH) {
            Step::Fetch(wanted) => {
                let bytes: usize = wanted.iter().map(|one| one.value_bytes).sum();
                assert!(wanted.len() == 1 || (wanted.len() <= 100 && bytes <= 1 << 20));
                writer.supply(wanted.iter().map(|one| find(&one.key).value.clone())).unwrap();
            }
            Step::Write(bytes) => file.extend_from_slice(&bytes),
            Step::Done => return file,
        }
    }
}

/// Returns a bbolt file with one record in each bucket.
fn with_records(records: &[(&str, &[u8], &[u8])]) -> Vec<u8> {
    let mut planner = Planner::default();
    for (bucket, key, value) in records {
        planner.bucket(bucket.as_bytes()).unwrap();
        planner.record(key.len(), value.len()).unwrap();
    }
    let mut writer = holdfast_bolt::Writer::new(planner.finish());
    for (bucket, key, value) in records {
        writer.bucket(bucket.as_bytes()).unwrap();
        writer.record(key, value).unwrap();
    }
    writer.finish().unwrap()
}

#[test]
fn snapshots_of_etcd_have_their_history() {
    for (file, etcd) in real().into_iter().zip(["3.4.0", "3.7.0"]) {
        let snapshot = Snapshot::open(file).unwrap();
        assert_eq!((snapshot.format(), snapshot.has_hash()), (Format::Bolt, true));
        assert_eq!((snapshot.revision(), snapshot.compacted()), (68, 3));
        assert_eq!(snapshot.etcd_version().unwrap().as_deref(), Some(etcd));
        let mut expected = vec![
            KeyVersion { create_revision: 2, version: 2, ..live("a", 3, "new") },
            live("gone", 4, "x"),
            KeyVersion { lease_id: (-2_i64).cast_unsigned(), ..live("leased", 5, "") },
            live("y", 6, "1"),
            KeyVersion { ordinal: 1, ..live("x", 6, "2") },
            live("large", 7, vec![0; 10_000]),
        ];
        expected.extend((100..160).map(|n| live(&format!("k{n}"), n - 92, format!("{n:0100}"))));
        expected.push(KeyVersion { key: "gone".into(), revision: 68, ..KeyVersion::default() });
        for from in 0..70 {
            expected.retain(|version| version.revision >= from);
            assert_eq!(versions(&snapshot, from), expected);
        }
    }
}

#[test]
fn snapshots_of_etcd_have_their_leases_and_users() {
    for file in real() {
        let snapshot = Snapshot::open(file).unwrap();
        assert_eq!(snapshot.leases().unwrap(), [lease(-2, 600_000)]);
        assert_eq!(snapshot.alarms().unwrap(), []);
        let EtcdAuth { enabled, revision, users, roles } = snapshot.auth().unwrap();
        assert!(enabled && revision > 1);
        let [anna, root] = &users[..] else { panic!("{users:?}") };
        assert!(anna.name == "anna" && anna.no_password && anna.roles == ["reader"]);
        assert!(root.password_hash.starts_with(b"$2a$") && root.roles == ["root"]);
        let read =
            EtcdPermission { key: "k".into(), range_end: "l".into(), read: true, write: false };
        assert_eq!(roles[0], EtcdRole { name: "reader".into(), permissions: vec![read] });
    }
}

#[test]
fn damaged_snapshot_is_refused() {
    let [mut file, _] = real();
    let content = file.len() - 32;
    for length in [100, 4_096, 8_192 + 32, content - 512, content - 1, content + 31] {
        let opened = Snapshot::open(file[..length].to_vec());
        assert!(matches!(opened, Err(Error::Truncated(_))), "{length}: {opened:?}");
    }
    assert!(!Snapshot::open(file[..content].to_vec()).unwrap().has_hash());
    file[content / 2] ^= 1;
    assert!(matches!(Snapshot::open(file), Err(Error::HashMismatch)));
    for other in [Vec::new(), vec![7; 8_192], with_records(&[("other", b"k", b"v")])] {
        assert!(matches!(Snapshot::open(other), Err(Error::NotSnapshot)));
    }
}

#[test]
fn unfinished_compaction_counts() {
    let [first, mark] = [2, 9].map(|revision| Position::first_of(revision).encode());
    let file = with_records(&[("key", &first, b""), ("meta", b"scheduledCompactRev", &mark)]);
    let snapshot = Snapshot::open(file).unwrap();
    assert_eq!((snapshot.revision(), snapshot.compacted()), (9, 9));
    // `--bump-revision` leaves such a record without a key.
    assert_eq!(versions(&snapshot, 0), []);
}

#[test]
fn user_without_options_can_have_a_password() {
    let user = User::decode(&b"\x0a\x01u\x12\x01h"[..]).unwrap().saved().unwrap();
    let expected = EtcdUser { name: "u".into(), password_hash: "h".into(), ..EtcdUser::default() };
    assert_eq!(user, expected);
}

#[test]
fn archive_is_read_unless_it_is_changed_or_cut() {
    let file = archive();
    let snapshot = Snapshot::open(file.clone()).unwrap();
    assert_eq!((snapshot.format(), snapshot.revision()), (Format::Archive, 9));
    let (lease_id, key) = ((-4_i64).cast_unsigned(), live("key", 5, "value"));
    let key = KeyVersion { create_revision: 2, version: 3, lease_id, ..key };
    assert_eq!((versions(&snapshot, 5), versions(&snapshot, 6)), (vec![key], vec![]));
    assert_eq!(snapshot.leases().unwrap(), [lease(-4, 60_000)]);
    for at in 0..=file.iter().rposition(|byte| *byte != 0).unwrap() {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert!(Snapshot::open(changed).is_err(), "byte {at}");
        assert!(Snapshot::open(file[..at].to_vec()).is_err(), "cut at {at}");
    }
}

#[test]
fn written_snapshot_has_the_keys_by_revision() {
    let auth = Snapshot::open(real()[0].clone()).unwrap().auth().unwrap();
    let key = |n: u64| live(&format!("k{n:04}"), 2 + n * 7 % 500, vec![1; n as usize % 300]);
    let mut keys: Vec<_> = (0..1_000).map(key).collect();
    keys[5].value = vec![2; 3 << 20].into();
    // The last revision has only deleted a key.
    let snapshot = Snapshot::open(written(600, &keys, &[], &auth)).unwrap();
    assert_eq!((snapshot.revision(), snapshot.compacted(), snapshot.has_hash()), (600, 600, true));
    keys[500..].iter_mut().for_each(|second| second.ordinal = 1);
    keys.sort_by_key(|key| key.revision);
    assert!(versions(&snapshot, 0) == keys);
    assert_eq!(snapshot.auth().unwrap(), auth);
}

#[test]
fn empty_keyspace_is_at_revision_1() {
    let snapshot = Snapshot::open(written(1, &[], &[], &EtcdAuth::default())).unwrap();
    assert_eq!((snapshot.revision(), snapshot.compacted()), (1, 0));
    assert_eq!(versions(&snapshot, 0), []);
}

#[test]
fn key_whose_lease_has_expired_gets_the_shortest_one() {
    let keys =
        [("a", 7), ("b", 8)].map(|(key, id)| KeyVersion { lease_id: id, ..live(key, 2, "") });
    let file = written(2, &keys, &[lease(-1, 1_500), lease(8, 9_000)], &EtcdAuth::default());
    let leases = Snapshot::open(file).unwrap().leases().unwrap();
    assert_eq!(leases, [lease(7, 1_000), lease(8, 9_000), lease(-1, 2_000)]);
}

#[test]
fn writer_refuses_keys_of_another_state() {
    let mut index = Index::new(5);
    index.add(&live("b", 5, "one")).unwrap();
    let deletion = KeyVersion { version: 0, ..live("c", 5, "") };
    for key in [live("b", 4, ""), live("c", 6, ""), deletion] {
        assert!(matches!(index.add(&key), Err(WriteError::Key { .. })), "{key:?}");
    }
    let mut writer = index.finish(&[], &EtcdAuth::default()).unwrap();
    while matches!(writer.step(BATCH), Step::Write(_)) {}
    assert_eq!(writer.supply([]), Err(WriteError::ValueCount { wanted: 1, given: 0 }));
    assert!(matches!(writer.supply(["three".into()]), Err(WriteError::Key { .. })));
}
