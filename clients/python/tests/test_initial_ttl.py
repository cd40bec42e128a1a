"""TTLs that apply only if a write creates its key, and TTLs of increments."""

import pytest
from fake import refuse

import holdfast
from holdfast import Increment, Put


def guarded_increment(db, key, **ttl):
    with db.lock(key) as lock:
        return db.increment(key, guard=lock, **ttl)


INCREMENTS = {
    "increment": lambda db, key, **ttl: db.increment(key, **ttl),
    "guarded": guarded_increment,
    "txn": lambda db, key, **ttl: db.txn(success=[Increment(key, **ttl)]).results[0].value,
    "batch": lambda db, key, **ttl: db.batch_write([Increment(key, **ttl)])[0].value,
    "transact": lambda db, key, **ttl: db.transact(lambda tx: tx.increment(key, **ttl)),
}
WRITES = INCREMENTS | {
    "put": lambda db, key, **ttl: db.put(key, "1", **ttl),
    "put in txn": lambda db, key, **ttl: db.txn(success=[Put(key, "1", **ttl)]),
    "put in batch": lambda db, key, **ttl: db.batch_write([Put(key, "1", **ttl)]),
    "put in transact": lambda db, key, **ttl: db.transact(lambda tx: tx.put(key, "1", **ttl)),
    "update": lambda db, key, **ttl: db.update(key, lambda _: "1", **ttl),
}
STEPS = {
    "put": lambda tx, key: tx.put(key, "1"),
    "put ttl": lambda tx, key: tx.put(key, "1", ttl=2000),
    "put initial": lambda tx, key: tx.put(key, "1", initial_ttl=3000),
    "put keep": lambda tx, key: tx.put(key, "1", keep_expiry=True),
    "add": lambda tx, key: tx.increment(key),
    "add ttl": lambda tx, key: tx.increment(key, ttl=4000),
    "add initial": lambda tx, key: tx.increment(key, initial_ttl=5000),
    "delete": lambda tx, key: tx.delete(key),
    "delete prefix": lambda tx, key: tx.delete_prefix(key),
}


@pytest.mark.parametrize("write", WRITES)
def test_initial_ttl_applies_only_on_creation(either, name, write):
    WRITES[write](either, name, initial_ttl=600)
    created = either.get(name)
    WRITES[write](either, name, initial_ttl=6000)
    assert created.expires_at
    assert (either.get(name).version, either.get(name).expires_at) == (2, created.expires_at)
    either.put(name, "1")
    WRITES[write](either, name, initial_ttl=1)
    assert either.get(name).expires_at is None


@pytest.mark.parametrize("write", INCREMENTS)
def test_ttl_of_an_increment_replaces_the_expiry(db, name, write):
    assert INCREMENTS[write](db, name, ttl=600) == 1
    created = db.get(name)
    assert INCREMENTS[write](db, name, ttl=6000) == 2
    assert db.get(name).expires_at > created.expires_at + 5000


@pytest.mark.parametrize("write", INCREMENTS)
def test_increment_with_a_ttl_keeps_the_lease(db, name, write):
    with db.lease(name, ttl=60) as lease:
        db.put(name, "1", lease=lease)
        assert INCREMENTS[write](db, name, ttl=600) == 2
        assert db.get(name).lease_id == lease.id


@pytest.mark.parametrize(
    "run",
    [
        ["put lease", "add ttl"],
        ["put keep", "add ttl"],
        ["put initial", "add ttl"],
        ["add ttl", "put keep"],
    ],
)
def test_put_that_would_need_a_ttl_and_a_lease_is_refused(db, name, run):
    with db.lease(name, ttl=60) as lease:
        steps = STEPS | {"put lease": lambda tx, key: tx.put(key, "1", lease=lease)}
        db.put(name, "7", lease=lease)
        with pytest.raises(holdfast.Invalid, match="has a lease"):
            db.transact(lambda tx: [steps[step](tx, name) for step in run])
        assert (db.get(name).value, db.get(name).lease_id) == (b"7", lease.id)


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("first", STEPS)
def test_writes_of_one_run_act_as_they_would_one_by_one(db, name, exists, first):
    def outcome(key, runs):
        if exists:
            db.put(key, "7", ttl=1000)
        for run in runs:
            try:
                db.transact(lambda tx, run=run: [STEPS[step](tx, key) for step in run])
            except holdfast.FailedPrecondition:
                return "refused"
        entry = db.get(key)
        return entry and (entry.value, entry.expires_at and round(entry.expires_at - now, -3))

    db.put(f"{name}/clock", "", ttl=1000)
    now = db.get(f"{name}/clock").expires_at - 1000
    for second in STEPS:
        apart = outcome(f"{name}/{second}/apart", [[first], [second]])
        # A later write may replace a put that the commit would have refused.
        if exists or first != "put keep":
            assert outcome(f"{name}/{second}/merged", [[first, second]]) == apart, second


def test_older_server_gets_a_ttl_that_it_rejects(fake, client):
    for method, write in (("Kv/Put", "put"), ("Kv/Increment", "increment")):
        fake.faults[method].append(refuse("INVALID"))
        with pytest.raises(holdfast.Invalid, match="upgrade it to use initial_ttl"):
            WRITES[write](client, "k", initial_ttl=1)
        [sent] = fake.requests[method]
        assert (sent.HasField("ttl_ms"), sent.ttl_ms, sent.initial_ttl_ms) == (True, 0, 1000)
