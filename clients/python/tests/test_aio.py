"""Canceling a task at any of its waits leaves nothing behind."""

import asyncio
import contextlib
import functools
import inspect
import itertools
import threading
import time

import pytest

import holdfast.aio
from holdfast._session import WINDOW
from holdfast.v1 import session_pb2 as pb

pytestmark = pytest.mark.filterwarnings(
    "error::ResourceWarning",
    "error::RuntimeWarning",
    "error::pytest.PytestUnraisableExceptionWarning",
)


def in_loop(test):
    """Runs an async test, which must leave no task and no unhandled error."""

    async def checked(arguments):
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        await test(**arguments)
        await until(lambda: len(asyncio.all_tasks()) == 1)
        # On a busy machine, gRPC reports here what it has completed too late for an earlier loop.
        assert [e for e in errors if str(e.get("exception")) != "Event loop is closed"] == []

    return functools.wraps(test)(lambda **arguments: asyncio.run(checked(arguments)))


async def until(holds):
    deadline = time.monotonic() + 30
    while not (await result if inspect.isawaitable(result := holds()) else result):
        assert time.monotonic() < deadline
        await asyncio.sleep(0.002)


class Interrupted:
    """Runs a coroutine, and cancels its task at one wait: as that begins, or as it finishes."""

    def __init__(self, work, point):
        self.work, self.point = work, point

    def __await__(self):
        task, error = asyncio.current_task(), None
        for count in itertools.count():
            try:
                awaited = self.work.throw(error) if error else self.work.send(None)
            except StopIteration:
                return
            if self.point == 2 * count:
                task.cancel()
            elif self.point == 2 * count + 1 and awaited is not None:
                awaited.add_done_callback(lambda _: task.cancel())
            try:
                yield awaited
                error = None
            except asyncio.CancelledError as canceled:
                error = canceled


async def is_canceled_at(point, work):
    async def run():
        await Interrupted(work, point)

    [outcome] = await asyncio.gather(run(), return_exceptions=True)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome is not None


async def is_free(db, name):
    state = await db.inspect_lock(name)
    keys = [entry async for entry in db.scan() if name.encode() in entry.key]
    return not state.held and not state.waiters and not keys


async def has_waiter(db, name):
    places = [entry async for entry in db.scan(f"election/{{{name}}}/places/")]
    return len(places) > 1 or (await db.inspect_lock(name)).waiters


HOLDS = {
    "lock": lambda db, name: db.lock(name, ttl=600),
    "leadership": lambda db, name: db.election(name, ttl=600).campaign(""),
}


@pytest.fixture(scope="module")
def connect(cluster):
    cluster.cli("keyspace", "create", "aio", "--ranges", 1, "--timeout", "60s")
    return functools.partial(holdfast.aio.connect, cluster.addresses, keyspace="aio", timeout=30)


@pytest.mark.parametrize("kind", HOLDS)
@pytest.mark.parametrize("is_contended", [False, True])
@in_loop
async def test_cancellation_at_every_wait_leaves_no_grant(connect, name, kind, is_contended):
    async def use():
        async with HOLDS[kind](db, name):
            await asyncio.sleep(0)

    async with connect() as db:
        for point in itertools.count():
            holder = await HOLDS[kind](db, name) if is_contended else None
            task = asyncio.create_task(is_canceled_at(point, use()))
            if holder:
                await until(lambda task=task: task.done() or has_waiter(db, name))
                await holder.release()
            was_canceled = await task
            await until(lambda: is_free(db, name))
            await until(lambda: len(asyncio.all_tasks()) == 1)
            if not was_canceled and point % 2 == 0:
                break
        assert point >= 6


@in_loop
async def test_cancellation_at_every_wait_leaves_no_lease_or_stream(connect, name, monkeypatch):
    async def use():
        async with db.lease(name, ttl=600), db.watch(name) as watch, db.follow(name) as states:
            await anext(states)
            await db.put(name, "")
            await anext(watch)
            await anext(states)

    async def spy(node, method, *arguments):
        response = await call(node, method, *arguments)
        calls.append(method)
        return response

    calls, call = [], holdfast._connection.Connection.call
    monkeypatch.setattr(holdfast._connection.Connection, "call", spy)
    async with connect() as db:
        for point in itertools.count():
            was_canceled = await is_canceled_at(point, use())
            await until(lambda: len(asyncio.all_tasks()) == 1)
            assert calls.count("Lease/Grant") == calls.count("Lease/Revoke")
            await until(
                lambda: all(c.users == 1 for c in db._scope.context().transport.connections)
            )
            if not was_canceled and point % 2 == 0:
                break


@in_loop
async def test_release_follows_a_slow_grant_despite_repeated_cancellation(fake):
    may_grant = threading.Event()
    fake.faults["Lock/Acquire"].append(lambda run, _: (may_grant.wait(30), run())[1])
    async with holdfast.aio.connect(fake.addresses) as db:
        task = asyncio.create_task(db.lock("a"))
        await until(lambda: fake.requests["Lock/Acquire"])
        await until(lambda: not task.cancel())
        assert not fake.requests["Lock/Release"]
        may_grant.set()
        await until(lambda: fake.requests["Lock/Release"])


