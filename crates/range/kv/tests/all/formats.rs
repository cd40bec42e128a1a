//! Encodings that other builds must be able to read: commands in the log, records in the engine.

use std::fmt::Write;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use holdfast_env::Disk;
use holdfast_env::real::RealDisk;
use holdfast_kv::command::*;
use holdfast_kv::{AuthResponse, BackupPart, BackupRequest, Kind, Operation, Outcome};
use holdfast_lsm::Family;
use holdfast_model::{ClientId, History, LeaseId, RangeEpoch, Span};
use prost::Message;

use crate::script::commands::command;
use crate::splits::{keys_in, plan, split, splittable};
use crate::world::{World, configure};

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Compares with a golden file, or writes it if `BLESS=1` is set in the environment.
fn compare(name: &str, text: &str) {
    let path = golden(name);
    if std::env::var_os("BLESS").is_some() {
        RealDisk.create_dir_all(path.parent().expect("a directory")).expect("directory");
        RealDisk.replace(&path, text.as_bytes()).expect("bless");
        return;
    }
    let expected = String::from_utf8(RealDisk.read(&path).expect("golden file")).expect("UTF-8");
    assert_eq!(expected, text, "the bytes of {name} have changed: old logs could not be read");
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a string");
        text
    })
}

/// One operation of every kind, with every field set.
fn operations() -> Vec<(&'static str, Operation)> {
    let bytes = Bytes::from_static;
    let put = Put {
        key: bytes(b"key"),
        value: bytes(b"value"),
        ttl_ms: 5_000,
        lease: 7,
        return_previous: true,
        condition: Some(Condition::IfRevision(9)),
        ..Put::default()
    };
    let delete = Delete {
        key: bytes(b"key"),
        return_previous: true,
        condition: Some(Condition::IfValue(bytes(b"old"))),
    };
    let delete_range = DeleteRange { start: bytes(b"a"), end: bytes(b"b"), return_previous: true };
    let increment = Increment { key: bytes(b"n"), delta: -3, ttl_ms: 1_000, is_initial_ttl: false };
    let txn = transaction(&put, &delete, &delete_range, &increment);
    let client = Bytes::copy_from_slice(&ClientId(0x0102_0304).to_bytes());
    let lock = LockAcquire {
        name: bytes(b"lock"),
        owner: bytes(b"me"),
        ttl_ms: 2_000,
        lease: 3,
        wait: true,
        value: bytes(b"text"),
    };
    let span = Span { start: 1 << 60, end: 1 << 62 };
    let history = History::Revisions(12);
    vec![
        ("put", put.into()),
        ("delete", delete.into()),
        ("delete_range", delete_range.into()),
        ("increment", increment.into()),
        ("txn", txn.into()),
        ("lease_grant", LeaseGrant::new(1, 2).into()),
        ("renew", Renew { leases: vec![1, 2] }.into()),
        ("lease_revoke", LeaseRevoke { id: 1 }.into()),
        ("lock_acquire", lock.into()),
        (
            "lock_keep_alive",
            LockKeepAlive { name: bytes(b"l"), owner: bytes(b"o"), token: 5 }.into(),
        ),
        (
            "lock_release",
            LockRelease { name: bytes(b"l"), owner: bytes(b"o"), token: 5, queue_only: true }
                .into(),
        ),
        ("session_open", SessionOpen::new(client.clone()).into()),
        ("session_keep_alive", SessionKeepAlive { client: client.clone(), watermark: 4 }.into()),
        ("session_close", SessionClose { client }.into()),
        ("expire", Expire { keys_max: 100 }.into()),
        ("compact", Compact { revision: 77 }.into()),
        ("configure", configure(span, 3, history).into()),
        ("noop", Operation::Noop(())),
        ("etcd", etcd_transaction().into()),
        ("etcd_alarm", alarm().into()),
    ]
    .into_iter()
    .chain(auth().into_iter().map(|(name, change)| (name, EtcdAuth::from(change).into())))
    .chain(backups())
    .collect()
}

