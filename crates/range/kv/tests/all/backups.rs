//! Backups read what the range's events said, and imports reproduce it in other ranges.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_env::sim::SimDisk;
use holdfast_kv::command::*;
use holdfast_kv::{
    At, BackupPage, BackupPart, BackupRequest, Error, Event, EventKind, Outcome, Reader, Refusal,
    ScanRequest,
};
use holdfast_model::{History, LeaseId, Revision, Span, position};
use proptest::prelude::*;

use crate::stream::{Step, cases, stream};
use crate::world::{World, configure, install_snapshot, open_tiny, run_jobs};

/// A wall time in microseconds.
const FLOOR: u64 = 1_800_000_000_000_000;
const HALVES: [Span; 2] = [Span { start: 0, end: 1 << 63 }, Span { start: 1 << 63, end: 0 }];

/// Returns a range of `span` on an engine that flushes and compacts often.
fn tiny(span: Span) -> World {
    let disk = SimDisk::new();
    let machine = open_tiny(&disk);
    let mut world = World { disk, machine, log: Vec::new(), clock_ms: 1_000 };
    world.one(configure(span, 1, History::Manual));
    world
}

fn mark(world: &mut World, cut: u64) -> Revision {
    let mark = Mark { holder: "daily".into(), cut, keep_ms: MARK_KEEP_MS_MAX, retain_cut: cut - 1 };
    match world.one(mark) {
        Outcome::Marked { revision, .. } => revision,
        other => panic!("{other:?}"),
    }
}

/// Returns a request for pages of one record each.
fn request(part: BackupPart, span: Span) -> BackupRequest {
    BackupRequest { bytes_max: 1, uses_kept_marks: true, ..BackupRequest::new(part, span) }
}

/// Reads all pages, and returns them as one.
fn read(reader: &Reader, mut request: BackupRequest) -> BackupPage {
    let mut all = reader.backup_page(&request).expect("page");
    while !all.next.is_empty() {
        request.cursor = all.next;
        let page = reader.backup_page(&request).expect("page");
        all.versions.extend(page.versions);
        all.leases.extend(page.leases);
        all.auth.extend(page.auth);
        all.next = page.next;
    }
    all
}

fn version_of(event: &Event) -> KeyVersion {
    let entry = &event.entry;
    assert_eq!(event.kind == EventKind::Delete, entry.version == 0);
    KeyVersion {
        key: entry.key.clone(),
        value: entry.value.clone(),
        revision: entry.revision.0,
        create_revision: entry.create_revision.0,
        version: entry.version,
        lease_id: entry.lease.0,
        expires_at_ms: entry.expires_at_ms,
        ordinal: 0,
    }
}

/// Applies steps, and returns their changes by key and revision.
fn run(world: &mut World, steps: &[Step]) -> Vec<KeyVersion> {
    let mut changes = Vec::new();
    for step in steps {
        world.clock_ms += step.pause_ms;
        let envelope = world.envelope(vec![step.command.clone()]);
        changes.extend(world.apply(vec![envelope]).events.iter().map(version_of));
        run_jobs(&world.machine);
    }
    changes.sort_by_key(|change| (change.key.clone(), change.revision));
    changes
}

/// Gives up all history that no mark keeps, and lets the engine drop it.
fn compact(world: &mut World) {
    for (member, kind) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        world.one(EtcdAlarm { action: EtcdAlarmAction::Clear.into(), member, kind });
    }
    let newest = world.reader().point().revision;
    world.one(Compact { revision: newest.0 });
    assert_eq!(world.reader().compacted(), newest);
    world.flush();
}

/// Imports records one by one into a suspended range.
fn import(world: &mut World, imports: impl IntoIterator<Item = Import>) {
    let mut after = Bytes::new();
    for (number, import) in (0..u32::MAX).zip(imports) {
        let cursor = Bytes::copy_from_slice(&number.to_be_bytes());
        let outcome = world.one(Import { after, cursor: cursor.clone(), ..import });
        assert!(
            matches!(&outcome, Outcome::Filled { cursor: c, .. } if *c == cursor),
            "{outcome:?}"
        );
        after = cursor;
        world.flush();
    }
}

