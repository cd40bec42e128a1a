"""Transactions that depend on a prefix, or replace it."""

import pytest
from fake import refuse

import holdfast
from holdfast import ComparePrefix, DeletePrefix, Entry, Put
from holdfast.v1 import kv_pb2 as kv

CHANGES = {
    "create": lambda db, prefix: db.put(f"{prefix}new", ""),
    "rewrite": lambda db, prefix: db.put(f"{prefix}0000", "old"),
    "delete": lambda db, prefix: db.delete(f"{prefix}0000"),
}


def fill(db, prefix, count):
    keys = [f"{prefix}{number:04}".encode() for number in range(count)]
    for start in range(0, count, 1000):
        assert not any(r.error for r in db.batch_write(Put(k, "old") for k in keys[start:][:1000]))
    return dict.fromkeys(keys, b"old")


def stored(db, prefix):
    return {entry.key: entry.value for entry in db.scan(prefix)}


def page(*keys, revision=1, more=False):
    entries = [{"key": key, "value": b"v", "revision": revision} for key in keys]
    return lambda *_: kv.TxnResponse(succeeded=True, results=[{"entries": entries, "more": more}])


@pytest.mark.parametrize("change", CHANGES)
def test_compare_of_a_prefix_fails_after_any_change(wide, name, change):
    assert wide.txn([ComparePrefix(name)]).succeeded
    fill(wide, name, 10)
    assert not wide.txn([ComparePrefix(name)]).succeeded
    unchanged = ComparePrefix(name, wide.scan(name))
    assert wide.txn([unchanged], [Put(f"other/{name}", "")]).succeeded
    CHANGES[change](wide, name)
    assert not wide.txn([unchanged], [DeletePrefix(name)]).succeeded


def test_session_serves_a_transaction_that_starts_with_a_prefix(cluster, keyspace, name):
    for number in range(8):
        for step in (Put(f"{name}/{number}", ""), DeletePrefix(f"{name}/{number}")):
            with holdfast.connect(cluster.addresses, keyspace=keyspace) as db:
                assert db.txn([ComparePrefix(f"{number}/{name}")], [step]).succeeded


@pytest.mark.parametrize("prefix", [b"", b"\xff\xff"])
def test_prefix_may_have_no_upper_bound(wide, prefix):
    wide.put(b"\xff\xff\xff", "")
    assert not wide.txn([ComparePrefix(prefix)]).succeeded
    wide.transact(lambda tx: tx.delete(list(tx.scan(prefix))[-1]))
    assert wide.get(b"\xff\xff\xff") is None


@pytest.mark.parametrize("change", CHANGES)
def test_function_runs_again_after_any_change_of_its_scan(either_wide, wide, name, change):
    def function(tx):
        seen.append(tx.scan(name))
        if len(seen) == 1:
            CHANGES[change](wide, name)
        tx.put(f"count/{name}", str(len(seen[-1])))

    seen, before = [], fill(wide, name, 10)
    either_wide.transact(function)
    assert seen == [before, stored(wide, name)]


@pytest.mark.parametrize("count", [0, 1000, 1001, 2001])
def test_scan_has_all_pages_in_order(wide, name, count):
    def function(tx):
        tx.get(f"{name}0000")
        tx.scan(f"{name}00")
        values = tx.scan(name)
        tx.put(f"count/{name}", "")
        return values

    expected = fill(wide, name, count)
    assert list(wide.transact(function).items()) == list(expected.items())
    wide.delete_prefix(name)


def test_scan_may_exceed_the_size_of_a_transaction(db, name):
    prefix = f"{{{name}}}"
    for number in range(20):
        db.put(f"{prefix}{number}", bytes(1 << 20))
    assert db.transact(lambda tx: len(tx.scan(prefix))) == 20
    db.delete_prefix(prefix)


