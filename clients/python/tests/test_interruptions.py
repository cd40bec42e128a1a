"""Signal handlers and the program's own timeouts can interrupt an operation anywhere."""

import asyncio
import contextlib
import itertools
import threading

import pytest
from cluster import until
from fake import Fake

import holdfast.aio
from holdfast import _blocking
from holdfast._connection import Connection
from holdfast.v1 import session_pb2 as pb

OPENS = {
    "lock": lambda db, name: db.lock(name, ttl=600),
    "leadership": lambda db, name: db.election(name, ttl=600).campaign(""),
    "permit": lambda db, name: db.semaphore(name, 2, ttl=600).acquire(),
    "lease": lambda db, name: db.lease(f"{{{name}}}", ttl=600),
    "watch": lambda db, name: db.watch(name),
}


class Alarm:
    """Raises an exception on the main thread after one of its requests or starts of a thread."""

    def __init__(self, monkeypatch):
        async def call(*arguments, call=_blocking._Channel.call):
            response = await call(*arguments)
            self.tick()
            return response

        def start(thread, start=threading.Thread.start):
            start(thread)
            if thread.name.startswith("holdfast"):
                self.tick()

        self.left = -1
        monkeypatch.setattr(_blocking._Channel, "call", call)
        monkeypatch.setattr(threading.Thread, "start", start)

    def tick(self):
        if threading.get_ident() == threading.main_thread().ident:
            self.left -= 1
            if self.left == 0:
                raise TimeoutError


@pytest.mark.parametrize("kind", OPENS)
def test_exception_of_a_signal_handler_leaves_nothing_behind(db, name, kind, monkeypatch):
    def is_clean():
        threads = [one for one in set(threading.enumerate()) - before if "holdfast" in one.name]
        keys = [entry for entry in db.scan(keys_only=True) if name.encode() in entry.key]
        return not threads and not keys and not db.inspect_lock(name).held

    before, alarm = set(threading.enumerate()), Alarm(monkeypatch)
    with OPENS[kind](db, name):
        pass
    for point in itertools.count(1):
        alarm.left = point
        try:
            with OPENS[kind](db, name):
                alarm.left = -1
        except TimeoutError:
            until(is_clean)
        else:
            break
    assert point > 1


@pytest.mark.parametrize("manager", [threading.Condition, contextlib._GeneratorContextManager])
def test_exception_inside_grpc_does_not_block_other_threads(fake, monkeypatch, manager):
    def __exit__(self, *error, leave=manager.__exit__):
        alarm.tick()
        return leave(self, *error)

    alarm = Alarm(monkeypatch)
    with holdfast.connect(fake.addresses) as db:
        db.batch_get(["a"])
        monkeypatch.setattr(manager, "__exit__", __exit__)
        for point in itertools.count(1):
            alarm.left = point
            try:
                db.batch_get(["a"])
                break
            except TimeoutError:
                other = threading.Thread(target=db.batch_get, args=(["a"],), daemon=True)
                other.start()
                until(lambda other=other: not other.is_alive())
        alarm.left = -1
    assert point > 2


def test_interrupted_release_is_finished_in_the_background(fake, monkeypatch):
    def interrupt(*_):
        monkeypatch.undo()
        raise TimeoutError

    with holdfast.connect(fake.addresses) as db:
        with pytest.raises(TimeoutError), db.lock("a"):
            monkeypatch.setattr(Connection, "call", interrupt)
        until(lambda: fake.requests["Lock/Release"])


def test_close_returns_although_its_thread_holds_a_lock_of_the_client(fake, monkeypatch):
    def close_as_a_signal_handler_would():
        with transport.mutex:
            db.close()

    monkeypatch.setattr(_blocking, "_SHUT_DOWN_WAIT", 0.1)
    db = holdfast.connect(fake.addresses)
    db.batch_write([holdfast.Increment("a"), holdfast.Increment("b")])
    transport = db._scope.context().transport
    thread = threading.Thread(target=close_as_a_signal_handler_would, daemon=True)
    thread.start()
    until(lambda: not thread.is_alive() and not transport.connections)
    with pytest.raises(holdfast.Closed):
        db.increment("a")


@pytest.fixture
def stalled():
    """A server that responds to pings and probes, and to no request."""

    class Stalled(Fake):
        def _unary(self, *_):
            is_over.wait(60)

        def _stream(self, *_):
            is_over.wait(60)
            yield from ()

    is_over, stalled = threading.Event(), Stalled()
    yield stalled
    is_over.set()
    stalled.server.stop(None).wait()


async def cancel_until(holds, operation):
    """Cancels each call long before the limit of an attempt."""
    for _ in range(200):
        if holds():
            return
        task = asyncio.ensure_future(operation())
        await asyncio.wait([task], timeout=0.15)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    raise AssertionError("the client stayed with the silent endpoint")


@pytest.mark.parametrize("method", ["Kv/BatchGet", "Kv/Watch"])
def test_canceled_calls_leave_a_silent_endpoint(fake, stalled, method):
    async def main():
        async with holdfast.aio.connect([stalled.addresses[0], fake.addresses[0]], timeout=2) as db:
            transport = db._scope.context().transport
            transport.current = transport.endpoints[0]
            operations = {
                "Kv/BatchGet": lambda: db.batch_get(["a"]),
                "Kv/Watch": lambda: db.watch("a"),
            }
            await cancel_until(lambda: fake.requests[method], operations[method])

    asyncio.run(main())


def test_canceled_wait_for_a_lock_does_not_count_against_the_node(fake, monkeypatch):
    async def main():
        async with holdfast.aio.connect(fake.addresses, timeout=60) as db:
            task = asyncio.ensure_future(db.lock("a"))
            await asyncio.to_thread(until, lambda: len(fake.requests["Lock/Acquire"]) == 2)
            transport = db._scope.context().transport
            endpoint = transport.current
            monkeypatch.setattr(holdfast._clock, "now", lambda now=holdfast._clock.now: now() + 5)
            task.cancel()
            await asyncio.wait([task])
            assert transport.current is endpoint

    is_over, refusal = threading.Event(), pb.LockAcquireResponse()
    fake.faults["Lock/Acquire"] += [lambda *_: refusal, lambda *_: (is_over.wait(30), refusal)[1]]
    asyncio.run(main())
    is_over.set()