/// Restores a part of `source`, whose keys are `live`, into a new range, and compares the two.
fn check_restore(source: &World, span: Span, live: &BTreeMap<Bytes, KeyVersion>) {
    let leases = read(&source.reader(), request(BackupPart::Leases, span)).leases;
    let auth = read(&source.reader(), request(BackupPart::Auth, span)).auth;
    let versions = live.values().filter(|version| span.contains(position(&version.key)));
    // The leases of the stream are at position 0.
    let versions = versions.filter(|version| version.lease_id == 0 || span.start == 0);
    let versions: Vec<KeyVersion> = versions.cloned().collect();
    let mut world = tiny(span);
    let mut count = world.machine.start_live_count().expect("not counted yet");
    while !count.read_more(100).expect("read") {}
    world.machine.finish_live_count(&count);
    assert!(matches!(world.one(Suspend { order: 0 }), Outcome::Filled { is_empty: true, .. }));
    let token_key = Bytes::from_static(&[9; AUTH_TOKEN_KEY_BYTES]);
    let empty = Import { token_key, ..Import::default() };
    let mut imports = vec![Import { leases: leases.clone(), ..empty.clone() }];
    imports.extend(auth.iter().map(|one| Import { auth: vec![one.clone()], ..empty.clone() }));
    imports.extend(versions.iter().map(|v| Import { versions: vec![v.clone()], ..empty.clone() }));
    import(&mut world, imports);
    let mut world = world.after_power_cut(3);
    let reader = world.reader();
    assert_eq!(read(&reader, request(BackupPart::Versions, span)).versions, versions);
    assert_eq!(read(&reader, request(BackupPart::Leases, span)).leases, leases);
    assert_eq!(read(&reader, request(BackupPart::Auth, span)).auth, auth);
    assert_eq!(reader.live().expect("counted").keys, versions.len() as u64);

    // Every key with a TTL or a lease is removed in time, and no other one.
    world.one(Advance { floor: FLOOR, order: 0, outdates_leases: false });
    world.one(Resume { order: 0 });
    world.clock_ms = source.clock_ms + 60_000;
    world.one(Expire { keys_max: 100 });
    let lasting = versions.into_iter().filter(|v| v.lease_id == 0 && v.expires_at_ms == 0);
    let left = read(&reader, request(BackupPart::Versions, span)).versions;
    assert_eq!(left, lasting.collect::<Vec<_>>());
    assert_eq!(reader.next_due_ms().expect("index"), None);
    let bytes = left.iter().map(|v| (v.key.len() + v.value.len() + 17) as u64).sum::<u64>();
    assert_eq!(reader.live().expect("counted").bytes, bytes);
}

proptest! {
    #![proptest_config(cases(24))]

    #[test]
    fn a_full_backup_and_its_increments_equal_the_history_and_restore_it(
        rounds in prop::collection::vec(stream(40), 2..6),
    ) {
        let mut world = tiny(Span::ALL);
        let mut live = BTreeMap::new();
        let mut since = mark(&mut world, 1);
        for (cut, steps) in (2..).zip(&rounds) {
            let base: Vec<KeyVersion> = live.values().cloned().collect();
            let changes = run(&mut world, steps);
            let upto = mark(&mut world, cut);
            compact(&mut world);
            if cut % 2 == 1 {
                world = world.after_power_cut(2);
            }
            let versions = |span, since, upto, with_base| {
                let all = request(BackupPart::Versions, span);
                let (since, upto) = (Some(since), Some(upto));
                read(&world.reader(), BackupRequest { since, upto, with_base, ..all }).versions
            };
            prop_assert_eq!(&versions(Span::ALL, since, upto, false), &changes);
            prop_assert_eq!(&versions(Span::ALL, since, since, true), &base);
            for span in HALVES {
                let both = base.iter().chain(&changes).filter(|v| span.contains(position(&v.key)));
                let mut both: Vec<KeyVersion> = both.cloned().collect();
                both.sort_by_key(|version| (version.key.clone(), version.revision));
                prop_assert_eq!(versions(span, since, upto, true), both);
            }
            for change in changes {
                match change.is_deletion() {
                    true => live.remove(&change.key),
                    false => live.insert(change.key.clone(), change),
                };
            }
            since = upto;
        }
        for span in [Span::ALL, HALVES[1]] {
            check_restore(&world, span, &live);
        }
    }
}

fn put(world: &mut World, key: &[u8], value: Vec<u8>) {
    world.one(Put { key: Bytes::copy_from_slice(key), value: value.into(), ..Put::default() });
}

