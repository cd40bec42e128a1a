"""A lock is valid only for its TTL after a renewal was sent. The tests move the clock."""

import asyncio
import gc
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import until
from fake import lose_response, refuse

import holdfast
from holdfast import _clock
from holdfast.v1 import session_pb2 as pb

# Several times as long as the release of an unreachable grant takes.
RELEASE_TIME = 1.0


@pytest.fixture
def skip_time(monkeypatch):
    def skip(seconds):
        monkeypatch.setattr(_clock, "now", lambda now=_clock.now: now() + seconds)

    return skip


def test_lock_is_lost_immediately_after_a_pause(client, skip_time):
    with pytest.raises(holdfast.LockLost), client.lock("a", ttl=30) as lock:
        assert not lock.lost.is_set()
        skip_time(30)
        assert lock.lost.is_set() and lock.lost.wait(0) and lock.remaining == 0


def test_loss_does_not_hide_an_exception_from_the_block(client, skip_time):
    with pytest.raises(ZeroDivisionError), client.lock("a", ttl=30):
        skip_time(30)
        raise ZeroDivisionError


def test_grant_after_a_long_wait_counts_from_the_sending_of_a_renewal(fake, client, skip_time):
    def after(seconds):
        return lambda run, _: (skip_time(seconds), run())[1]

    fake.faults["Lock/Acquire"] += [lambda *_: pb.LockAcquireResponse(), after(100)]
    fake.faults["Lock/KeepAlive"].append(after(4))
    with client.lock("a", ttl=30) as lock:
        assert 20 < lock.remaining <= 26


def test_expired_grant_is_requested_again_by_the_same_owner(fake, client, skip_time):
    fake.faults["Lock/Acquire"] += [lose_response(), lambda run, _: (skip_time(100), run())[1]]
    fake.faults["Lock/KeepAlive"].append(refuse("LOCK_NOT_HELD"))
    with client.lock("a", ttl=30):
        owners = [request.owner for request in fake.requests["Lock/Acquire"]]
    assert owners == owners[:1] * 3


def test_rejected_renewal_sets_lost_before_the_ttl(fake, client, skip_time):
    fake.faults["Lock/KeepAlive"].append(refuse("LOCK_NOT_HELD"))
    lock = client.lock("a", ttl=30)
    assert not lock.lost.wait(0.05)
    skip_time(11)
    assert lock.lost.wait(5)


def test_repeated_release_is_not_mistaken_for_a_loss(fake, client):
    fake.faults["Lock/Release"] += [lose_response(), lambda *_: pb.LockReleaseResponse()]
    client.lock("a").release()
    assert len(fake.requests["Lock/Release"]) == 2


@pytest.mark.parametrize("flavor", ["aio"])
def test_unreachable_lock_is_released_with_a_warning(fake, client):
    fake.faults["Lock/Acquire"].append(lose_response())
    lost = client.lock("a").lost
    assert not lost.wait(0.3)
    with pytest.warns(ResourceWarning, match="lock 'a'"):
        del lost
        until(lambda: fake.requests["Lock/Release"])


def acquisitions(db: Any, name: str) -> list[Callable[[], Any]]:
    """Returns a way to acquire each kind of grant, which raises `LockHeld` while it is held."""
    return [
        lambda: db.lock(name, wait=0),
        lambda: db.election(name).campaign("me", wait=0),
        lambda: db.semaphore(name, 1).acquire(wait=0),
    ]


def assert_held(db: holdfast.Client, names: Iterable[str]) -> None:
    gc.collect()
    time.sleep(RELEASE_TIME)
    for name in names:
        for acquire in acquisitions(db, name):
            with pytest.raises(holdfast.LockHeld):
                acquire()


def test_grant_stays_held_once_its_token_or_guard_was_read(
    either: Any, db: holdfast.Client, name: str
) -> None:
    for attribute in ("token", "guard"):
        for acquire in acquisitions(either, name + attribute):
            getattr(acquire(), attribute)
    assert either.semaphore(name, 1).acquire().slot == 0
    assert_held(db, [name + "token", name + "guard"])
    assert db.semaphore(name, 1).try_acquire() is None


def test_grant_that_the_program_has_received_needs_no_reference(
    db: holdfast.Client, name: str
) -> None:
    def discard(acquire: Callable[[], object]) -> None:
        acquire()

    with ThreadPoolExecutor(1) as pool:
        ways: dict[str, Callable[[Callable[[], object]], object]] = {
            f"{name}-bare": discard,
            f"{name}-within-a-job": lambda acquire: pool.submit(discard, acquire),
            f"{name}-result": lambda acquire: pool.submit(acquire).result(),
            f"{name}-awaited": lambda acquire: asyncio.run(asyncio.to_thread(acquire)),
        }
        for key, way in ways.items():
            for acquire in acquisitions(db, key):
                way(acquire)
    assert_held(db, ways)


def test_grant_whose_wait_on_another_thread_was_abandoned_is_released(
    db: holdfast.Client, name: str
) -> None:
    async def give_up(holder: holdfast.Lock) -> None:
        wait = asyncio.ensure_future(asyncio.to_thread(db.lock, name, ttl=600))
        await asyncio.to_thread(until, lambda: db.inspect_lock(name).waiters)
        wait.cancel()
        await asyncio.wait([wait])
        holder.release()

    with pytest.warns(ResourceWarning, match=name) as caught:
        asyncio.run(give_up(db.lock(name)))
        with ThreadPoolExecutor(1) as pool:
            for acquire in acquisitions(db, f"{name}-unasked"):
                pool.submit(acquire)
        until(lambda: len(caught) == 4)
    db.lock(name, wait=30).release()
    until(lambda: db.election(f"{name}-unasked").leader() is None)


def test_loss_is_logged_without_the_value(fake, client, skip_time, caplog):
    lock = client.lock("a", ttl=30, value="secret")
    skip_time(30)
    until(lambda: "lock 'a' with token 7 was lost" in caplog.text)
    assert lock.lost.is_set() and "secret" not in caplog.text


@pytest.mark.parametrize("flavor", ["sync"])
def test_wait_on_the_thread_of_an_event_loop_warns(fake, client):
    async def handler():
        client.lock("free").release()
        fake.faults["Lock/Acquire"].append(lambda *_: pb.LockAcquireResponse())
        client.lock("held").release()

    with pytest.warns(RuntimeWarning, match=r"lock 'held' blocks .* holdfast\.aio") as caught:
        asyncio.run(handler())
    assert [warning.filename for warning in caught] == [__file__]


def test_wait_beyond_the_range_of_grpc_deadlines_reaches_the_server(fake, client):
    fake.faults["Lock/Acquire"].append(lambda *_: pb.LockAcquireResponse())
    watchdog = threading.Timer(3, client.close)
    watchdog.start()
    with client.lock("a", wait=9e9):
        watchdog.cancel()


def test_revoke_with_a_bad_timeout_keeps_the_lease(db):
    with db.lease("{kept}") as lease:
        with pytest.raises(holdfast.Invalid):
            lease.revoke(timeout=0)
        lease.check()