/// Every operation for backups, with every field set.
fn backups() -> Vec<(&'static str, Operation)> {
    let version = KeyVersion {
        key: "k".into(),
        value: "v".into(),
        revision: 9,
        create_revision: 8,
        version: 2,
        lease_id: 7,
        expires_at_ms: 6_000,
        ordinal: 0,
    };
    let import = Import {
        after: "a".into(),
        cursor: "b".into(),
        leases: vec![SavedLease { id: 7, ttl_ms: 5_000, owner: "ann".into() }],
        versions: vec![version],
        auth: vec![SavedAuthRecord { name: "role/r".into(), content: "\x01".into() }],
        token_key: Bytes::from_static(&[7; AUTH_TOKEN_KEY_BYTES]),
        ..Import::default()
    };
    vec![
        ("mark", Mark { holder: "daily".into(), cut: 3, keep_ms: 1_000, retain_cut: 2 }.into()),
        ("release_marks", ReleaseMarks { holder: "daily".into(), retain_cut: 3 }.into()),
        ("suspend", Suspend { order: 4 }.into()),
        ("resume", Resume { order: 5 }.into()),
        ("import", import.into()),
        ("advance", Advance { floor: 1 << 50, order: 6, outdates_leases: false }.into()),
        ("outdate_leases", Advance { floor: 9, order: 6, outdates_leases: true }.into()),
        ("digest_leases", DigestLeases { after: 7 }.into()),
        ("confirm_leases", ConfirmLeases { leases: vec![7], order: 6 }.into()),
    ]
}

/// Every operation on users, with every field set.
fn auth() -> Vec<(&'static str, EtcdAuthChange)> {
    let bytes = Bytes::from_static;
    let name = || AuthName { name: "ann".into() };
    let role = || "r".to_owned();
    let pair = || AuthUserRole { user: "ann".into(), role: role() };
    let (key, range_end) = (bytes(b"k"), bytes(b"l"));
    let grant = AuthPermission { verb: 2, key: key.clone(), range_end: range_end.clone() };
    let add = AuthUserAdd { name: "ann".into(), password_hash: bytes(b"hash"), no_password: true };
    let password = AuthUserChangePassword { name: "ann".into(), password_hash: bytes(b"other") };
    vec![
        ("auth_enable", EtcdAuthChange::Enable(AuthEnable { token_key: bytes(&[7; 32]) })),
        ("auth_disable", EtcdAuthChange::Disable(())),
        ("auth_status", EtcdAuthChange::Status(())),
        ("auth_user_add", EtcdAuthChange::UserAdd(add)),
        ("auth_user_get", EtcdAuthChange::UserGet(name())),
        ("auth_user_list", EtcdAuthChange::UserList(())),
        ("auth_user_delete", EtcdAuthChange::UserDelete(name())),
        ("auth_user_change_password", EtcdAuthChange::UserChangePassword(password)),
        ("auth_user_grant_role", EtcdAuthChange::UserGrantRole(pair())),
        ("auth_user_revoke_role", EtcdAuthChange::UserRevokeRole(pair())),
        ("auth_role_add", EtcdAuthChange::RoleAdd(name())),
        ("auth_role_get", EtcdAuthChange::RoleGet(name())),
        ("auth_role_list", EtcdAuthChange::RoleList(())),
        ("auth_role_delete", EtcdAuthChange::RoleDelete(name())),
        (
            "auth_role_grant_permission",
            EtcdAuthChange::RoleGrantPermission(AuthRoleGrant {
                role: role(),
                permission: Some(grant),
            }),
        ),
        (
            "auth_role_revoke_permission",
            EtcdAuthChange::RoleRevokePermission(AuthRoleRevoke { role: role(), key, range_end }),
        ),
    ]
}

/// Adds users of every kind, then enables authentication.
pub fn add_users(world: &mut World) {
    let change = |world: &mut World, change: EtcdAuthChange| {
        let done = Outcome::EtcdAuth(AuthResponse::Done);
        assert_eq!(world.one(EtcdAuth::from(change)), done);
    };
    for (name, no_password) in [("root", false), ("ann", true)] {
        let password_hash = Bytes::from_static(b"hash");
        let add = AuthUserAdd { name: name.into(), password_hash, no_password };
        change(world, EtcdAuthChange::UserAdd(add));
    }
    change(world, EtcdAuthChange::RoleAdd(AuthName { name: "r".into() }));
    for (user, role) in [("root", "root"), ("ann", "r")] {
        let pair = AuthUserRole { user: user.into(), role: role.into() };
        change(world, EtcdAuthChange::UserGrantRole(pair));
    }
    let permission = Some(AuthPermission { verb: 2, key: "a".into(), range_end: "\0".into() });
    let grant = AuthRoleGrant { role: "r".into(), permission };
    change(world, EtcdAuthChange::RoleGrantPermission(grant));
    let token_key = Bytes::from_static(&[7; AUTH_TOKEN_KEY_BYTES]);
    change(world, EtcdAuthChange::Enable(AuthEnable { token_key }));
}

