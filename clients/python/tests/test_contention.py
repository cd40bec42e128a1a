"""Calls of `update` and `transact` that contend for keys."""

import asyncio
import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake import refuse

import holdfast
import holdfast.aio
from holdfast import _clock
from holdfast.v1 import kv_pb2 as kv

CALLERS = 64
CALLS = 30


def conflict(*_):
    return kv.PutResponse(applied=False)


def add_one(old):
    return b"%d" % (int(old or 0) + 1)


def count(db, method, key, runs):
    def function(argument):
        runs.append(None)
        return add_one(argument) if method == "update" else argument.increment(key)

    return db.update(key, function) if method == "update" else db.transact(function)


@contextlib.contextmanager
def stalled_holder(fake, client):
    """Has a call take the turn for `k` after a conflict, and stay in its function."""
    runs, has_turn, may_return = [], threading.Event(), threading.Event()

    def function(_):
        runs.append(None)
        if len(runs) == 2:
            has_turn.set()
            assert may_return.wait(30)
        return "slow"

    fake.faults["Kv/Put"].append(conflict)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.update, "k", function, timeout=60)
        assert has_turn.wait(30)
        try:
            yield
        finally:
            may_return.set()
        assert call.result() == b"slow"


@pytest.mark.parametrize("method", ["update", "transact"])
def test_threads_of_one_client_rarely_run_twice(db, name, method):
    runs = []
    with ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(lambda _: count(db, method, name, runs), range(CALLERS * CALLS)))
    assert int(db.get(name).value) == CALLERS * CALLS
    assert len(runs) < 1.25 * CALLERS * CALLS


@pytest.mark.parametrize("method", ["update", "transact"])
def test_tasks_of_one_client_rarely_run_twice(cluster, db, name, method):
    async def work(adb):
        for _ in range(CALLS):
            await count(adb, method, name, runs)

    async def main():
        async with holdfast.aio.connect(cluster.addresses, timeout=30) as adb:
            await asyncio.gather(*(work(adb) for _ in range(CALLERS)))

    runs = []
    asyncio.run(main())
    assert int(db.get(name).value) == CALLERS * CALLS
    assert len(runs) < 1.25 * CALLERS * CALLS


def test_callers_that_read_in_different_orders_share_a_queue(db, name):
    def call(number):
        def function(tx):
            runs.append(None)
            for key in keys[:: 1 if number % 2 else -1]:
                tx.increment(key)

        db.transact(function)

    runs, keys = [], [f"{name}/{letter}" for letter in "abc"]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(call, range(160)))
    assert [entry.value for entry in db.get_together(keys)] == [b"160"] * 3
    assert len(runs) < 2.5 * 160


@pytest.mark.parametrize(("own_read", "serial_runs"), [("get", 0), ("scan", 0), (None, 4)])
def test_change_of_a_shared_key_does_not_serialize_its_readers(db, name, own_read, serial_runs):
    def call(number):
        def function(tx):
            tx.get(f"{name}/config")
            if own_read:
                getattr(tx, own_read)(key if own_read == "get" else key[:-1])
            tx.put(key, "")
            if (run := next(runs)) < callers:
                first.wait()
            elif run < callers + serial_runs:
                # A conflict that arrives after the queue has dissolved would start another.
                time.sleep(0.2)
            else:
                second.wait()

        key = f"{name}/user/{number}/k"
        db.transact(function)

    callers, runs = 20, itertools.count()
    first = threading.Barrier(callers, lambda: db.put(f"{name}/config", ""), timeout=10)
    second = threading.Barrier(callers - serial_runs, timeout=10)
    with ThreadPoolExecutor(callers) as pool:
        list(pool.map(call, range(callers)))
    assert next(runs) == 2 * callers


def test_slow_function_lets_the_others_pass_one_at_a_time(fake, client):
    def function(_):
        assert running.acquire(blocking=False)
        time.sleep(0.005)
        running.release()
        return "fast"

    running = threading.Lock()
    with stalled_holder(fake, client), ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(client.update, "k", function, timeout=30) for _ in range(8)]
        assert [call.result() for call in calls] == [b"fast"] * 8


