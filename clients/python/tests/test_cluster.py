"""The SDK against a real cluster of three nodes."""

import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from readme import run_examples

import holdfast
from holdfast import Compare, Delete, Get, Increment, Put
from holdfast.v1.session_pb2 import LeaseRevokeRequest
from holdfast.v1.session_pb2_grpc import LeaseStub


def current_node(cluster, db):
    return cluster.addresses.index(db._scope.context().transport.current.address) + 1


def test_readme_examples_run(cluster):
    run_examples(cluster.addresses)


def test_keys(db):
    first = db.put("k", "")
    assert db.put("k", b"\xff", if_value="", ttl=60, return_previous=True).previous.value == b""
    assert db.get("k", revision=first.revision).value == b""
    assert db.get("k", level="lease").expires_at
    assert db.get("absent", level="follower", max_staleness=30) is None
    with pytest.raises(holdfast.NotANumber):
        db.increment("k")
    with pytest.raises(holdfast.ConditionFailed) as caught:
        db.delete("k", if_revision=first.revision)
    assert caught.value.current.version == 2
    assert db.delete("k").revision > caught.value.current.revision
    with pytest.raises(holdfast.ConditionFailed) as caught:
        db.put("k", "v", if_revision=first.revision)
    assert caught.value.current is None
    with pytest.raises(holdfast.UnknownKeyspace):
        db.with_keyspace("absent").put("k", "v")


def test_transaction_runs_one_branch(db):
    def run():
        return db.txn([Compare("{t}a", exists=False)], [Put("{t}a", "1")], [Get("{t}a")])

    assert run().succeeded
    assert run().results[0].entry.value == b"1"
    assert db.txn([Compare("{t}a", ">", version=0)]).succeeded
    assert db.txn(success=[Delete("{t}a")]).results[0].deleted


def test_batches_have_a_result_for_each_item(db):
    db.put("b/text", "x")
    writes = [Increment("b/text"), Put("b/text", "y", if_absent=True), Delete("b/text")]
    results = db.batch_write([*writes, Increment("b/n", 4)])
    assert isinstance(results[0].error, holdfast.NotANumber)
    assert results[1].error.current.value == b"x"
    assert (results[2].deleted, results[3].value) == (True, 4)


def test_concurrent_batches_share_the_window_and_scans_return_them(db):
    keys = [f"s/{number:04}".encode() for number in range(3000)]
    with ThreadPoolExecutor() as pool:
        batches = pool.map(lambda part: db.batch_write(map(Increment, keys[part::3])), range(3))
        assert {result.value for results in batches for result in results} == {1}
    assert [entry.key for entry in db.scan("s/")] == keys
    assert [entry.key for entry in db.scan("s/", reverse=True, limit=1500)] == keys[:1499:-1]
    assert [entry.key for entry in db.scan(start=keys[5], end=keys[7])] == keys[5:7]
    assert [entry.key for entry in db.batch_get(keys)] == keys
    assert db.delete_prefix("s/") == 3000


def test_values_of_10_mib_work_in_both_directions(db):
    value = os.urandom(10 << 20)
    with db.watch(prefix="{big}", previous=True) as watch:
        db.put("{big}1", value)
        assert db.batch_write([Put("{big}2", value)])[0].error is None
        entries = [db.get("{big}1"), *db.batch_get(["{big}1", "{big}2"]), *db.scan("{big}")]
        entries += [next(watch).entry, next(watch).entry]
        assert db.delete_prefix("{big}") == 2
        entries.append(next(watch).previous)
        assert next(watch).kind == "delete"
    assert [entry.value == value for entry in entries] == [True] * 8


def test_watch_is_closed_from_another_thread(db):
    watch = db.watch("quiet")
    assert watch.poll(0.05) is None
    threading.Timer(0.05, watch.close).start()
    assert list(watch) == []