/// An etcd transaction with every target and every step.
fn etcd_transaction() -> EtcdTxn {
    let bytes = Bytes::from_static;
    let compare = |target| EtcdCompare {
        key: bytes(b"k"),
        range_end: bytes(b"l"),
        comparison: Comparison::Less.into(),
        target: Some(target),
    };
    let range = EtcdRange {
        key: bytes(b"a"),
        range_end: bytes(b"b"),
        limit: 9,
        revision: 8,
        order: EtcdOrder::Descend.into(),
        sort: EtcdSort::Mod.into(),
        keys_only: true,
        count_only: true,
        min_mod_revision: 1,
        max_mod_revision: 2,
        min_create_revision: 3,
        max_create_revision: 4,
        part_bytes: 5,
    };
    let put = EtcdPut {
        key: bytes(b"k"),
        value: bytes(b"v"),
        lease: 7,
        return_previous: true,
        ignore_value: true,
        ignore_lease: true,
    };
    let delete = EtcdDelete { key: bytes(b"a"), range_end: bytes(b"\0"), return_previous: true };
    EtcdTxn {
        compares: vec![
            compare(EtcdTarget::Version(1)),
            compare(EtcdTarget::CreateRevision(2)),
            compare(EtcdTarget::ModRevision(3)),
            compare(EtcdTarget::Value(bytes(b"v"))),
            compare(EtcdTarget::Lease(-1)),
        ],
        success: vec![EtcdOperation::Range(range).into(), EtcdOperation::Put(put).into()],
        failure: vec![
            EtcdOperation::DeleteRange(delete).into(),
            EtcdOperation::Txn(EtcdTxn::default()).into(),
        ],
        bulk_keys_max: 0,
    }
}

/// A transaction with every compare and every step.
fn transaction(put: &Put, delete: &Delete, delete_range: &DeleteRange, add: &Increment) -> Txn {
    let bytes = Bytes::from_static;
    let compare = |target| Compare {
        key: bytes(b"k"),
        end: bytes(b"l"),
        comparison: Comparison::Less.into(),
        target: Some(target),
    };
    let plain = Put { condition: Some(Condition::IfAbsent(())), ..put.clone() };
    Txn {
        compares: vec![
            compare(CompareTarget::Revision(1)),
            compare(CompareTarget::CreateRevision(2)),
            compare(CompareTarget::Version(3)),
            compare(CompareTarget::Lease(4)),
            compare(CompareTarget::Value(bytes(b"v"))),
            compare(CompareTarget::Exists(true)),
        ],
        success: vec![
            TxnOperation::Get(Get { key: bytes(b"k") }).into(),
            TxnOperation::Range(RangeRead {
                covers_all: false,
                is_snapshot: false,
                start: bytes(b"a"),
                end: bytes(b"b"),
                limit: 9,
                keys_only: true,
            })
            .into(),
            TxnOperation::Put(plain).into(),
            TxnOperation::Delete(delete.clone()).into(),
        ],
        failure: vec![
            TxnOperation::DeleteRange(delete_range.clone()).into(),
            TxnOperation::Increment(add.clone()).into(),
            TxnOperation::Txn(Txn::default()).into(),
        ],
    }
}

#[test]
fn commands_keep_their_bytes() {
    let mut text = String::new();
    for (name, operation) in operations() {
        let mut command = Command::single(operation).in_session(ClientId(9), 1, 2);
        command.user = Some(User { name: "ann".into(), auth_revision: 6 });
        let envelope =
            Envelope { apply_version: 1, stamp_ms: 1_234, commands: vec![command], lag_ms: None };
        let bytes = envelope.encode_to_vec();
        assert_eq!(Envelope::decode(bytes.as_slice()), Ok(envelope), "{name}");
        writeln!(text, "{name} {}", hex(&bytes)).expect("a string");
    }
    compare("commands-v1.txt", &text);
}

