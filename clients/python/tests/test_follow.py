"""What `follow` requests for each state, and what it reports while it has none."""

import threading
import time

import pytest
from cluster import until
from fake import refuse

import holdfast
from holdfast import Delete, Put, _reads
from holdfast.v1 import kv_pb2 as kv

CREATED = kv.WatchResponse(created=True)


@pytest.fixture
def gate(fake):
    """Returns events for which streams and faults can wait, and sets them after the test."""
    events = []
    yield lambda: events.append(threading.Event()) or events[-1]
    for event in events:
        event.set()


def scan(revision):
    entries = [{"key": b"p/k", "revision": revision}]
    return [kv.ScanResponse(snapshot=True, watch_token=b"scan", entries=entries)]


def put(revision):
    events = [{"kind": "KIND_PUT", "entry": {"key": b"p/k", "revision": revision}}]
    return kv.WatchResponse(events=events, resume_token=b"%d" % revision)


def differs(then=lambda: None):
    return lambda *_: then() or kv.TxnResponse()


def revision_of(state):
    [entry] = state
    return entry.revision


def test_changes_need_no_further_scan(either_wide, wide, name, monkeypatch):
    def collect(*arguments, collect=_reads.collect, **options):
        scans.append(None)
        return collect(*arguments, **options)

    scans = []
    monkeypatch.setattr(_reads, "collect", collect)
    # A busy machine may deliver the events of another range late.
    monkeypatch.setattr("holdfast._mirror._EVENT_WAIT", 10)
    monkeypatch.setattr("holdfast._mirror._CONFIRMATIONS_MAX", 10)
    keys = [f"{name}/{number}" for number in range(8)]
    with either_wide.follow(name) as states:
        assert next(states) == []
        for steps in (
            [Put(key, "1") for key in keys],
            [Put(keys[0], "2", ttl=600), *map(Delete, keys[4:])],
            list(map(Delete, keys[:4])),
        ):
            wide.txn(success=steps)
            assert states.poll(30) == list(wide.scan(name))
            assert states.status == holdfast.FollowStatus(outdated=False, since=None, error=None)
    assert len(scans) == 1


def test_confirmation_has_one_compare_and_nothing_else(fake, client, gate):
    fake.streams += [scan(1), [CREATED, put(2), gate().wait]]
    with client.follow("p/") as states:
        assert [revision_of(next(states)) for _ in range(2)] == [1, 2]
    [request] = fake.requests["Kv/Txn"]
    [compare] = request.compares
    assert request == kv.TxnRequest(keyspace="default", compares=[compare])
    assert (compare.key, compare.interval.end, compare.interval.digest.count) == (b"p/", b"p0", 1)


def test_copy_that_is_not_confirmed_is_replaced_by_a_scan(fake, client, gate):
    fake.streams += [scan(1), [CREATED, put(2), gate().wait], scan(3)]
    fake.faults["Kv/Txn"].append(differs())
    with client.follow("p/") as states:
        assert [revision_of(next(states)) for _ in range(2)] == [1, 3]
    assert len(fake.requests["Kv/Txn"]) == 1


def test_third_failed_confirmation_leads_to_a_scan(fake, client, gate, monkeypatch):
    monkeypatch.setattr("holdfast._mirror._EVENT_WAIT", 10)
    gates = [gate() for _ in range(3)]
    later = [item for n, one in enumerate(gates) for item in (one.wait, put(3 + n))]
    fake.streams += [scan(1), [CREATED, put(2), *later, gate().wait], scan(9)]
    fake.faults["Kv/Txn"] += [differs(one.set) for one in gates]
    with client.follow("p/") as states:
        assert [revision_of(next(states)) for _ in range(2)] == [1, 9]
    assert len(fake.requests["Kv/Txn"]) == 3


@pytest.mark.parametrize("code", ["MALFORMED", "FAILED_PRECONDITION"])
def test_server_that_refuses_the_compare_gets_only_scans(fake, client, gate, code):
    for revision in (1, 2):
        fake.streams += [scan(revision), [CREATED, put(revision + 1), gate().wait]]
    fake.streams.append(scan(3))
    fake.faults["Kv/Txn"].append(refuse(code))
    with client.follow("p/") as states:
        assert [revision_of(next(states)) for _ in range(3)] == [1, 2, 3]
    assert len(fake.requests["Kv/Txn"]) == 1


