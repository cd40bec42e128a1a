//! Every rule of `validate` refuses exactly the commands that violate it.

use bytes::Bytes;
use holdfast_kv::command::*;
use holdfast_kv::{Invalid, Limits, Operation, validate};
use holdfast_model::ClientId;

fn check(operation: impl Into<Operation>) -> Result<(), Invalid> {
    validate(&Command::single(operation), &Limits::default())
}

#[track_caller]
fn refused(operation: impl Into<Operation>, what: &str) {
    let invalid = check(operation).expect_err("accepted");
    assert!(invalid.to_string().contains(what), "{invalid}");
}

#[track_caller]
fn accepted(operation: impl Into<Operation>) {
    assert_eq!(check(operation), Ok(()));
}

fn put(key: usize, value: usize) -> Put {
    Put { key: vec![b'k'; key].into(), value: vec![0; value].into(), ..Put::default() }
}

#[test]
fn keys_values_and_ttls_have_bounds() {
    accepted(put(1, 0));
    accepted(put(4_096, 10 << 20));
    refused(put(0, 1), "key must not be empty");
    refused(put(4_097, 1), "key size in bytes");
    refused(put(1, (10 << 20) + 1), "value size in bytes");
    for (ttl_ms, fine) in [(0, true), (1_000, true), (999, false), (1, false)] {
        assert_eq!(check(Put { ttl_ms, ..put(1, 1) }).is_ok(), fine, "TTL {ttl_ms}");
    }
    let ten_years_ms = 10 * 365 * 24 * 3_600 * 1_000;
    accepted(Put { ttl_ms: ten_years_ms, ..put(1, 1) });
    refused(Put { ttl_ms: ten_years_ms + 1, ..put(1, 1) }, "TTL");
    refused(Put { ttl_ms: 1_000, lease: 1, ..put(1, 1) }, "both a TTL and a lease");
    let condition = Some(Condition::IfValue(vec![0; (10 << 20) + 1].into()));
    refused(Delete { key: "k".into(), condition, ..Delete::default() }, "value size in bytes");
    refused(Increment::default(), "key must not be empty");
}

#[test]
fn keys_longer_than_a_lowered_limit_can_be_read_removed_and_passed() {
    let limits = Limits { key_bytes_max: 256, ..Limits::default() };
    let check = |operation: Operation| validate(&Command::single(operation), &limits);
    let key = Bytes::from(vec![b'k'; 4_096]);
    assert!(check(put(4_096, 1).into()).is_err(), "none is added");
    assert_eq!(check(Delete { key: key.clone(), ..Delete::default() }.into()), Ok(()));
    let read = in_txn(vec![TxnOperation::Get(Get { key: key.clone() })]);
    assert_eq!(check(read.into()), Ok(()));
    let after = Bytes::from([&key[..], &[0]].concat());
    for (key, range_end) in [(key, Bytes::new()), (after, Bytes::from_static(&[0]))] {
        let range = EtcdRange { key, range_end, ..EtcdRange::default() };
        let success = vec![EtcdOperation::Range(range).into()];
        assert_eq!(check(EtcdTxn { success, ..EtcdTxn::default() }.into()), Ok(()));
    }
}

#[test]
fn intervals_must_not_be_backwards() {
    let delete = |start: &'static str, end: &'static str| DeleteRange {
        start: start.into(),
        end: end.into(),
        return_previous: false,
    };
    accepted(delete("", ""));
    accepted(delete("b", ""));
    accepted(delete("a", "b"));
    refused(delete("b", "a"), "end key");
    refused(delete("b", "b"), "end key");
}

#[test]
fn batches_and_requests_have_bounds() {
    let limits = Limits::default();
    let batch = |count| Command::batch((0..count).map(|_| Operation::Put(put(1, 1))));
    assert_eq!(validate(&batch(1_000), &limits), Ok(()));
    let most = Invalid::TooLarge {
        what: "number of operations in the request",
        limit: 1_000,
        given: 1_001,
    };
    assert_eq!(validate(&batch(1_001), &limits), Err(most));
    let least =
        Invalid::TooSmall { what: "number of operations in the request", limit: 1, given: 0 };
    assert_eq!(validate(&batch(0), &limits), Err(least));
    let heavy = Command::batch((0..2).map(|_| Operation::Put(put(1, 9 << 20))));
    let error = validate(&heavy, &limits).expect_err("accepted");
    assert!(error.to_string().starts_with("request size in bytes: "), "{error}");
    let empty = Command { items: vec![Item::default()], ..Command::default() };
    assert_eq!(validate(&empty, &limits), Err(Invalid::Rule("an operation is missing")));
}

