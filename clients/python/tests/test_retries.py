"""Writes run exactly once, and an outcome is unknown only if the write may have happened."""

import os
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake import lose_response, refuse

import holdfast
from holdfast import Increment, _clock, _limits, _reads
from holdfast._blocking import BlockingRuntime
from holdfast._runtime import run
from holdfast._session import WINDOW, Session, Ticket
from holdfast.v1 import common_pb2 as common
from holdfast.v1 import kv_pb2 as kv


def tags(fake):
    return [(r.session.client_id, r.session.seq) for r in fake.requests["Kv/Increment"]]


def test_retry_keeps_its_id_and_number(fake, client):
    fake.faults["Kv/Increment"] += [lose_response(), refuse("NO_QUORUM"), lose_response()]
    assert client.increment("a") == 1
    assert tags(fake) == tags(fake)[:1] * 4


def test_first_write_to_a_range_survives_an_unknown_attempt(fake, client):
    client.increment("a")
    fake.faults["Kv/Increment"].append(refuse("OUTCOME_UNKNOWN", outcome_unknown=True))
    assert client.increment("b") == 1
    assert len(set(tags(fake)[1:])) == 1


def test_write_that_did_not_run_moves_to_a_new_session(fake, client):
    client.increment("a")
    fake.expire_sessions()
    assert client.increment("a") == 2
    assert tags(fake)[0][0] != tags(fake)[-1][0]


@pytest.mark.parametrize("event", ["expire_sessions", "recreate_keyspace"])
def test_write_that_may_have_run_is_unknown_once_its_session_is_gone(fake, client, event):
    fake.faults["Kv/Increment"].append(lose_response(then=getattr(fake, event)))
    with pytest.raises(holdfast.OutcomeUnknown):
        client.increment("a")
    assert fake.executed[b"a"] == 1
    assert client.increment("a") == 2


def test_retry_does_not_use_a_session_that_another_thread_opened_in_a_new_keyspace(fake, client):
    def recreate_and_write():
        fake.recreate_keyspace()
        client.increment("another key")

    fake.faults["Kv/Increment"].append(lose_response(then=recreate_and_write))
    with pytest.raises(holdfast.OutcomeUnknown):
        client.increment("a")
    assert fake.executed == {b"a": 1, b"another key": 1}


def test_rejection_does_not_settle_an_earlier_attempt(fake, client):
    fake.faults["Kv/Increment"] += [refuse("PERMISSION_DENIED")]
    with pytest.raises(holdfast.PermissionDenied):
        client.increment("a")
    fake.faults["Kv/Increment"] += [lose_response(), refuse("PERMISSION_DENIED")]
    with pytest.raises(holdfast.OutcomeUnknown, match="PERMISSION_DENIED"):
        client.increment("a")


def test_lost_open_does_not_make_the_write_unknown(fake, client):
    fake.faults["Session/Open"] += [lose_response()] * 100
    with pytest.raises(holdfast.Unavailable):
        client.increment("a", timeout=0.2)
    assert not fake.requests["Kv/Increment"]


def test_overload_is_reported_if_the_advice_exceeds_the_timeout(fake, client):
    fake.faults["Kv/Increment"].append(refuse("OVERLOADED", retry_after_ms=9000))
    with pytest.raises(holdfast.Overloaded) as caught:
        client.increment("a")
    assert caught.value.retry_after == 9


@pytest.mark.parametrize("flavor", ["sync"])
def test_interrupted_write_is_passed_by_the_watermark(fake, client):
    returned = threading.Event()

    def interrupt(run, context):
        os.kill(os.getpid(), signal.SIGINT)
        returned.wait(5)
        return run()

    fake.faults["Kv/Increment"].append(interrupt)
    # A process that was started in the background ignores the signal.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        client.increment("a")
    signal.signal(signal.SIGINT, previous)
    returned.set()
    client.increment("a")
    tag = fake.requests["Kv/Increment"][-1].session
    assert (tag.seq, tag.watermark) == (2, 2)


def test_number_beyond_the_window_waits_for_the_oldest_write():
    def begin(ticket):
        return run(session.begin(ticket, BlockingRuntime()))

    session, deadline = Session(), _clock.now() + 5
    oldest, others, beyond = Ticket(1, deadline), Ticket(WINDOW - 1, deadline), Ticket(1, deadline)
    assert begin(oldest) and begin(others)
    assert session.tag(others).watermark == oldest.first
    session.finish(others)
    assert not begin(Ticket(1, _clock.now() + 0.02))
    with ThreadPoolExecutor() as pool:
        began = pool.submit(begin, beyond)
        session.finish(oldest)
        assert began.result()
    assert session.tag(beyond).watermark == beyond.first


def test_batch_repeats_only_the_writes_without_a_result(fake, client):
    def lose_second(run, context):
        response = run()
        error = common.ErrorInfo(code=common.ERROR_CODE_OUTCOME_UNKNOWN, outcome_unknown=True)
        response.results[1].CopyFrom(kv.BatchWriteResult(status={"grpc_code": 10, "error": error}))
        return response

    fake.faults["Kv/BatchWrite"].append(lose_second)
    results = client.batch_write([Increment("a1"), Increment("a2"), Increment("b")])
    assert [result.value for result in results] == [1, 1, 1]
    assert [item.seq for item in fake.requests["Kv/BatchWrite"][1].items] == [2, 3]


def test_prefix_delete_is_retried_only_if_it_did_not_run(fake, client):
    fake.faults["Kv/Delete"] += [refuse("NO_QUORUM"), lose_response()]
    with pytest.raises(holdfast.OutcomeUnknown):
        client.delete_prefix("a")
    assert len(fake.requests["Kv/Delete"]) == 2


def test_stalled_attempt_leaves_time_for_another(fake, client):
    fake.faults["Kv/Increment"].append(lambda run, _: (run(), time.sleep(1.6))[0])
    assert client.increment("a", timeout=1.5) == 1


@pytest.mark.parametrize(("listens", "reason"), [(False, "refused"), (True, "no response")])
def test_write_to_an_unreachable_endpoint_is_not_unknown(listens, reason):
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if listens:
            port.listen()
        with (
            holdfast.connect(f"127.0.0.1:{port.getsockname()[1]}", timeout=0.4) as client,
            pytest.raises(holdfast.Unavailable, match=reason) as caught,
        ):
            client.delete_prefix("a")
    assert not caught.value.outcome_unknown


def test_proxy_is_not_used_for_loopback(fake, monkeypatch):
    with socket.socket() as proxy:
        proxy.bind(("127.0.0.1", 0))
        monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setenv("no_grpc_proxy", "")
        monkeypatch.delenv("no_proxy", raising=False)
        with holdfast.connect(fake.addresses, timeout=2) as client:
            assert client.increment("a") == 1


@pytest.mark.parametrize("flavor", ["sync"])
def test_batch_get_does_not_go_through_all_keys_for_each_request(fake, client, monkeypatch):
    class Key(bytes):
        hashed = 0

        def __hash__(self):
            Key.hashed += 1
            return super().__hash__()

    monkeypatch.setattr(_limits, "BATCH_OPERATIONS_MAX", 2)
    keys = [Key(b"%d" % number) for number in range(100)]
    context = client._scope.context()
    assert run(_reads.batch_get(context, keys, common.ReadOptions(), None)) == [None] * 100
    assert len(fake.requests["Kv/BatchGet"]) == 50
    assert Key.hashed < 10 * len(keys)