@in_loop
async def test_release_is_repeated_if_it_may_have_overtaken_the_wait(fake, monkeypatch):
    monkeypatch.setattr(holdfast._lock, "_ARRIVAL_MAX", 60)
    is_overtaken = threading.Event()
    fake.faults["Lock/Acquire"].append(lambda *_: pb.LockAcquireResponse())
    fake.faults["Lock/Acquire"].append(lambda run, _: (is_overtaken.wait(30), run())[1])
    fake.faults["Lock/Release"].append(lambda *_: (is_overtaken.set(), pb.LockReleaseResponse())[1])
    async with holdfast.aio.connect(fake.addresses) as db:
        task = asyncio.create_task(db.lock("a"))
        await until(lambda: len(fake.requests["Lock/Acquire"]) == 2)
        task.cancel()
        await until(lambda: len(fake.requests["Lock/Release"]) == 2)


@in_loop
async def test_canceled_writes_do_not_hold_back_the_watermark(fake):
    may_respond = threading.Event()
    async with holdfast.aio.connect(fake.addresses, timeout=60) as db:
        await db.increment("a")
        fake.faults["Kv/BatchWrite"].append(lambda run, _: (may_respond.wait(30), run())[1])
        batch = [holdfast.Increment("a")] * (WINDOW // 2 + 1)
        sent, queued = (asyncio.create_task(db.batch_write(batch)) for _ in range(2))
        last = asyncio.create_task(db.increment("a"))
        await until(lambda: fake.requests["Kv/BatchWrite"])
        queued.cancel()
        sent.cancel()
        await last
        may_respond.set()
    tag = fake.requests["Kv/Increment"][-1].session
    assert tag.watermark == tag.seq == 2 * len(batch) + 2


@in_loop
async def test_close_fails_a_waiter_without_canceling_it(fake):
    is_closed = threading.Event()
    refusal = pb.LockAcquireResponse()
    fake.faults["Lock/Acquire"] += [lambda *_: refusal, lambda *_: (is_closed.wait(30), refusal)[1]]
    async with holdfast.aio.connect(fake.addresses) as db:
        task = asyncio.create_task(db.lock("a"))
        await until(lambda: len(fake.requests["Lock/Acquire"]) == 2)
    with pytest.raises(holdfast.Error, match="closed"):
        await task
    is_closed.set()


@in_loop
async def test_watch_loses_no_event_to_timeouts_and_needs_no_thread(connect, name):
    async with connect() as db, db.watch(name) as watch:
        threads, seen = set(threading.enumerate()), []
        writes = asyncio.gather(*(db.increment(name) for _ in range(50)))
        while len(seen) < 50:
            with contextlib.suppress(asyncio.TimeoutError):
                seen.append(int((await asyncio.wait_for(anext(watch), 0.001)).entry.value))
        assert seen == sorted(await writes)
        assert set(threading.enumerate()) <= threads


@in_loop
async def test_concurrent_reads_of_a_transaction_show_one_moment(connect, name):
    async def read(tx):
        return await asyncio.gather(*map(tx.get, keys))

    keys = [f"{name}/a", f"{name}/b"]
    async with connect() as db:
        steps = [holdfast.Increment(key) for key in keys]
        for _ in range(20):
            (a, b), _ = await asyncio.gather(db.transact(read), db.txn(success=steps))
            assert a == b


@in_loop
async def test_late_read_does_not_hide_the_unknown_outcome_of_a_commit(connect, name, monkeypatch):
    async def txn(context, compares, steps, *rest, txn=holdfast._writes.txn):
        if steps == [holdfast.Get(b"late")]:
            await is_committed.wait()
        response = await txn(context, compares, steps, *rest)
        if isinstance(steps[0], holdfast.Put) and not is_committed.is_set():
            is_committed.set()
            await asyncio.gather(*reads, return_exceptions=True)
            raise holdfast.OutcomeUnknown("no response")
        return response

    async def count(tx):
        await tx.increment(name)
        if not reads:
            reads.append(asyncio.create_task(tx.get("late")))
            await asyncio.sleep(0)

    reads, is_committed = [], asyncio.Event()
    monkeypatch.setattr(holdfast._writes, "txn", txn)
    async with connect() as db:
        with pytest.raises(holdfast.OutcomeUnknown):
            await db.transact(count)
        assert (await db.get(name)).value == b"1"
    assert isinstance(reads[0].exception(), holdfast.Closed)


@in_loop
async def test_handles_are_refused_on_another_loop_and_stay_usable(connect, name):
    async with connect() as db, db.lock(name) as lock, db.watch(name) as watch:
        for use in (lambda: watch.poll(0), lock.lost.wait, lock.release):
            with pytest.raises(holdfast.Closed, match="event loop that created them"):
                await asyncio.to_thread(asyncio.run, asyncio.wait_for(use(), 5))
        await db.put(name, "", guard=lock)
        await anext(watch)
        lock.check()


@in_loop
async def test_write_is_not_sent_after_the_token_function_has_used_up_its_time(fake, monkeypatch):
    def block():
        if fake.requests["Session/Open"]:
            monkeypatch.setattr(holdfast._clock, "now", lambda now=holdfast._clock.now: now() + 60)
        return "token"

    options = {"token": block, "allow_token_without_tls": True}
    async with holdfast.aio.connect(fake.addresses, **options) as db:
        with pytest.raises(holdfast.Deadline):
            await db.increment("a")
    assert not fake.executed