#[test]
fn numbers_of_a_session_must_grow_from_the_watermark() {
    let limits = Limits::default();
    let command = || Command::batch([Operation::Put(put(1, 1)), Operation::Put(put(1, 1))]);
    let check =
        |command: &Command| validate(command, &limits).map_err(|invalid| invalid.to_string());
    assert_eq!(check(&command().in_session(ClientId(1), 4, 4)), Ok(()));
    assert!(check(&command().in_session(ClientId(1), 5, 4)).is_err());
    let mut twice = command().in_session(ClientId(1), 1, 4);
    twice.items[1].seq = 4;
    assert!(check(&twice).unwrap_err().contains("in the batch must be at least 5, got 4"));
    let mut last = command().in_session(ClientId(1), 1, u64::MAX - 2);
    assert_eq!(check(&last), Ok(()));
    last.items[0].seq = u64::MAX;
    let most = format!("sequence number: {} exceeds the limit of {}", u64::MAX, u64::MAX - 1);
    assert_eq!(check(&last), Err(most));
    let mut short = command().in_session(ClientId(1), 1, 4);
    short.session = Some(SessionTag { client: "short".into(), watermark: 1 });
    assert!(check(&short).unwrap_err().contains("id size in bytes must be at least 16, got 5"));
    let open = Command::single(SessionOpen::new(vec![1; 16].into()));
    assert!(
        check(&open.in_session(ClientId(1), 1, 1)).unwrap_err().contains("a session operation")
    );
    refused(SessionOpen::new(vec![1; 15].into()), "client id");
    refused(SessionClose { client: vec![1; 17].into() }, "client id");
}

#[test]
fn leases_and_locks_have_bounds() {
    accepted(LeaseGrant::new(1, 1_000));
    refused(LeaseGrant::new(0, 1_000), "lease id");
    refused(LeaseGrant::new(1, 0), "TTL");
    refused(LeaseRevoke { id: 0 }, "lease id");
    refused(Renew { leases: vec![1; 10_001] }, "leases to renew");
    let lock = LockAcquire {
        name: "l".into(),
        owner: "o".into(),
        ttl_ms: 1_000,
        ..LockAcquire::default()
    };
    accepted(lock.clone());
    accepted(LockAcquire { ttl_ms: 0, lease: 1, ..lock.clone() });
    refused(LockAcquire { ttl_ms: 0, ..lock.clone() }, "either a TTL or a lease");
    refused(LockAcquire { lease: 1, ..lock.clone() }, "both a TTL and a lease");
    refused(LockAcquire { ttl_ms: 1, ..lock.clone() }, "TTL");
    refused(LockAcquire { name: Bytes::new(), ..lock.clone() }, "lock name");
    refused(LockAcquire { name: vec![0; 256].into(), ..lock.clone() }, "lock name");
    refused(LockAcquire { owner: Bytes::new(), ..lock.clone() }, "lock owner");
    refused(LockAcquire { owner: vec![0; 65].into(), ..lock.clone() }, "lock owner");
    refused(LockAcquire { value: vec![0; 1_025].into(), ..lock }, "lock value");
    let release = LockRelease { name: "l".into(), token: 3, ..LockRelease::default() };
    accepted(release.clone());
    refused(LockRelease { token: 0, ..release }, "lock owner");
}

fn steps(operations: Vec<TxnOperation>) -> Vec<TxnStep> {
    operations.into_iter().map(TxnStep::from).collect()
}

fn in_txn(operations: Vec<TxnOperation>) -> Txn {
    Txn { success: steps(operations), ..Txn::default() }
}

fn store(key: &'static str) -> TxnOperation {
    TxnOperation::Put(Put { key: key.into(), ..Put::default() })
}