def test_only_callers_of_the_same_key_and_keyspace_wait(fake, client, monkeypatch):
    monkeypatch.setattr("holdfast._turns.Turns.advance_if_stalled", lambda *_: None)
    with stalled_holder(fake, client):
        client.update("other", add_one)
        client.with_keyspace("other").update("k", add_one)
        with pytest.raises(holdfast.Contention):
            client.with_keyspace("default").update("k", add_one, timeout=0.2)


def test_nested_call_does_not_wait_for_its_caller(fake, client, monkeypatch):
    def outer(_):
        return client.update("k", add_one) if fake.requests["Kv/Put"] else ""

    monkeypatch.setattr("holdfast._turns.Turns.advance_if_stalled", lambda *_: None)
    fake.faults["Kv/Put"].append(conflict)
    assert client.update("k", outer) == b"1"


def test_exception_and_cancellation_return_the_turn(fake, monkeypatch):
    async def hold(_):
        if not fake.faults["Kv/Put"]:
            has_turn.set()
            await asyncio.Event().wait()
        return ""

    async def main():
        async with holdfast.aio.connect(fake.addresses, timeout=5) as db:
            holder = asyncio.create_task(db.update("k", hold))
            await has_turn.wait()
            functions = add_one, lambda _: 1 / 0, add_one
            canceled, failing, last = (asyncio.create_task(db.update("k", f)) for f in functions)
            await asyncio.sleep(0)
            assert len(fake.requests["Kv/Get"]) == 2
            canceled.cancel()
            holder.cancel()
            assert await last == b"1"
            assert isinstance(failing.exception(), ZeroDivisionError)

    has_turn = asyncio.Event()
    monkeypatch.setattr("holdfast._turns.Turns.advance_if_stalled", lambda *_: None)
    fake.faults["Kv/Put"].append(conflict)
    asyncio.run(main())


@pytest.mark.parametrize("has_conflict", [False, True])
@pytest.mark.parametrize(("request_time", "left"), [(0, 0.09), (5, 19)])
def test_only_an_uncontended_commit_starts_without_a_reserve(
    fake, client, monkeypatch, has_conflict, request_time, left
):
    def slow_read(run, _):
        now[0] += request_time
        return run()

    def function(_):
        if not fake.faults["Kv/Put"]:
            now[0] = deadline - left
        return "v"

    client.put("k", "warm")
    now = [_clock.now()]
    deadline = now[0] + 60
    monkeypatch.setattr(_clock, "now", lambda: now[0])
    fake.faults["Kv/Get"].append(slow_read)
    fake.faults["Kv/Put"] += [conflict] * has_conflict
    with pytest.raises(holdfast.Contention) if has_conflict else contextlib.nullcontext():
        client.update("k", function, timeout=60)
    assert has_conflict == (len(fake.requests["Kv/Get"]) == 2)
    assert not has_conflict or len(fake.requests["Kv/Put"]) == 2


@pytest.mark.parametrize(("timeout", "request_time"), [(0.1, 0), (60, 20)])
def test_reserve_leaves_time_for_a_second_run(fake, client, monkeypatch, timeout, request_time):
    def slow_read(run, _):
        now[0] += request_time + 0.001
        return run()

    client.put("k", "warm")
    now = [_clock.now()]
    monkeypatch.setattr(_clock, "now", lambda: now[0])
    fake.faults["Kv/Get"].append(slow_read)
    fake.faults["Kv/Put"].append(conflict)
    assert client.update("k", add_one, timeout=timeout) == b"1"


@pytest.mark.parametrize("has_conflict", [False, True])
def test_late_read_is_contention_only_after_a_conflict(fake, client, has_conflict):
    client.put("k", "warm")
    fake.faults["Kv/Get"] += [lambda run, _: run()] * has_conflict + [refuse("DEADLINE")] * 100
    fake.faults["Kv/Put"].append(conflict)
    with pytest.raises(holdfast.Deadline) as caught:
        client.update("k", add_one, timeout=1)
    assert isinstance(caught.value, holdfast.Contention) == has_conflict
    assert not caught.value.outcome_unknown