/// Returns a state with a record of every kind, and every optional field in some record.
fn state() -> World {
    let mut world = World::bare();
    world.append(Kind::Membership("members".into()));
    let entry = world.log.clone();
    world.machine.apply(&entry, 0).expect("apply");
    let history = History::Duration(std::time::Duration::from_secs(64));
    world.one(configure(Span::ALL, 1, history));
    let client = ClientId(5);
    let mut open = Command::single(SessionOpen::new(client.to_bytes().to_vec().into()));
    open.user = Some(User { name: "ann".into(), auth_revision: 6 });
    world.command(open);
    world.one(LeaseGrant::new(1 << 40, 60_000));
    for (key, ttl_ms, lease) in [("a", 0, 0), ("b", 5_000, 0), ("c", 0, 1 << 40), ("d", 0, 0)] {
        let value = Bytes::from_static(b"value");
        let mut command =
            Command::single(Put { key: key.into(), value, ttl_ms, lease, ..Put::default() });
        command.user = Some(User { name: "ann".into(), auth_revision: 6 });
        let seq = u64::from(key.as_bytes()[0]);
        world.command(command.in_session(client, seq - 1, seq));
    }
    world.clock_ms += 2_500;
    world.one(Delete { key: "d".into(), ..Delete::default() });
    for (owner, ttl_ms, lease) in [("me", 9_000, 0), ("you", 0, 1 << 40)] {
        let (name, owner, value) = ("lock".into(), owner.into(), "text".into());
        world.one(LockAcquire { name, owner, ttl_ms, lease, wait: true, value });
    }
    world.one(Compact { revision: 3 });
    world
}

#[test]
fn records_keep_their_bytes() {
    let mut world = state();
    let mut lines = Family::ALL.map(|family| records(&world, family)).concat();
    // Only an etcd keyspace has these records.
    world.one(alarm());
    add_users(&mut world);
    let meta = records(&world, Family::Meta);
    lines.extend(meta.into_iter().filter(|line| line.starts_with("Meta etcd/")));
    compare("records-v1.txt", &lines.concat());
}

#[test]
fn the_records_of_backups_keep_their_bytes() {
    let mut world = World::new();
    add_users(&mut world);
    world.one(Suspend { order: 4 });
    world.one(Resume { order: 5 });
    world.one(Advance { floor: 1 << 50, order: 0, outdates_leases: false });
    world.one(Suspend { order: 6 });
    world.one(Import { cursor: "b".into(), ..Import::default() });
    world.one(Mark { holder: "daily".into(), cut: 3, keep_ms: 1_000, retain_cut: 0 });
    let mut lines = records(&world, Family::Meta);
    lines.retain(|line| line.starts_with("Meta backup"));
    let page = world.reader().backup_page(&BackupRequest::new(BackupPart::Auth, Span::ALL));
    for SavedAuthRecord { name, content } in page.expect("page").auth {
        lines.push(format!("Saved {} = {}\n", name.escape_ascii(), hex(&content)));
    }
    compare("backup-v1.txt", &lines.concat());
}

#[test]
fn commands_and_records_of_splits_keep_their_bytes() {
    let configure = || splittable(Span::ALL).with_apply_version(SPLITS_APPLY_VERSION);
    let mut parent = World::bare();
    parent.one(configure());
    let planned = Split { planned_on: 4, ..plan(&parent, 2) };
    let at_epoch = Command::single(Operation::Noop(())).planned_for(RangeEpoch(3));
    let mut lines = vec![
        format!("split {}\n", hex(&Envelope::pack_split(1_234, Some(-7), &planned))),
        format!("configure {}\n", hex(&Command::single(configure()).to_bytes())),
        format!("planned {}\n", hex(&at_epoch.to_bytes())),
    ];
    parent.one(SessionOpen::new(ClientId(5).to_bytes().to_vec().into()));
    let eighth = Span::split_ring(8)[5];
    let (key, lease) = (keys_in(eighth).next().expect("a key"), LeaseId::new(eighth.start, 1).0);
    parent.one(LeaseGrant::new(lease, 60_000));
    parent.one(Put { key: key.into(), lease, ..Put::default() });
    // This range is both a child and a parent.
    let mut child = split(&mut parent, 2);
    split(&mut child, 3);
    lines.extend([Family::Session, Family::Meta].map(|family| records(&child, family)).concat());
    lines.push(format!("hash {:016x}\n", child.reader().state_hash().expect("hash")));
    compare("splits-v3.txt", &lines.concat());
}

#[test]
fn arcs_of_the_live_data_keep_their_bytes() {
    let mut world = World::bare();
    world.one(splittable(Span::ALL).with_apply_version(SPLIT_LIMITS_APPLY_VERSION));
    let mut count = world.machine.start_live_count().expect("it is not counted");
    assert!(count.read_more(usize::MAX).expect("read"));
    world.machine.finish_live_count(&count);
    world.one(Put { key: "a".into(), ..Put::default() });
    compare("arcs-v4.txt", &records(&world, Family::Meta).concat());
}