fn remove(start: &'static str, end: &'static str) -> TxnOperation {
    let (start, end) = (start.into(), end.into());
    TxnOperation::DeleteRange(DeleteRange { start, end, return_previous: false })
}

#[test]
fn a_transaction_writes_a_key_at_most_once() {
    let twice = "the same key more than once";
    accepted(in_txn(vec![store("a"), store("b"), remove("c", "d")]));
    refused(in_txn(vec![store("a"), store("a")]), twice);
    refused(in_txn(vec![store("a"), remove("a", "b")]), twice);
    refused(in_txn(vec![store("x"), remove("", "")]), twice);
    accepted(in_txn(vec![remove("a", "b"), store("b")]));
    accepted(in_txn(vec![remove("a", "c"), remove("b", "d")]));
    let add =
        TxnOperation::Increment(Increment { key: "a".into(), delta: 1, ..Increment::default() });
    refused(in_txn(vec![add.clone(), store("a")]), twice);
    let either = Txn {
        success: steps(vec![store("a")]),
        failure: steps(vec![store("a")]),
        ..Txn::default()
    };
    accepted(either.clone());
    accepted(in_txn(vec![TxnOperation::Txn(either.clone()), store("b")]));
    refused(in_txn(vec![TxnOperation::Txn(either), store("a")]), twice);
}

fn parsed(text: &str) -> Operation {
    crate::script::commands::operation(&format!("txn {text}"))
}

#[test]
fn only_a_blind_put_may_follow_the_deletion_of_its_interval() {
    for steps in ["put:b=1 put:c=1", "get:c put:b=1:ttl=1s", "put:b=1:lease=7 get:b"] {
        accepted(parsed(&format!("then delrange:a..x {steps}")));
    }
    for steps in [
        "get:b put:b=1",
        "range:a..c put:b=1",
        "incr:b=1",
        "put:b=1:keep",
        "put:b=1:ttl=1s:initial",
        "put:b=1 put:b=2",
        "put:b=1 delrange:b..c",
        "del:b put:b=1",
        "txn:?put:b=1|",
        "txn:?get:b| put:b=1",
    ] {
        refused(parsed(&format!("then delrange:a..x {steps}")), "the same key more than once");
    }
}

#[test]
fn digests_of_a_transaction_count_at_most_100_000_keys() {
    let counting = |counts: &[u64]| {
        let digest = |&count: &u64| holdfast_model::KeysDigest { count, sum: 0 };
        let compare = |count| Compare::of_interval("".into(), "".into(), digest(count));
        Txn { compares: counts.iter().map(compare).collect(), ..Txn::default() }
    };
    accepted(counting(&[60_000, 40_000]));
    for counts in [&[100_001][..], &[60_000, 40_001], &[u64::MAX, 2]] {
        refused(counting(counts), "number of keys in compared intervals");
    }
    for operator in ['!', '<', '>'] {
        refused(parsed(&format!("a..b.keys{operator}")), "can only be compared with equal");
    }
}

#[test]
fn transactions_have_bounds_and_no_conditions() {
    let get = || TxnOperation::Get(Get { key: "a".into() });
    accepted(in_txn((0..128).map(|_| get()).collect()));
    refused(in_txn((0..129).map(|_| get()).collect()), "operations in the transaction");
    let mut nested = in_txn(vec![get()]);
    for _ in 1..4 {
        nested = in_txn(vec![TxnOperation::Txn(nested)]);
    }
    accepted(nested.clone());
    refused(in_txn(vec![TxnOperation::Txn(nested)]), "nesting depth");
    let conditional =
        Put { key: "a".into(), condition: Some(Condition::IfAbsent(())), ..Put::default() };
    refused(in_txn(vec![TxnOperation::Put(conditional)]), "cannot have a condition");
    refused(Txn { success: vec![TxnStep::default()], ..Txn::default() }, "missing");
    let compare = |comparison: i32, target| Txn {
        compares: vec![Compare { key: "a".into(), comparison, target, ..Compare::default() }],
        ..Txn::default()
    };
    accepted(compare(0, Some(CompareTarget::Exists(true))));
    refused(compare(2, Some(CompareTarget::Exists(true))), "existence");
    refused(compare(9, Some(CompareTarget::Version(1))), "operator");
    refused(compare(0, None), "target");
}