def test_lock_and_lease_outlive_their_ttl_and_the_waiter_follows(db):
    with ThreadPoolExecutor() as pool, db.lease("{l}", ttl=2) as lease:
        db.put("{l}key", "v", lease=lease)
        with db.lock("l", ttl=2) as first:
            waiter = pool.submit(db.lock, "l", ttl=2, wait=20)
            for wait in (0, 2.2):
                with pytest.raises(holdfast.LockHeld):
                    db.lock("l", wait=wait)
            assert not waiter.done()
        with waiter.result() as second:
            assert second.token > first.token
        assert db.get("{l}key").lease_id == lease.id


def test_lease_with_keys_needs_no_reference(either, name):
    key = f"{{{name}}}key"
    either.put(key, "v", lease=either.lease(key, ttl=30))
    with either.watch(key) as watch:
        assert watch.poll(timeout=1) is None
    assert either.get(key).value == b"v"


def test_lease_that_ends_elsewhere_is_reported_as_lost(cluster, db):
    lease = db.lease("{gone}", ttl=30)
    with holdfast.connect(cluster.addresses, timeout=30) as other, other.channel() as channel:
        LeaseStub(channel).Revoke(LeaseRevokeRequest(lease_id=lease.id), timeout=30)
    with pytest.raises(holdfast.LeaseNotFound):
        db.put("{gone}key", "v", lease=lease)
    with pytest.raises(holdfast.LeaseLost):
        lease.revoke()


def test_client_continues_in_a_recreated_keyspace(cluster, db):
    other = db.with_keyspace("other")
    for _ in range(2):
        cluster.cli("keyspace", "create", "other", "--ranges", 1, "--timeout", "30s")
        assert other.increment("n") == 1
        with other.lease() as lease:
            other.put("k", "v", lease=lease)
        cluster.cli("keyspace", "drop", "other", "--yes", "--timeout", "30s")


@pytest.mark.parametrize("file", ["driver.py", "driver_aio.py"])
def test_driver_translates_requests(cluster, file):
    command = [sys.executable, Path(__file__).with_name(file), cluster.addresses[0]]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "default", "9000"], env=environment, **pipes) as driver:

        def ask(number, op, **fields):
            print(json.dumps({"id": number, "op": op, **fields}), file=driver.stdin, flush=True)
            return json.loads(driver.stdout.readline())["ok"]

        put = {"key": file, "value": "v", "if": {"absent": True}}
        assert ask(1, "put", **put)["revision"]
        assert ask(2, "batch_write", items=[{"op": "put", **put}])["items"][0]["ok"]["entry"]
        assert not ask(3, "txn", compares=[put])["succeeded"]
        assert ask(4, "lock", name="d", ttl_ms=5000)["token"]
        assert ask(5, "held", handle=4) == ask(6, "release", handle=4) == {"held": True}
        assert ask(7, "watch", key="d") == ask(8, "cancel", handle=7) == {}
    assert driver.returncode == 0


@pytest.mark.parametrize(("fault", "repair"), [("kill", "start"), ("pause", "resume")])
def test_counters_and_watches_are_exact_when_a_node_fails(cluster, db, fault, repair):
    keys = [f"{fault}/{number}" for number in range(4)]
    stop = threading.Event()

    def count(key):
        values = [db.increment(key)]
        while not stop.is_set():
            values.append(db.increment(key))
        return [*values, db.increment(key)]

    with db.watch(prefix=f"{fault}/") as watch, ThreadPoolExecutor() as pool:
        node = current_node(cluster, db)
        counters = [pool.submit(count, key) for key in keys]
        try:
            events = [watch.poll(30) for _ in range(20)]
            cluster.cli("local", fault, node)
            stop.set()
            counted = [counter.result() for counter in counters]
            events += [watch.poll(30) for _ in range(sum(map(len, counted)) - len(events))]
        finally:
            stop.set()
            cluster.cli("local", repair, node)
    for key, values in zip(keys, counted, strict=True):
        assert values == list(range(1, int(db.get(key).value) + 1))
        assert [int(e.entry.value) for e in events if e.entry.key == key.encode()] == values