#[test]
fn commands_and_records_of_transactions_keep_their_bytes() {
    let (mut world, mut lines) = (World::bare(), Vec::new());
    for line in [
        "configure behaviour=4; open c1; grant 7 9s; put a=1 ttl=5s; put b=x lease=7",
        "prepare 1 a.value=1 then range:a..c get:b delrange:a..b else incr:b=1",
        "c1:1:1 decide 2 1 yes/0 then put:x=1",
        "finish 3 else; resolve 2; forget 3; replay 2 1000 then then get:a",
    ] {
        let command = command(&mut world, line);
        lines.push(format!("command {}\n", hex(&command.to_bytes())));
        if let [Outcome::Voted(vote)] = world.command(command).as_slice() {
            lines.push(format!("vote {}\n", hex(&vote.encode_to_vec())));
        }
    }
    lines.extend([Family::Session, Family::Meta].map(|family| records(&world, family)).concat());
    lines.push(format!("hash {:016x}\n", world.reader().state_hash().expect("hash")));
    compare("transactions-v4.txt", &lines.concat());
}

fn records(world: &World, family: Family) -> Vec<String> {
    let (engine, all) = (world.machine.engine(), (Bound::Unbounded, Bound::Unbounded));
    let scan = engine.scan(family, all, engine.read_point(), false).expect("scan");
    let line = |found: holdfast_lsm::Result<(Bytes, holdfast_lsm::Record)>| {
        let (key, record) = found.expect("record");
        format!("{family:?} {} = {}\n", key.escape_ascii(), hex(&record.value))
    };
    scan.map(line).collect()
}

fn alarm() -> EtcdAlarm {
    EtcdAlarm { action: 1, member: 9, kind: 2 }
}

#[test]
fn the_state_hash_covers_what_the_log_says_and_stays_what_it_is() {
    let mut world = state();
    let hash = world.reader().state_hash().expect("hash");
    world.one(alarm());
    let with_alarm = world.reader().state_hash().expect("hash");
    add_users(&mut world);
    let with_users = world.reader().state_hash().expect("hash");
    let hashes = [hash, with_alarm, with_users].map(|hash| format!("{hash:016x}\n"));
    compare("state-hash-v1.txt", &hashes.concat());
}

#[test]
fn options_of_opening_a_session_keep_their_field_numbers() {
    let open = SessionOpen { client: "c".into(), parent: 7, takes_over: true };
    assert_eq!(prost::Message::encode_to_vec(&open), b"\x0a\x01c\x10\x07\x18\x01");
}

#[test]
fn guards_and_kept_expiries_keep_their_bytes() {
    let line = "txn l.lock=2/a then put:k=1:keep:metadata; txn s.slot=3/7 then del:k";
    let command = command(&mut World::bare(), line);
    compare("guards-v4.txt", &format!("command {}\n", hex(&command.to_bytes())));
}

#[test]
fn commands_and_records_of_intervals_and_remote_leases_keep_their_bytes() {
    let (mut world, mut lines) = (World::bare(), Vec::new());
    for line in [
        "configure span=0..8000 behaviour=5; open c1; grant 7 9s; grant 8 9s",
        "put b=1 ttl=5s initial; incr {b}n=1 ttl=5s initial",
        "decide 1 1 yes then attach:7:a reattach:8:a detach:8:{a} ended:9 unbind:9:{b}n",
        "revoke 7; endsweep 9; repair 5; repair 4 complete",
        "c1:1:1 refute 2 1 2 b.value=2 then put:b=3",
        "prepare 3 b..c.keys=b@2 then put:{b}k=1:lease=10000000000000000000:remote",
        "prepare 4 then range:{b}l..:0:all:snapshot",
    ] {
        let command = command(&mut world, line);
        lines.push(format!("command {}\n", hex(&command.to_bytes())));
        for outcome in world.command(command) {
            assert!(!matches!(outcome, Outcome::Refused(_)), "{line}: {outcome:?}");
            if let Outcome::Voted(vote) = outcome {
                lines.push(format!("vote {}\n", hex(&vote.encode_to_vec())));
            }
        }
    }
    let families = [Family::Lease, Family::Session, Family::Meta];
    lines.extend(families.map(|family| records(&world, family)).concat());
    lines.push(format!("hash {:016x}\n", world.reader().state_hash().expect("hash")));
    compare("transactions-v5.txt", &lines.concat());
}

#[test]
fn hints_and_wounds_keep_their_field_numbers() {
    let hinted = Prepare { may_be_refuted: true, ..Prepare::default() }.encode_to_vec();
    assert_eq!(hinted, [&Prepare::default().encode_to_vec()[..], b"\x20\x01"].concat());
    assert_eq!(Resolve { is_wound: true, ..Resolve::default() }.encode_to_vec(), b"\x18\x01");
}
