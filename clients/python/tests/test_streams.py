"""Watches and scans resume without a gap or a duplicate."""

import threading

import pytest
from cluster import until
from fake import Fake

import holdfast
from holdfast.v1 import kv_pb2 as kv

CREATED = kv.WatchResponse(created=True, resume_token=b"start")


def events(*keys, **fields):
    puts = [kv.WatchEvent(kind="KIND_PUT", entry={"key": key}) for key in keys]
    return kv.WatchResponse(events=puts, **fields)


def test_watch_discards_an_incomplete_revision_when_it_resumes(fake, client):
    first_part = events(b"a", more=True)
    fake.streams += [[CREATED, first_part], [CREATED, first_part, events(b"b", resume_token=b"1")]]
    with client.watch(prefix="") as watch:
        assert (next(watch).entry.key, watch.resume_token) == (b"a", b"start")
        assert (next(watch).entry.key, watch.resume_token) == (b"b", b"1")
    assert [r.create.resume_token for r in fake.requests["Kv/Watch"]] == [b"", b"start"]


def test_compacted_watch_stays_stopped(fake, client):
    error = {"code": "ERROR_CODE_COMPACTED", "bound": 9}
    fake.streams.append([CREATED, kv.WatchResponse(canceled=True, cancel_error=error)])
    watch = client.watch("a")
    for _ in range(2):
        with pytest.raises(holdfast.Compacted) as caught:
            next(watch)
        assert caught.value.oldest == 9


def test_watch_without_a_position_does_not_restart_from_now(fake, client):
    fake.streams.append([kv.WatchResponse(created=True), events(b"a")])
    with pytest.raises(holdfast.StreamLost):
        next(client.watch(prefix="a"))


def test_watch_that_cannot_start_is_retried_before_it_returns(
    fake: Fake, client: holdfast.Client
) -> None:
    refusal = kv.WatchResponse(canceled=True, cancel_error={"code": "ERROR_CODE_OVERLOADED"})
    fake.streams += [[kv.WatchResponse(created=True), refusal], [CREATED]]
    with client.watch(prefix="a") as watch:
        assert watch.resume_token == b"start"


def test_scan_resumes_with_its_token_and_the_rest_of_its_limit(fake, client):
    for key in (b"a", b"b"):
        fake.streams.append([kv.ScanResponse(entries=[{"key": key}], resume_token=key)])
    assert [entry.key for entry in client.scan(limit=2)] == [b"a", b"b"]
    assert [(r.resume_token, r.limit) for r in fake.requests["Kv/Scan"]] == [(b"", 2), (b"a", 1)]


def test_groups_are_whole_revisions_and_their_tokens_never_skip(fake, client):
    def part(*revisions, **fields):
        puts = [kv.WatchEvent(kind="KIND_PUT", entry={"revision": one}) for one in revisions]
        return kv.WatchResponse(events=puts, **fields)

    fake.streams.append([CREATED, part(1, more=True), part(1, 2, resume_token=b"2")])
    with client.watch(prefix="") as watch:
        groups = [next(watch.groups()), watch.poll_group(5)]
    seen = [(group.revision, len(group.events), group.resume_token) for group in groups]
    assert seen == [(1, 2, b"start"), (2, 1, b"2")]


def test_unreachable_watch_is_closed_with_a_warning(either):
    def streams():
        return [thread for thread in threading.enumerate() if thread.name == "holdfast-stream"]

    with pytest.warns(ResourceWarning, match="watch"):
        assert either.watch("quiet").poll(0) is None
        until(lambda: not streams() and either.get("quiet") is None)
