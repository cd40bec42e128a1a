"""Connections are replaced when they fail, and get the current credentials."""

import asyncio
import itertools
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import bridge
import pytest
from cluster import until
from fake import refuse

import holdfast
from holdfast._config import Config
from holdfast._connection import Connection, Endpoint
from holdfast._failure import Failure
from holdfast.v1 import kv_pb2 as kv


@pytest.fixture
def single(fake, flavor):
    """A client with one address."""
    with bridge.connect(flavor, fake.addresses[0], timeout=20) as db:
        yield db


def connections(fake):
    return {peer for peer, _ in fake.callers}


def test_failing_connection_is_replaced_and_its_healthy_request_finishes(fake, single):
    def refuse_on_first_connection(run, context):
        return refuse("NO_QUORUM")(run, context) if context.peer() == fake.callers[0][0] else run()

    replaced = threading.Event()
    fake.faults["Lock/Acquire"].append(lambda run, _: (replaced.wait(30), run())[1])
    fake.faults["Kv/Increment"] += [refuse_on_first_connection] * 1000
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(single.lock, "a", ttl=60)
        until(lambda: fake.callers)
        assert single.increment("a") == 1
        replaced.set()
        waiting.result().release()
    assert len(connections(fake)) > 1
    until(lambda: len(single._scope.transports._all.copy().popitem()[1].connections) == 1)


def test_working_connection_is_kept_while_no_other_can_be_made(fake, single, monkeypatch):
    def read_pems(_):
        raise Failure.transient("the files are being replaced")

    single.increment("a")
    monkeypatch.setattr(Connection, "read_pems", read_pems)
    fake.faults["Kv/Increment"] += [refuse("NO_QUORUM")] * 5
    assert single.increment("a", timeout=10) == 2


def test_working_connection_is_used_while_its_successor_hangs(fake, single, monkeypatch):
    single.increment("a")
    target = Config.target
    # A listener that accepts nothing, like a balancer with a full backlog.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        monkeypatch.setattr(Config, "target", lambda self, _, pems: target(self, address, pems))
        monkeypatch.setattr(Endpoint, "patience", 600.0)
        fake.faults["Kv/Increment"] += [refuse("NO_QUORUM")] * 8
        assert single.increment("a") == 2


def test_failing_requests_do_not_dial_without_a_pause(fake, single):
    def fail(_):
        with pytest.raises((holdfast.Unavailable, holdfast.OutcomeUnknown)):
            single.increment("a", timeout=1)

    fake.faults["Session/Open"] += [refuse("NO_QUORUM")] * 10_000
    begun = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(fail, range(8)))
    assert len(connections(fake)) <= 4 + time.monotonic() - begun


def test_wait_stops_once_the_endpoints_lead_to_another_cluster(fake, single):
    fake.faults["Lock/Acquire"] += [
        refuse("NOT_HERE", trailers=[("holdfast-cluster-id", "f")])
    ] * 99
    with pytest.raises(holdfast.WrongCluster):
        single.lock("a")


def test_token_function_is_asked_again_after_a_refusal_or_an_error(fake, flavor):
    tokens = itertools.chain(["old", ""], itertools.repeat("new"))
    options = {"token": lambda: next(tokens), "allow_token_without_tls": True}
    fake.faults["Kv/BatchGet"] += [refuse("UNAUTHENTICATED"), lambda run, _: run()]
    fake.faults["Kv/BatchGet"].append(refuse("UNAUTHENTICATED"))
    with bridge.connect(flavor, fake.addresses, **options) as db:
        assert db.batch_get(["a"]) == [None]
        with pytest.raises(holdfast.Unauthenticated):
            db.batch_get(["a"])
    sent = [metadata["authorization"] for _, metadata in fake.callers]
    assert sent == ["Bearer old", "Bearer new", "Bearer new"]


def test_hung_token_function_stops_no_request_renewal_or_close(fake, flavor):
    def token():
        calls.append(None)
        if len(calls) > 1:
            assert is_over.wait(30)
            calls.clear()
        return "first"

    calls, is_over = [], threading.Event()
    function = token if flavor == "sync" else lambda: asyncio.to_thread(token)
    with bridge.connect(flavor, fake.addresses, token=function, allow_token_without_tls=True) as db:
        db.increment("a")
        with db.lock("a", ttl=6):
            until(lambda: fake.requests["Lock/KeepAlive"])
    is_hung = len(calls) > 1
    is_over.set()
    assert is_hung and fake.requests["Session/Close"]
    assert {metadata["authorization"] for _, metadata in fake.callers} == {"Bearer first"}


def test_first_token_is_awaited_until_the_timeout(fake, flavor):
    is_over = threading.Event()
    token = (lambda: is_over.wait(30)) if flavor == "sync" else asyncio.Event().wait
    with (
        bridge.connect(flavor, fake.addresses, token=token, allow_token_without_tls=True) as db,
        pytest.raises(holdfast.Error, match=r"in time|timeout"),
    ):
        db.increment("a", timeout=0.3)
    is_over.set()
    assert not fake.requests


def test_scan_pins_the_cluster(fake, client):
    fake.streams.append([kv.ScanResponse(header={"cluster_id": b"\x01" * 16})])
    assert list(client.scan()) == []
    client.batch_get(["a"])
    assert fake.callers[0][1]["holdfast-cluster-id"] == "01" * 16


def test_close_closes_the_session_in_each_of_its_ranges(fake, client):
    for key in "abc":
        client.increment(key)
    client.close()
    closed = {(request.range_id, request.client_id) for request in fake.requests["Session/Close"]}
    assert closed == set(fake.sessions) and len(closed) == 3
    with pytest.raises(holdfast.Closed):
        client.increment("a")