fn increment(since: u64) -> BackupRequest {
    let all = request(BackupPart::Versions, Span::ALL);
    BackupRequest { since: Some(Revision(since)), with_base: false, ..all }
}

#[test]
fn an_increment_has_the_deletions_of_prefixes_leases_and_ttls() {
    let mut world = tiny(Span::ALL);
    world.one(LeaseGrant::new(7, 60_000));
    for (kind, lease, ttl_ms) in [("leased", 7, 0), ("plain", 0, 0), ("timed", 0, 1_000)] {
        let put = |at| Put { key: format!("{kind}/{at}").into(), lease, ttl_ms, ..Put::default() };
        world.command(Command::batch((100..200).map(|at| put(at).into())));
    }
    let since = mark(&mut world, 1);
    world.one(DeleteRange { start: "plain/".into(), end: "plain0".into(), return_previous: false });
    world.one(LeaseRevoke { id: 7 });
    world.clock_ms += 1_000;
    world.one(Expire { keys_max: 1_000 });
    compact(&mut world);
    let versions = read(&world.reader(), increment(since.0)).versions;
    assert_eq!(versions.len(), 300);
    assert!(versions.iter().all(KeyVersion::is_deletion));
}

#[test]
fn kept_marks_come_with_a_snapshot_and_hold_back_only_the_engine() {
    let mut sender = tiny(Span::ALL);
    put(&mut sender, b"k", vec![1]);
    let since = mark(&mut sender, 1);
    let unmarked = sender.reader().state_hash().expect("hash");
    mark(&mut sender, 2);
    assert_ne!(sender.reader().state_hash().expect("hash"), unmarked);
    (2..6).for_each(|value| put(&mut sender, b"k", vec![value]));
    sender.one(Suspend { order: 0 });
    sender.flush();
    let mut world = World::new();
    install_snapshot(&sender.machine, &mut world.machine, &world.disk);
    let reader = world.reader();
    assert!(reader.is_suspended());
    assert_eq!(reader.state_hash().expect("hash"), sender.reader().state_hash().expect("hash"));
    world.log = sender.log;
    world.one(Resume { order: 0 });
    compact(&mut world);
    assert_eq!(world.machine.engine().watermark(), since);
    assert_eq!(read(&reader, increment(since.0)).versions.len(), 4);
    let unprivileged = BackupRequest { uses_kept_marks: false, ..increment(since.0) };
    assert!(matches!(reader.backup_page(&unprivileged), Err(Error::Compacted { .. })));
    assert!(matches!(reader.get(&"k".into(), At::Revision(since)), Err(Error::Compacted { .. })));
    world.one(ReleaseMarks::default());
    assert_eq!(world.machine.engine().watermark(), reader.compacted());
    assert!(matches!(reader.backup_page(&increment(since.0)), Err(Error::Compacted { .. })));
}

#[test]
fn a_mark_beyond_the_limit_evicts_the_one_that_expires_first() {
    let mut world = World::new();
    for cut in 0..=KEPT_MARKS_MAX as u64 {
        let keep_ms = if cut == 0 { 1_000_000 } else { 1_000 };
        world.one(Mark { holder: cut.to_string().into(), cut, keep_ms, retain_cut: 0 });
    }
    let kept = world.reader().kept_marks();
    assert_eq!((kept.len(), kept[0].cut, kept[1].cut), (KEPT_MARKS_MAX, 0, 2));
    // Its holder relies on a mark that was just acknowledged.
    world.one(Mark { holder: "brief".into(), cut: 500, keep_ms: 100, retain_cut: 0 });
    assert_eq!(world.reader().kept_marks().last().map(|mark| mark.cut), Some(500));
}

