"""Transactions, snapshots and watches across ranges, and what an older server makes of them."""

import contextlib
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import until
from fake import Fake, refuse

import holdfast
from holdfast import (
    Client,
    Compare,
    Delete,
    DeletePrefix,
    DeleteRange,
    Entry,
    Get,
    GetPrefix,
    GetRange,
    Increment,
    Put,
    Transaction,
)
from holdfast.v1 import kv_pb2 as kv


def fill(db: Client, prefix: str) -> list[bytes]:
    keys = [f"{prefix}{number}".encode() for number in range(10)]
    assert len(db.txn(success=[Put(key, "100") for key in keys]).points) > 1
    return keys


def numbers(entries: Iterable[Entry | None]) -> list[int]:
    return [int(entry.value) for entry in entries if entry]


def test_each_result_has_the_revision_of_its_key(wide: Client) -> None:
    keys = fill(wide, "r/")
    wide.increment(keys[0])
    done = wide.txn([Compare("absent", exists=False)], map(Increment, keys))
    entries = wide.batch_get(keys, level="follower", after=done.points)
    revisions = [result.revision for result in done.results]
    assert revisions == [entry.revision for entry in entries if entry]
    assert done.revision == min(revisions) < max(revisions)
    assert wide.get_together([*keys, "absent", keys[0]]) == [*entries, None, entries[0]]
    assert wide.get_together([]) == []


def test_intervals_cover_all_ranges(wide: Client) -> None:
    keys = fill(wide, "i/")
    done = wide.txn(success=[DeleteRange("i/0", "i/3"), GetPrefix("i/"), GetRange("i/5", "j", 2)])
    deleted, rest, some = done.results
    assert deleted.count == 3
    assert ([entry.key for entry in rest.entries], rest.more) == (keys[3:], False)
    assert ([entry.key for entry in some.entries], some.more) == (keys[5:7], True)
    assert wide.delete_prefix("i/", atomic=True) == 7
    wide.put(b"\xff\xff", "last")
    assert wide.txn(success=[GetPrefix("")]).results[0].entries[-1].value == b"last"
    assert wide.delete_prefix(b"\xff", atomic=True) == 1
    with pytest.raises(holdfast.Invalid):
        wide.delete_prefix("", atomic=True)


def test_watch_after_a_scan_has_exactly_the_later_changes(wide: Client) -> None:
    keys = fill(wide, "w/")
    entries, watch = wide.scan_and_watch("w/")
    with watch:
        wide.batch_write(map(Increment, keys))
        events = [watch.poll(30) for _ in keys]
    assert numbers(entries) == [100] * 10
    assert {e.entry.key: e.entry.value for e in events if e} == dict.fromkeys(keys, b"101")


def test_concurrent_transfers_keep_the_total_in_every_view(wide: Client) -> None:
    keys = fill(wide, "t/")

    def pay(receiver: bytes) -> None:
        def transfer(tx: Transaction) -> None:
            for key, delta in ((keys[0], -1), (receiver, 1)):
                tx.put(key, str(int(tx.get(key) or 0) + delta))

        wide.transact(transfer, timeout=60)
        assert sum(numbers(wide.get_together(keys))) == 1000

    with ThreadPoolExecutor(3) as pool, wide.follow("t/") as states:
        seen = [numbers(next(states))]
        payments = pool.map(pay, keys[1:] * 2)
        while seen[-1][0] > 82 and (state := states.poll(60)):
            seen.append(numbers(state))
        list(payments)
        assert states.poll(0.05) is None
        threading.Timer(0.05, states.close).start()
        assert list(states) == []
    assert {sum(state) for state in seen} == {1000}
    assert seen == sorted(seen, reverse=True)
    assert seen[-1] == numbers(wide.scan("t/", snapshot=True)) == [82] + [102] * 9


def test_function_never_sees_a_mixed_state_even_if_it_ignores_errors(wide: Client) -> None:
    seen = []

    def function(tx: Transaction) -> bytes | None:
        if (first := tx.get("m/0")) is None:
            fill(wide, "m/")
        with contextlib.suppress(Exception):
            seen.append({first, *tx.get_many(f"m/{number}" for number in range(10))})
        return first

    assert wide.transact(function) == b"100"
    assert seen == [{b"100"}]


def test_function_reads_its_writes_and_commits_one_per_key(wide: Client) -> None:
    keys = ["o/a", "o/b", "o/c"]
    wide.batch_write(Put(key, "5", ttl=600) for key in keys)

    def function(tx: Transaction) -> Transaction:
        assert tx.increment("o/a") == 6
        tx.put("o/b", "-007", ttl=600)
        tx.delete("o/c")
        assert tx.get_many(keys) == [b"6", b"-007", None]
        assert [tx.increment(key, 2) for key in keys] == [8, -5, 2]
        return tx

    finished = wide.transact(function)
    stored = [(int(e.value), e.version, bool(e.expires_at)) for e in wide.scan("o/")]
    assert stored == [(8, 2, True), (-5, 2, True), (2, 2, False)]
    with pytest.raises(holdfast.Closed):
        finished.delete("o/a")


