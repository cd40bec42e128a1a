"""Forks, gevent and the exit of the interpreter, each in a process of its own."""

import os
import subprocess
import sys

import pytest

from holdfast.v1 import kv_pb2 as kv

FORK = """
db = holdfast.connect(sys.argv[1])
db.increment("a")
with db.lock("a") as lock:
    if os.fork() == 0:
        signal.alarm(40)
        assert lock.lost.is_set()
        with contextlib.suppress(holdfast.Closed):
            lock.release()
        assert db.increment("a") == 2
        db.close()
        os._exit(0)
    assert os.wait()[1] == 0
    lock.check()
    assert db.increment("a") == 3
"""
FORK_AIO = """
db = holdfast.aio.connect(sys.argv[1])
assert asyncio.run(db.increment("a")) == 1
if os.fork() == 0:
    signal.alarm(40)
    assert asyncio.run(db.increment("a")) == 2
    os._exit(0)
assert os.wait()[1] == 0
assert asyncio.run(db.increment("a")) == 3
asyncio.run(db.close())
"""
FORK_IN_LOOP = """
db = holdfast.aio.connect(sys.argv[1])

def child():
    signal.alarm(40)
    try:
        asyncio.run(db.increment("a"))
    except holdfast.Closed as error:
        os._exit("spawn" not in str(error))

async def main():
    await db.increment("a")
    if os.fork() == 0:
        child()
    assert os.wait()[1] == 0
    assert await db.increment("a") == 2

asyncio.run(main())
"""
FORK_WITH_TURN = """
db = holdfast.connect(sys.argv[1])
holdfast._turns.Turns.advance_if_stalled = lambda *_: None
runs = []

def function(_):
    runs.append(None)
    if len(runs) == 2:
        if os.fork() == 0:
            signal.alarm(40)
            db.update("a", lambda _: "child")
            os._exit(0)
        assert os.wait()[1] == 0
    return "parent"

db.update("a", function)
"""
GEVENT = """
db = holdfast.connect(sys.argv[1], timeout=30)
from gevent import joinall, monkey, sleep, spawn
monkey.patch_all()

def hold(seconds):
    with db.lock("gevent", ttl=3):
        sleep(seconds)

with db.watch("gevent") as watch:
    joinall([spawn(hold, seconds) for seconds in [4] + [0] * 15], raise_error=True)
    db.put("gevent", "done")
    assert next(watch).entry.value == b"done"
db.close()
"""
EXIT = """
db = holdfast.connect(sys.argv[1])
atexit.register(db.close)
db.batch_write([holdfast.Increment("a"), holdfast.Increment("b")])
"""
FINALIZER = """
class Store:
    def __del__(self):
        self.db.close()

store = Store()
store.db = holdfast.connect(sys.argv[1])
store.watch = store.db.watch("a")
"""


def run(program, address):
    imports = "import asyncio, atexit, contextlib, os, signal, sys, holdfast, holdfast.aio"
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", imports + program, address]
    subprocess.run(command, env=environment, check=True, timeout=60)


@pytest.mark.parametrize(("program", "releases"), [(FORK, 1), (FORK_AIO, 0)], ids=["sync", "aio"])
def test_forked_child_has_its_own_session_and_none_of_the_locks(fake, program, releases):
    run(program, fake.addresses[0])
    before, child, after = (request.session.client_id for request in fake.requests["Kv/Increment"])
    assert before == after != child
    assert len(fake.requests["Lock/Release"]) == releases


def test_child_of_a_connected_event_loop_gets_an_error_and_does_not_hang(fake):
    run(FORK_IN_LOOP, fake.addresses[0])


def test_forked_child_does_not_wait_for_a_turn_of_its_parent(fake):
    fake.faults["Kv/Put"].append(lambda *_: kv.PutResponse(applied=False))
    run(FORK_WITH_TURN, fake.addresses[0])
    assert [put.value for put in fake.requests["Kv/Put"]] == [b"parent", b"child", b"parent"]


def test_greenlets_that_wait_do_not_stop_the_renewals(cluster):
    pytest.importorskip("gevent")
    run(GEVENT, cluster.addresses[0])


def test_sessions_are_closed_while_the_interpreter_exits(fake):
    run(EXIT, fake.addresses[0])
    assert len(fake.requests["Session/Close"]) == 2


def test_finalizer_closes_a_client_with_a_watch_after_its_threads_have_stopped(cluster):
    run(FINALIZER, cluster.addresses[0])