#[test]
fn a_page_obeys_its_prefix_span_and_size_and_refuses_bad_parameters() {
    let mut world = World::new();
    for key in [&b"a"[..], b"b\xff", b"b\xff\xff", b"c", b"\xff", b"\xff1"] {
        put(&mut world, key, vec![7; 1 << 20]);
    }
    world.flush();
    let all = || BackupRequest::new(BackupPart::Versions, Span::ALL);
    let reader = world.reader();
    for (prefix, count) in [(&b""[..], 6), (b"b\xff", 2), (b"\xff", 2), (b"ab", 0)] {
        let found = read(&reader, BackupRequest { prefix: prefix.to_vec().into(), ..all() });
        assert_eq!(found.versions.len(), count, "{prefix:?}");
        assert!(found.versions.iter().all(|version| version.value == vec![7; 1 << 20]));
    }
    assert_eq!(reader.backup_page(&all()).expect("page").versions.len(), 4);
    let at = |since, upto| BackupRequest { since, upto, ..all() };
    let refusal = |request| reader.backup_page(&request).expect_err("refused");
    assert!(matches!(refusal(at(None, Some(Revision(8)))), Error::Future { .. }));
    assert!(matches!(refusal(at(Some(Revision(8)), None)), Error::Future { .. }));
    assert!(matches!(refusal(at(Some(Revision(3)), Some(Revision(2)))), Error::Invalid { .. }));
    for cursor in ["\x01short", "\x0212345678", "x"] {
        let request = BackupRequest { cursor: cursor.into(), ..all() };
        assert!(matches!(refusal(request), Error::Invalid { .. }), "{cursor:?}");
    }
    world.one(configure(HALVES[0], 2, History::Manual));
    assert_eq!(reader.backup_page(&all()).expect("page").span, HALVES[0]);
    assert!(matches!(refusal(BackupRequest { span: HALVES[1], ..all() }), Error::WrongSpan { .. }));
}

#[test]
fn only_effective_suspensions_and_advances_end_watches_and_resuming_wakes_the_leader() {
    let mut world = World::new();
    world.one(LeaseGrant::new(7, 5_000));
    let mut apply = |operation: Operation| {
        world.clock_ms += 10_000;
        let result = world.apply(vec![world.envelope(vec![Command::single(operation)])]);
        (result.ends_watches, result.urgent_due_ms, world.reader().next_urgent_due_ms().ok())
    };
    assert_eq!(apply(Suspend { order: 2 }.into()), (true, None, Some(None)));
    assert_eq!(apply(Suspend { order: 2 }.into()), (false, None, Some(None)));
    assert!(!apply(Advance { floor: FLOOR, order: 1, outdates_leases: false }.into()).0);
    assert!(apply(Advance { floor: FLOOR, order: 2, outdates_leases: false }.into()).0);
    assert!(!apply(Advance { floor: FLOOR, order: 2, outdates_leases: false }.into()).0);
    assert_eq!(apply(Resume { order: 3 }.into()), (false, Some(61_000), Some(Some(6_000))));
    let lease = world.reader().lease(LeaseId(7)).expect("read").expect("lease");
    assert_eq!(lease.expires_at_ms, 66_000);
}

#[test]
fn users_are_restored_without_their_token_key_and_never_over_enabled_ones() {
    let mut source = World::new();
    crate::formats::add_users(&mut source);
    let auth = read(&source.reader(), request(BackupPart::Auth, Span::ALL)).auth;
    assert!(auth.iter().all(|record| !record.content.windows(4).any(|bytes| bytes == [7; 4])));
    let token_key = Bytes::from_static(&[9; AUTH_TOKEN_KEY_BYTES]);
    let with = |auth: &[SavedAuthRecord]| {
        let token_key = token_key.clone();
        Import { cursor: "1".into(), auth: auth.to_vec(), token_key, ..Import::default() }
    };
    let mut world = World::new();
    world.one(Suspend { order: 0 });
    let before = world.reader().state_hash().expect("hash");
    let without_root = [auth[0].clone(), auth[auth.len() - 1].clone()];
    let garbled = [SavedAuthRecord { content: "\x01\x7f".into(), ..auth[0].clone() }];
    let unknown = [SavedAuthRecord { name: "group/g".into(), ..auth[0].clone() }];
    for bad in [&without_root[..], &garbled, &unknown] {
        assert!(matches!(world.one(with(bad)), Outcome::Refused(_)), "{bad:?}");
        assert_eq!(world.reader().state_hash().expect("hash"), before);
    }
    world.one(with(&auth));
    let (old, new) = (source.reader().auth().expect("auth"), world.reader().auth().expect("auth"));
    assert_eq!((new.token_key(), new.revision()), (Some(&[9; 32]), old.revision()));
    assert_eq!(new.users().collect::<Vec<_>>(), old.users().collect::<Vec<_>>());
    let again = Import { after: "1".into(), cursor: "2".into(), ..with(&auth) };
    assert!(matches!(world.one(again), Outcome::Refused(Refusal::Malformed { .. })));
    assert!(matches!(world.one(Suspend { order: 0 }), Outcome::Filled { is_empty: false, .. }));
}

