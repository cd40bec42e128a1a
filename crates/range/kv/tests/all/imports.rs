//! Imports that follow an etcd: its history, revision, compactions, leases and users.

use bytes::Bytes;
use holdfast_kv::command::*;
use holdfast_kv::{
    At, AuthAccess, AuthRefusal, BackupPart, BackupRequest, Error, Outcome, Refusal,
};
use holdfast_model::{LeaseId, Revision, Span};

use crate::world::{World, run_jobs};

fn suspended() -> World {
    let mut world = World::new();
    world.one(Suspend { order: 0 });
    world
}

/// Applies an import at the range's cursor, with a token key that no earlier import had.
fn import(world: &mut World, import: Import) -> Outcome {
    let Outcome::Filled { cursor: after, .. } = world.one(Suspend { order: 0 }) else { panic!() };
    let index = world.log.len();
    let cursor = Bytes::copy_from_slice(&index.to_be_bytes());
    let token_key = index.to_be_bytes().repeat(4).into();
    world.one(Import { after, cursor, token_key, ..import })
}

/// Returns the revision and the compacted revision after an import that succeeded.
#[track_caller]
fn done(outcome: Outcome) -> (u64, u64) {
    match outcome {
        Outcome::Filled { revision, compacted, .. } => (revision.0, compacted.0),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_refused(outcome: Outcome, reason: &str) {
    let Outcome::Refused(refusal) = outcome else { panic!("{outcome:?}") };
    assert!(refusal.to_string().contains(reason), "{refusal}");
}

fn put(key: &'static str, revision: u64, ordinal: u32) -> KeyVersion {
    let value = revision.to_string().into();
    KeyVersion { value, create_revision: 2, version: 1, ..deletion(key, revision, ordinal) }
}

fn deletion(key: &'static str, revision: u64, ordinal: u32) -> KeyVersion {
    KeyVersion { key: key.into(), revision, ordinal, ..KeyVersion::default() }
}

fn versions(versions: impl Into<Vec<KeyVersion>>) -> Import {
    Import { versions: versions.into(), ..Import::default() }
}

/// Returns each change after `since` as `key@revision`, with the revision of its previous version.
fn changes(world: &World, since: u64) -> Vec<String> {
    let reader = world.reader();
    let page = reader.changes(Revision(since), Revision(u64::MAX), 1 << 20, true).expect("changes");
    let events = page.revisions.into_iter().flat_map(|revision| revision.events);
    let show = |event: holdfast_kv::Event| {
        let previous = reader.previous(&event).expect("previous").map_or(0, |old| old.revision.0);
        format!("{}@{}<{previous}", event.entry.key.escape_ascii(), event.entry.revision.0)
    };
    events.map(show).collect()
}

#[test]
fn history_keeps_its_order_across_requests_flushes_and_restarts() {
    let mut world = suspended();
    done(import(&mut world, versions([put("c", 2, 0), put("c", 3, 0), put("b", 3, 1)])));
    world.flush();
    done(import(&mut world, versions([put("a", 3, 2), deletion("c", 4, 0)])));
    done(import(&mut world, versions([deletion("b", 4, 1), put("c", 5, 0)])));
    world.one(Resume { order: 0 });
    let expected = ["c@2<0", "c@3<2", "b@3<0", "a@3<0", "c@4<3", "b@4<3", "c@5<0"];
    assert_eq!(changes(&world, 1), expected);
    let world = world.after_power_cut(100);
    assert_eq!(changes(&world, 1), expected);
    world.flush();
    assert_eq!(changes(&world, 2), expected[1..]);
}

#[test]
fn revision_and_compaction_only_rise_and_the_next_write_follows_them() {
    let mut world = suspended();
    let to = |revision, compact_revision| Import { revision, compact_revision, ..<_>::default() };
    assert_eq!(done(import(&mut world, to(1, 0))), (1, 0));
    let history = versions([put("a", 2, 0), put("a", 3, 0), deletion("b", 4, 0)]);
    let beyond = import(&mut world, Import { compact_revision: 5, ..history.clone() });
    assert_eq!(beyond, Outcome::Refused(Refusal::FutureRevision { newest: Revision(4) }));
    assert_eq!(done(import(&mut world, Import { compact_revision: 4, ..history })), (4, 4));
    assert_eq!(done(import(&mut world, to(9, 7))), (9, 7));
    assert_eq!(done(import(&mut world, to(5, 5))), (9, 7));
    let mut world = world.after_power_cut(1);
    world.one(Resume { order: 0 });
    let get = |revision| world.reader().get(&"a".into(), At::Revision(Revision(revision)));
    assert!(matches!(get(6), Err(Error::Compacted { oldest: Revision(7) })));
    assert!(get(7).is_ok());
    world.one(Put { key: "a".into(), ..Put::default() });
    assert_eq!(changes(&world, 7), ["a@10<3"]);
}

#[test]
fn compacted_history_is_dropped_while_the_range_is_suspended() {
    let mut world = suspended();
    let history: Vec<_> = (2..100).map(|revision| put("a", revision, 0)).collect();
    done(import(&mut world, Import { compact_revision: 98, ..versions(history) }));
    world.flush();
    run_jobs(&world.machine);
    let (engine, point) = (world.machine.engine(), world.reader().point());
    let stored = engine.versions(&Bytes::from("a"), point, 100, 1 << 20).expect("versions");
    assert_eq!(stored.iter().map(|one| one.revision.0).collect::<Vec<_>>(), [99, 98]);
}

#[test]
fn lease_is_removed_only_without_keys_and_makes_no_revision() {
    let mut world = suspended();
    // In etcd, these are -1 and the highest ID.
    let (gone, kept) = (u64::MAX, u64::MAX >> 1);
    let leases = [gone, kept].map(|id| SavedLease { id, ttl_ms: 5_000, owner: Bytes::new() });
    let attached = versions([KeyVersion { lease_id: gone, ..put("a", 2, 0) }]);
    done(import(&mut world, Import { leases: leases.into(), ..attached }));
    let removal = |import| Import { removed_leases: vec![7, gone], ..import };
    assert_refused(import(&mut world, removal(versions([put("b", 3, 0)]))), "still has keys");
    assert_eq!(done(import(&mut world, removal(versions([deletion("a", 3, 0)])))), (3, 0));
    assert_eq!(changes(&world, 1), ["a@2<0", "a@3<2"]);
    world.clock_ms = 100_000;
    world.one(Resume { order: 0 });
    let left = world.reader().leases(LeaseId(0), 10).expect("leases");
    let left: Vec<_> = left.iter().map(|lease| (lease.id.0, lease.expires_at_ms)).collect();
    assert_eq!(left, [(kept, 105_000)]);
}

fn user(name: &str, roles: &[&str]) -> AuthSetUser {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    AuthSetUser { name: name.into(), password_hash: "hash".into(), no_password: false, roles }
}

fn role(name: &str, permissions: &[(AuthVerb, &'static str, &'static str)]) -> AuthSetRole {
    let permissions = permissions.iter().map(|&(verb, key, end)| AuthPermission {
        verb: verb.into(),
        key: key.into(),
        range_end: end.into(),
    });
    AuthSetRole { name: name.into(), permissions: permissions.collect() }
}

fn enabled(revision: u64, mut users: Vec<AuthSetUser>, roles: Vec<AuthSetRole>) -> AuthSet {
    users.push(user("root", &["root"]));
    AuthSet { is_enabled: true, revision, users, roles }
}

fn users(set: &AuthSet) -> Import {
    Import { auth_set: Some(set.clone()), ..Import::default() }
}

fn stored_users(world: &World) -> AuthSet {
    let page = world.reader().backup_page(&BackupRequest::new(BackupPart::AuthSet, Span::ALL));
    page.expect("page").auth_set.expect("users")
}

#[test]
fn users_are_replaced_completely_and_get_a_new_token_key() {
    let mut world = suspended();
    let token_key = |world: &World| world.reader().auth().expect("auth").token_key().copied();
    done(import(&mut world, users(&enabled(8, vec![user("ann", &["r"])], vec![role("r", &[])]))));
    let first_key = token_key(&world);
    world.flush();
    let second = enabled(8, vec![user("bob", &[])], vec![]);
    done(import(&mut world, users(&second)));
    assert!(first_key.is_some() && token_key(&world) != first_key);
    world.flush();
    let mut world = world.after_power_cut(1);
    assert!(stored_users(&world) == second && world.reader().has_imported_users());
    done(import(&mut world, users(&AuthSet::default())));
    assert_eq!(stored_users(&world), AuthSet { revision: 8, ..AuthSet::default() });
    assert_eq!(token_key(&world), None);
}

#[test]
fn command_authorized_by_replaced_users_is_refused() {
    let mut world = suspended();
    let set = enabled(8, vec![user("ann", &["root"])], vec![]);
    done(import(&mut world, users(&set)));
    world.one(Resume { order: 0 });
    done(import(&mut world, users(&enabled(8, vec![], vec![]))));
    world.one(Resume { order: 0 });
    let user = Some(User { name: "ann".into(), auth_revision: 8 });
    let late = Command { user, ..Command::single(Put { key: "a".into(), ..Put::default() }) };
    assert_eq!(world.command(late), [Outcome::Refused(AuthRefusal::AuthOldRevision.into())]);
}

#[test]
fn irregular_users_of_etcd_keep_their_rights_also_through_a_backup() {
    use AuthVerb::{Read, ReadWrite, Write};
    let given = [(Write, "k", ""), (Read, "z", "b"), (Read, "k", ""), (ReadWrite, "", "\0")];
    let set = enabled(3, vec![user("ann", &["r", "gone", "r"])], vec![role("r", &given)]);
    let mut world = suspended();
    done(import(&mut world, users(&set)));
    let merged = role("r", &[(ReadWrite, "", "\0"), (ReadWrite, "k", ""), (Read, "z", "b")]);
    let expected = enabled(3, vec![user("ann", &["gone", "r"])], vec![merged]);
    let page = world.reader().backup_page(&BackupRequest::new(BackupPart::Auth, Span::ALL));
    let mut restored = suspended();
    done(import(&mut restored, Import { auth: page.expect("page").auth, ..Import::default() }));
    for world in [world, restored] {
        assert!(stored_users(&world) == expected);
        let auth = world.reader().auth().expect("auth");
        for access in [AuthAccess::Read, AuthAccess::Write] {
            let may = |key: &'static str| auth.check("ann", &access(EtcdKeys::One(key.into())));
            assert_eq!(["a", "k", "z"].map(|key| may(key).is_ok()), [false, true, false]);
        }
    }
}

#[test]
fn invalid_users_are_refused_with_the_rest_of_their_import() {
    let mut world = suspended();
    let with = |one| users(&enabled(1, vec![one], vec![]));
    let rootless = AuthSet { users: vec![user("root", &[])], ..enabled(1, vec![], vec![]) };
    let long_hash = AuthSetUser { password_hash: vec![b'x'; 257].into(), ..user("ann", &[]) };
    for (bad, reason) in [
        (users(&rootless), "no user root with the role root"),
        (with(user("root", &[])), "breaks a limit or a rule"),
        (with(user("", &[])), "breaks a limit or a rule"),
        (with(long_hash), "breaks a limit or a rule"),
        (users(&enabled(REVISION_MAX + 1, vec![], vec![])), "breaks a limit or a rule"),
        (Import { auth: vec![<_>::default()], ..with(user("ann", &[])) }, "breaks a limit"),
    ] {
        let bad = Import { versions: vec![put("a", 2, 0)], revision: 9, ..bad };
        assert_refused(import(&mut world, bad), reason);
    }
    assert_eq!(done(import(&mut world, Import::default())), (1, 0));
    assert_eq!(stored_users(&world), AuthSet { revision: 1, ..AuthSet::default() });
}

#[test]
fn import_with_any_effect_is_not_blank() {
    assert!(Import { after: "a".into(), cursor: "b".into(), ..Import::default() }.is_blank());
    for import in [
        Import { revision: 1, ..Import::default() },
        Import { compact_revision: 1, ..Import::default() },
        Import { removed_leases: vec![1], ..Import::default() },
        users(&AuthSet::default()),
    ] {
        assert!(!import.is_blank(), "{import:?}");
    }
}