def test_lease_takes_keys_of_any_range(wide: Client) -> None:
    with wide.lease("l/0", ttl=60) as lease:
        for number in range(10):
            wide.put(f"l/{number}", "", lease=lease)
        wide.txn(success=[Put(f"l/txn/{number}", "", lease=lease) for number in range(10)])
        assert [entry.lease_id for entry in wide.scan("l/")] == [lease.id] * 20
    until(lambda: not list(wide.scan("l/")))


@pytest.mark.parametrize("value", ["", "+1", " 1", "1_0", "9" * 5000, str(2**63 - 1)], ids=len)
def test_function_that_fails_writes_nothing(fake: Fake, client: Client, value: str) -> None:
    def function(tx: Transaction) -> None:
        tx.put("k", value)
        tx.increment("k")

    with pytest.raises(holdfast.NotANumber):
        client.transact(function)
    with pytest.raises(holdfast.TooLarge):
        client.transact(lambda tx: list(map(tx.delete, map(str, range(129)))))
    assert not fake.requests


def test_function_runs_again_after_a_conflict_but_not_in_doubt(fake: Fake, client: Client) -> None:
    fake.faults["Kv/Txn"] += [lambda *_: kv.TxnResponse(), refuse("OUTCOME_UNKNOWN", bound=1)]
    with pytest.raises(holdfast.OutcomeUnknown):
        client.transact(lambda tx: tx.delete("k"), timeout=60)
    assert len(fake.requests["Kv/Txn"]) == 2


def test_conflicts_stop_at_the_timeout(fake: Fake, client: Client) -> None:
    fake.faults["Kv/Txn"] += [lambda *_: kv.TxnResponse()] * 1000
    with pytest.raises(holdfast.Contention):
        client.transact(lambda tx: tx.get("k"), timeout=0.3)
    assert len(fake.requests["Kv/Txn"]) < 30


def test_session_is_opened_at_the_first_key(fake: Fake, client: Client) -> None:
    client.with_keyspace("1").txn([Compare("a", exists=True)], [Delete("x")])
    client.with_keyspace("2").txn([], [DeletePrefix("x")], [Get("b"), Delete("y")])
    client.with_keyspace("3").txn([], [GetPrefix("c"), DeleteRange("x", "")])
    client.with_keyspace("4").txn([], [GetPrefix("x"), Get("y")])
    assert [request.key for request in fake.requests["Session/Open"]] == [b"a", b"b", b"c"]


def test_older_server_has_one_revision_and_no_snapshots(fake: Fake, client: Client) -> None:
    header = {"range_id": 3, "revision": 7}
    response = kv.TxnResponse(header=header, succeeded=True, revision=7, results=[{"count": 1}])
    fake.faults["Kv/Txn"].append(lambda *_: response)
    done = client.txn(success=[Delete("k")])
    assert done == holdfast.TxnResult(True, 7, (holdfast.Result(7, None, True),))
    assert done.points == (holdfast.ReadPoint(3, 7, 0),)
    fake.streams += [[kv.ScanResponse(entries=[{"key": b"k"}])]] * 2
    with pytest.raises(holdfast.Unimplemented):
        next(client.scan(snapshot=True))
    with pytest.raises(holdfast.Unimplemented):
        client.scan_and_watch("k")


def test_watches_start_at_the_token_and_follow_survives_compaction(
    fake: Fake, client: Client
) -> None:
    first = kv.ScanResponse(snapshot=True, watch_token=b"token", resume_token=b"page")
    scan = [first, kv.ScanResponse(entries=[{"key": b"k", "value": b"1"}])]
    compacted = kv.WatchResponse(canceled=True, cancel_error={"code": "ERROR_CODE_COMPACTED"})
    fake.streams += [scan, [compacted], scan, scan, [kv.WatchResponse(created=True)]]
    begun = time.monotonic()
    with client.follow("k") as states:
        assert numbers(next(states)) == numbers(next(states)) == [1]
    assert time.monotonic() - begun >= 0.1
    client.scan_and_watch("k")[1].close()
    assert [r.create.resume_token for r in fake.requests["Kv/Watch"]] == [b"token"] * 2


@pytest.mark.parametrize("flavor", ["sync"])
@pytest.mark.filterwarnings("error")
def test_revision_for_an_untagged_prefix_is_logged_once(
    fake: Fake, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for prefix, warnings in (("a/{tag}", 0), ("a/{}", 1), ("a/", 1)):
        fake.streams.append([kv.WatchResponse(created=True)])
        client.watch(prefix=prefix, from_revision=1).close()
        assert caplog.text.count("deprecated") == warnings


@pytest.mark.parametrize("flavor", ["sync"])
def test_transact_rejects_an_async_function(client: Client) -> None:
    async def write(tx: Transaction) -> None:
        tx.put("a", "1")

    with pytest.raises(holdfast.Invalid, match="must not be async"):
        client.transact(write).close()