def test_idle_confirmation_notices_a_change_without_an_event(fake, client, gate, monkeypatch):
    monkeypatch.setattr("holdfast._mirror._IDLE_CONFIRMATION_INTERVAL", 0.01)
    scanned = gate()
    fake.streams += [scan(1), [CREATED, gate().wait], [scanned.wait, *scan(2)]]
    fake.faults["Kv/Txn"] += [lambda run, _: run()] * 2 + [differs()]
    with client.follow("p/") as states:
        next(states)
        until(lambda: states.poll(0) is None and len(fake.requests["Kv/Scan"]) == 2)
        assert states.status.outdated
        scanned.set()
        assert revision_of(states.poll(30)) == 2
    assert len(fake.requests["Kv/Txn"]) == 3


def test_failed_idle_confirmation_is_reported_and_repeats_no_state(fake, client, gate, monkeypatch):
    monkeypatch.setattr("holdfast._mirror._IDLE_CONFIRMATION_INTERVAL", 0.01)
    scanned = gate()
    fake.streams += [scan(1), [CREATED, gate().wait], [scanned.wait, *scan(1)]]
    fake.streams.append([CREATED, put(2), gate().wait])
    fake.faults["Kv/Txn"].append(refuse("OVERLOADED", retry_after_ms=60_000))
    with client.follow("p/") as states:
        next(states)
        until(lambda: states.poll(0) is None and states.status.error)
        assert states.status.outdated and isinstance(states.status.error, holdfast.Overloaded)
        scanned.set()
        assert revision_of(next(states)) == 2


def test_refused_idle_confirmation_is_not_repeated(fake, client, gate, monkeypatch):
    monkeypatch.setattr("holdfast._mirror._IDLE_CONFIRMATION_INTERVAL", 0.01)
    fake.streams += [scan(1), [CREATED, gate().wait]] * 2
    fake.faults["Kv/Txn"].append(refuse("MALFORMED"))
    with client.follow("p/") as states:
        next(states)
        until(lambda: states.poll(0) is None and len(fake.requests["Kv/Watch"]) == 2)
        assert states.poll(0.3) is None and not states.status.outdated
    assert (len(fake.requests["Kv/Txn"]), len(fake.requests["Kv/Scan"])) == (1, 2)


def test_poll_times_out_during_a_request_and_the_next_one_gets_its_state(fake, client, gate):
    scanned, confirmed = gate(), gate()
    fake.streams += [[scanned.wait, *scan(1)], [CREATED, put(2), gate().wait]]
    fake.faults["Kv/Txn"].append(lambda run, _: confirmed.wait() and run())
    with client.follow("p/") as states:
        assert states.poll(0) is None and states.status.outdated
        scanned.set()
        assert revision_of(states.poll(30)) == 1 and not states.status.outdated
        begun = time.time()
        until(lambda: states.poll(0) or fake.requests["Kv/Txn"])
        assert states.status.outdated and begun <= states.status.since <= time.time()
        confirmed.set()
        assert revision_of(states.poll(30)) == 2 and not states.status.outdated


def test_broken_watch_is_reported_and_resumes_without_a_repeated_state(fake, client, gate):
    broken, resumed = gate(), gate()
    fake.streams += [scan(1), [CREATED, put(2), broken.wait], [resumed.wait, CREATED, gate().wait]]
    with client.follow("p/") as states:
        assert [revision_of(next(states)) for _ in range(2)] == [1, 2]
        broken.set()
        until(lambda: states.poll(0) is None and states.status.outdated)
        assert isinstance(states.status.error, holdfast.Unavailable)
        resumed.set()
        while states.status.outdated:
            assert states.poll(0.01) is None
        assert states.status.error is None
    assert [watch.create.resume_token for watch in fake.requests["Kv/Watch"]] == [b"scan", b"2"]


def test_outage_is_raised_only_before_the_first_state(fake, client, gate):
    fake.streams += [scan(1), [CREATED, put(2), gate().wait], [gate().wait]]
    fake.faults["Kv/Txn"].append(refuse("OVERLOADED", retry_after_ms=60_000))
    with client.follow("p/") as states:
        next(states)
        until(lambda: states.poll(0) is None and states.status.error)
        assert isinstance(states.status.error, holdfast.Overloaded)
    with (
        holdfast.connect(fake.addresses, timeout=0.1) as impatient,
        impatient.follow("p/") as states,
        pytest.raises(holdfast.Unavailable),
    ):
        next(states)