#[test]
fn only_users_that_came_with_the_current_import_count_as_imported() {
    let mut replaced = World::new();
    crate::formats::add_users(&mut replaced);
    let auth = read(&replaced.reader(), request(BackupPart::Auth, Span::ALL)).auth;
    // A restore notes its completion in the cursor of the keyspace that it has replaced.
    let note = || Import { cursor: "1".into(), ..Import::default() };
    replaced.one(Suspend { order: 0 });
    replaced.one(note());
    assert!(!replaced.reader().has_imported_users());

    let mut world = World::new();
    world.one(Suspend { order: 0 });
    world.one(Import { auth, token_key: vec![9; AUTH_TOKEN_KEY_BYTES].into(), ..note() });
    world.one(Import { after: "1".into(), cursor: "2".into(), ..note() });
    assert!(world.reader().has_imported_users());
    world.one(holdfast_kv::command::Resume { order: 0 });
    world.one(Suspend { order: 0 });
    world.one(note());
    assert!(!world.reader().has_imported_users());
}

#[test]
fn an_import_that_breaks_a_limit_is_neither_proposed_nor_applied() {
    let fine = KeyVersion {
        key: "k".into(),
        revision: 5,
        create_revision: 5,
        version: 1,
        ..<_>::default()
    };
    let empty = Import { cursor: "1".into(), ..Import::default() };
    let versions = [
        KeyVersion { key: Bytes::new(), ..fine.clone() },
        KeyVersion { key: vec![b'k'; 20 << 10].into(), ..fine.clone() },
        KeyVersion { value: vec![0; (10 << 20) + 1].into(), ..fine.clone() },
        KeyVersion { revision: 0, ..fine.clone() },
        KeyVersion { revision: REVISION_MAX + 1, ..fine.clone() },
        KeyVersion { create_revision: 6, ..fine.clone() },
        KeyVersion { version: 0, ..fine.clone() },
    ];
    let mut bad = versions.map(|bad| Import { versions: vec![bad], ..empty.clone() }).to_vec();
    bad.extend([
        Import::default(),
        Import { cursor: vec![1; IMPORT_CURSOR_BYTES_MAX + 1].into(), ..empty.clone() },
        Import { versions: vec![fine; IMPORT_RECORDS_MAX + 1], ..empty.clone() },
        Import { leases: vec![SavedLease { id: 1, ..SavedLease::default() }], ..empty.clone() },
        Import { auth: vec![SavedAuthRecord::default()], ..empty },
    ]);
    let mut world = World::new();
    world.one(Suspend { order: 0 });
    for (number, import) in bad.into_iter().enumerate() {
        let command = Command::single(import);
        assert!(holdfast_kv::validate(&command, &<_>::default()).is_err(), "import {number}");
        let outcomes = world.command(command);
        assert!(matches!(outcomes[..], [Outcome::Refused(_)]), "import {number}");
    }
    assert_eq!(world.reader().scan(&ScanRequest::new("", "")).expect("scan").entries, []);
}

#[test]
fn the_digest_of_a_lease_changes_when_its_lock_is_granted_again() {
    use holdfast_kv::command::{DigestLeases, LeaseGrant, LockAcquire, LockRelease};

    let mut world = World::new();
    world.one(LeaseGrant { id: 7, ttl_ms: 5_000, ..LeaseGrant::default() });
    let digest_of_next_grant = |world: &mut World| {
        let (name, owner) = (Bytes::from("l"), Bytes::from("a"));
        world.one(LockRelease { name: name.clone(), owner: owner.clone(), ..<_>::default() });
        world.one(LockAcquire { name, owner, lease: 7, ..<_>::default() });
        world.one(DigestLeases { after: 0 })
    };
    // Replicas of earlier versions do not hash the token.
    assert_eq!(digest_of_next_grant(&mut world), digest_of_next_grant(&mut world));
    let config = configure(Span::ALL, 1, History::Manual);
    world.one(config.with_apply_version(STALE_LOCKS_APPLY_VERSION));
    assert_ne!(digest_of_next_grant(&mut world), digest_of_next_grant(&mut world));
}