def test_function_replaces_a_prefix_and_reads_its_writes(either_wide, wide, name):
    def function(tx):
        tx.put(f"{name}/dropped", "")
        tx.delete_prefix(f"{name}/0")
        tx.delete_prefix(f"{name}/")
        tx.delete_prefix(f"{name}/00")
        assert tx.get(f"{name}/0000") is None
        tx.put(f"{name}/0002", "new")
        tx.put(f"{name}/0003", "new")
        tx.delete(f"{name}/0003")
        assert tx.increment(f"{name}/0001", 5) == 5
        with pytest.raises(holdfast.FailedPrecondition):
            tx.put(f"{name}/0004", "", keep_expiry=True)
        return tx.scan(name)

    fill(wide, f"{name}/", 10)
    wide.put(f"{name}z", "kept")
    values = [(f"{name}/0001", "5"), (f"{name}/0002", "new"), (f"{name}z", "kept")]
    expected = [(key.encode(), value.encode()) for key, value in values]
    assert list(either_wide.transact(function).items()) == expected
    assert list(stored(wide, name).items()) == expected


def test_plain_transaction_replaces_a_prefix(wide, name):
    fill(wide, name, 10)
    wide.txn(success=[DeletePrefix(name), Put(f"{name}0001", "new")])
    assert stored(wide, name) == {f"{name}0001".encode(): b"new"}


def test_scan_replaces_the_reads_that_it_covers(fake, client):
    def function(tx):
        tx.get("p/a/1")
        tx.scan("p/a/")
        tx.scan("p/")
        assert tx.get_many(["p/b", "p/c"]) == [b"v", None]
        assert tx.scan("p/a") == {b"p/a/1": b"v"}
        tx.put("q", "")

    fake.faults["Kv/Txn"] += [page(b"p/a/1"), page(b"p/a/1"), page(b"p/a/1", b"p/b")]
    client.transact(function)
    compared = [[one.key for one in request.compares] for request in fake.requests["Kv/Txn"]]
    assert compared == [[], [b"p/a/1"], [b"p/a/"], [b"p/"]]


@pytest.mark.parametrize("fault", ["earlier read differs", "not confirmed"])
def test_function_never_sees_pages_of_different_moments(fake, client, fault):
    def function(tx):
        tx.get("p/2")
        seen.append(tx.scan("p/"))

    seen, revision = [], 2 if fault == "earlier read differs" else 1
    fake.streams.append([kv.ScanResponse(entries=[{"key": b"p/2", "revision": revision}])])
    fake.faults["Kv/Txn"] += [page(b"p/2"), page(b"p/1", more=True)]
    fake.faults["Kv/Txn"] += [lambda *_: kv.TxnResponse()] * (fault == "not confirmed")
    fake.faults["Kv/Txn"] += [page(), page()]
    client.transact(function)
    assert seen == [{}]
    assert [(scan.start, scan.end) for scan in fake.requests["Kv/Scan"]] == [(b"p/1\0", b"p0")]


@pytest.mark.parametrize("flavor", ["sync"])
def test_scans_of_a_run_are_limited_to_100_000_keys(fake, client):
    def function(tx):
        assert len(tx.scan("p")) == 100_000
        with pytest.raises(holdfast.TooLarge, match="100000 keys"):
            tx.scan("q")

    fake.streams.append([kv.ScanResponse(entries=[{"key": b"p%06d" % n} for n in range(99_999)])])
    fake.faults["Kv/Txn"] += [page(b"p", more=True), lambda run, _: run(), page(b"q")]
    client.transact(function, timeout=60)


def test_compare_rejects_foreign_and_too_many_entries(fake, client):
    entry = Entry(b"k", b"", 1, 1, 1, None, None)
    with pytest.raises(holdfast.Invalid, match="does not have the prefix"):
        ComparePrefix("p", [entry])
    half = ComparePrefix("k", [entry] * 50_000)
    client.txn([half, half])
    with pytest.raises(holdfast.TooLarge):
        client.txn([half, half, ComparePrefix("k", [entry])])


def test_refusal_of_an_older_server_has_a_remedy(fake, client):
    fake.faults["Kv/Txn"] += [page(), refuse("MALFORMED")]
    with pytest.raises(holdfast.Invalid, match="upgrade it"):
        client.transact(lambda tx: (tx.scan("p"), tx.put("k", "")))
