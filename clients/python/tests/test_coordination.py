"""Guards, updates, elections and semaphores against a real cluster, with both clients."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import until
from fake import lose_response, refuse

import holdfast
from holdfast import Compare, Guard, Holder, Leader, Put, _clock, _lease, _watch
from holdfast._context import Context

HOLDS = {
    "lock": lambda db, name: db.lock(name),
    "leadership": lambda db, name: db.election(name).campaign("me"),
    "permit": lambda db, name: db.semaphore(name, 2).acquire(),
}


@pytest.mark.parametrize("kind", HOLDS)
def test_guarded_writes_are_applied_only_while_the_grant_holds(either, name, kind):
    key = f"{name}/key"
    many = [f"{{{name}}}/{number}" for number in range(128)]
    writes = [
        lambda guard: either.put(key, "1", guard=guard),
        lambda guard: either.compare_and_swap(key, "1", "2", guard=guard),
        lambda guard: either.increment(key, guard=guard),
        lambda guard: either.update(key, lambda old: old + b"0", guard=guard),
        lambda guard: either.transact(lambda tx: tx.increment(key), guard=guard),
        lambda guard: either.transact(lambda tx: None, guard=guard),
        lambda guard: either.txn([Compare(key, exists=False)], [], [Put(name, "")], guard=guard),
        lambda guard: either.delete(name, guard=guard),
        lambda guard: either.txn(success=[Put(k, "") for k in many], guard=guard),
        lambda guard: either.transact(lambda tx: list(map(tx.delete, many)), guard=guard),
        lambda guard: either.delete_prefix(f"{name}/other", atomic=True, guard=guard),
    ]
    with HOLDS[kind](either, name) as held:
        for write in writes:
            write(held)
    with HOLDS[kind](either, name):
        for write in writes:
            with pytest.raises(holdfast.LockLost):
                write(Guard.parse(str(held.guard)))
    assert [(entry.key.decode(), entry.value) for entry in either.scan(name)] == [(key, b"31")]


def test_guarded_write_uses_the_session_of_the_guard(fake, client):
    guard = Guard("lock", 7, 1, b"lock")
    client.put("key", "v", guard=guard)
    fake.faults["Kv/Put"] += [lose_response(), refuse("LOCK_NOT_HELD")]
    with pytest.raises(holdfast.LockLost):
        client.put("key", "v", guard=guard)
    client.close()
    assert [request.key for request in fake.requests["Session/Open"]] == [b"lock"]
    assert [request.range_id for request in fake.requests["Session/Close"]] == [1000 + ord("l")]


def test_writes_keep_the_expiry_on_request(either, name):
    def twice(tx):
        tx.put(key, "5", lease=lease.id)
        tx.put(key, "6", keep_expiry=True)

    key = f"{{{name}}}"
    with either.lease(key, ttl=60) as lease:
        with pytest.raises(holdfast.ConditionFailed):
            either.put(key, "0", keep_expiry=True)
        with pytest.raises(holdfast.FailedPrecondition):
            either.transact(lambda tx: tx.put(key, "0", keep_expiry=True))
        either.transact(twice)
        either.put(key, "1", keep_expiry=True)
        either.compare_and_swap(key, "1", "2", keep_expiry=True)
        assert not either.batch_write([Put(key, "3", keep_expiry=True)])[0].error
        either.transact(lambda tx: tx.put(key, "4", keep_expiry=True))
        assert either.update(key, lambda old: old + b"2") == b"42"
        assert either.get(key).lease_id == lease.id


def test_update_runs_again_after_a_conflict(either, db, name):
    seen = []

    def append(old):
        seen.append(old)
        if len(seen) < 3:
            db.increment(name)
        return (old or b"") + b"!"

    assert either.update(name, append) == b"2!" == db.get(name).value
    assert seen == [None, b"1", b"2"]
    with pytest.raises(holdfast.Invalid, match="result of the function"):
        either.update(name, lambda _: None)


def test_lock_shows_its_holder(either, name):
    with either.lock(name, value="me") as lock:
        state = either.inspect_lock(name)
        assert (state.held, state.token, state.value) == (True, lock.token, b"me")
    assert not either.inspect_lock(name).held


def test_candidates_lead_in_turn_and_are_observed(either, db, name):
    election = either.election(name)
    with election.observe() as leaders, ThreadPoolExecutor() as pool:
        assert next(leaders) is None is election.leader()
        with db.election(name).campaign("a") as first:
            with pytest.raises(holdfast.LockHeld):
                election.campaign("late", wait=0.2)
            waiting = pool.submit(election.campaign, "b", wait=30)
            until(lambda: len(list(db.scan(f"election/{{{name}}}/places/"))) == 2)
            assert next(leaders) == election.leader() == Leader(b"a", first.token)
            assert not leaders.wait(0.05)
        with waiting.result() as second:
            assert [next(leaders), next(leaders)] == [None, Leader(b"b", second.token)]
    assert list(db.scan(f"election/{{{name}}}")) == []


def test_semaphore_grants_its_permits_and_no_more(either, name):
    semaphore = either.semaphore(name, 2)
    with semaphore.acquire(value="a") as a, semaphore.try_acquire() as b:
        assert semaphore.try_acquire() is None
        with pytest.raises(holdfast.FailedPrecondition, match="2 permits"):
            either.semaphore(name, 3).acquire()
        until(lambda: semaphore.inspect().waiters == 0)
        holders = (Holder(a.slot, a.token, b"a"), Holder(b.slot, b.token, b""))
        assert semaphore.inspect() == holdfast.SemaphoreState(2, holders, 0)


def test_leadership_is_lost_with_its_key(either, name):
    with pytest.raises(holdfast.LockLost), either.election(name, ttl=3).campaign("") as leadership:
        either.delete(leadership.guard.name)
        assert leadership.lost.wait(30)


def test_requests_during_a_wait_end_with_it(either, db, name, monkeypatch):
    def attempts(context, timeout, *rest, attempts=Context.attempts, **options):
        if context.transport is not db._scope.context().transport:
            timeouts.append(context.timeout if timeout is None else timeout)
        return attempts(context, timeout, *rest, **options)

    def start(*arguments, start=_watch.start):
        holder.release()
        monkeypatch.setattr(Context, "attempts", attempts)
        return start(*arguments)

    timeouts, holder = [], db.election(name).campaign("a")
    monkeypatch.setattr(_watch, "start", start)
    with either.election(name).campaign("b", wait=25):
        assert len(timeouts) >= 3 and max(timeouts) <= 25


@pytest.mark.parametrize(
    ("failure", "error"),
    [(holdfast.Deadline, holdfast.LockHeld), (holdfast.Unavailable, holdfast.Unavailable)],
)
def test_party_does_not_join_again_after_its_wait(either, db, name, monkeypatch, failure, error):
    async def start(*_):
        monkeypatch.setattr(_clock, "now", lambda now=_clock.now: now() + 20)
        raise failure("no response")

    def grant(*arguments, grant=_lease.grant):
        grants.append(arguments)
        return grant(*arguments)

    with db.election(name, ttl=600).campaign("a"):
        grants = []
        monkeypatch.setattr(_watch, "start", start)
        monkeypatch.setattr(_lease, "grant", grant)
        with pytest.raises(error):
            either.election(name, ttl=600).campaign("b", wait=20)
    assert len(grants) == 1
