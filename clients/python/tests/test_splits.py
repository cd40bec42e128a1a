"""No write runs twice or fails because its range splits."""

import pytest
from fake import lose_response, refuse

import holdfast
from holdfast import Increment


def ids(fake):
    return {request.client_id for request in fake.requests["Session/Open"]}


def test_retry_is_recognized_by_the_child(fake, client):
    fake.faults["Kv/Increment"].append(lose_response(then=lambda: fake.split(b"a")))
    assert client.increment("a") == 1
    assert client.increment("a") == 2
    assert len(fake.requests["Session/Open"]) == 1


def test_first_write_to_a_new_child_opens_the_session_without_waiting(fake, client):
    client.increment("a")
    fake.split(b"b")
    fake.split(b"c")
    assert client.increment("b", timeout=1) == 1
    assert [result.value for result in client.batch_write([Increment("c")], timeout=1)] == [1]
    assert len(ids(fake)) == 1


def test_write_in_doubt_survives_the_refusal_to_open_an_inherited_session(fake, client):
    client.increment("a")
    fake.faults["Kv/Increment"].append(refuse("OUTCOME_UNKNOWN", outcome_unknown=True))
    fake.faults["Session/Open"].append(lose_response(then=lambda: fake.split(b"b")))
    assert client.increment("b") == 1
    assert len(ids(fake)) == 1


def test_first_session_is_replaced_if_the_child_has_inherited_it(fake, client):
    fake.faults["Session/Open"].append(lose_response(then=lambda: fake.split(b"a")))
    assert client.increment("a") == 1
    assert len(ids(fake)) == 2


def test_session_that_has_ended_in_the_child_only_is_replaced(fake, client):
    client.increment("a")
    fake.split(b"a")
    [ended] = fake.inherited
    del fake.sessions[ended]
    assert client.increment("a", timeout=1) == 2
    assert len(ids(fake)) == 2


def test_retry_does_not_run_in_a_child_of_a_new_keyspace(fake, client):
    def recreate_and_split():
        fake.recreate_keyspace()
        fake.split(b"a")

    fake.faults["Kv/Increment"].append(lose_response(then=recreate_and_split))
    with pytest.raises(holdfast.OutcomeUnknown):
        client.increment("a")
    assert fake.executed[b"a"] == 1


def test_batch_over_many_ranges_opens_them_in_few_rounds(fake, client):
    results = client.batch_write([Increment(bytes([first])) for first in range(200)], timeout=30)
    assert [result.value for result in results] == [1] * 200
    assert len(fake.requests["Kv/BatchWrite"]) == 3
