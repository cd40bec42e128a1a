"""The package agrees with the repository, and rejects bad arguments before sending anything."""

import inspect
import pickle
import re

import pytest

import generate
import holdfast
import holdfast.aio
from holdfast import Compare, ComparePrefix, Get, Increment, Invalid, Put, TooLarge

GUARD = holdfast.Guard.parse("lock.42.00000000deadbeef.6a6f62")


def test_generated_code_matches_the_proto_files():
    pytest.importorskip("grpc_tools", reason="the pinned grpcio-tools needs Python 3.12 or older")
    committed = {path.name: path.read_text() for path in generate.PACKAGE.glob("*_pb2*")}
    assert committed == generate.generate(), "run clients/python/check generate"


def test_version_is_that_of_the_workspace():
    for path in (generate.HERE / "pyproject.toml", generate.PROTO.parent / "Cargo.toml"):
        assert re.search(r'^version = "(.*)"', path.read_text(), re.M)[1] == holdfast.__version__


def test_both_flavors_have_the_same_names_and_parameters():
    def describe(item):
        if inspect.isfunction(item):
            parameters = inspect.signature(item).parameters.values()
            return [one.replace(annotation=one.empty) for one in parameters]
        names = [name for name in dir(item) if inspect.isclass(item) and name[0] != "_"]
        return {name: describe(getattr(item, name)) for name in names}

    assert holdfast.aio.__all__ == holdfast.__all__
    for name in holdfast.__all__:
        assert describe(getattr(holdfast.aio, name)) == describe(getattr(holdfast, name)), name


def test_synchronous_methods_do_not_look_async_to_mocks():
    for kind in (holdfast.Client, holdfast.Transaction):
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            assert not inspect.iscoroutinefunction(inspect.unwrap(method)), name


def test_guard_has_one_text_form():
    assert (GUARD.name, GUARD.token, GUARD.holder) == (b"job", 42, 0xDEADBEEF)
    assert str(GUARD) == "lock.42.00000000deadbeef.6a6f62"
    for old, new in (
        ("lock", "key"),
        ("42", "9" * 20),
        ("00de", "de"),
        ("62", "6"),
        ("6a6f62", ""),
    ):
        with pytest.raises(Invalid):
            holdfast.Guard.parse(str(GUARD).replace(old, new))


def test_errors_keep_their_details_when_pickled():
    assert pickle.loads(pickle.dumps(TooLarge("text", 5))).limit == 5


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (Invalid, lambda db: db.put("", "v")),
        (Invalid, lambda db: db.put("k", 5)),
        (Invalid, lambda db: db.put("k", "v", ttl=0)),
        (Invalid, lambda db: db.put("k", "v", ttl=float("nan"))),
        (Invalid, lambda db: db.put("k", "v", ttl=5, lease=1)),
        (Invalid, lambda db: db.put("k", "v", if_absent=True, if_revision=1)),
        (Invalid, lambda db: db.put("k", "v", timeout=61)),
        (Invalid, lambda db: db.increment("k", 2**63)),
        (Invalid, lambda db: db.get("k", level="fast")),
        (Invalid, lambda db: db.batch_get("key")),
        (Invalid, lambda db: db.delete_prefix("")),
        (Invalid, lambda db: db.watch()),
        (Invalid, lambda db: db.batch_write([Get("k")])),
        (Invalid, lambda db: db.txn([Compare("k")])),
        (Invalid, lambda db: db.txn(success=[Put("k", "v", if_absent=True)])),
        (Invalid, lambda db: db.put("k", "v", ttl=5, keep_expiry=True)),
        (Invalid, lambda db: db.put("k", "v", guard=str(GUARD))),
        (Invalid, lambda db: db.put("k", "v", initial_ttl=0.999)),
        (Invalid, lambda db: db.put("k", "v", initial_ttl=5, ttl=5)),
        (Invalid, lambda db: db.put("k", "v", initial_ttl=5, lease=1)),
        (Invalid, lambda db: db.put("k", "v", initial_ttl=5, keep_expiry=True)),
        (Invalid, lambda db: db.increment("k", initial_ttl=5, ttl=5)),
        (Invalid, lambda db: db.batch_write([Increment("k", initial_ttl=0)])),
        (Invalid, lambda db: db.update("k", bytes, initial_ttl=0)),
        (Invalid, lambda db: db.transact(lambda tx: tx.increment("k", ttl=0))),
        (Invalid, lambda db: db.transact(lambda tx: tx.put("k", "v", initial_ttl=0))),
        (Invalid, lambda db: db.transact(lambda tx: tx.delete_prefix(""))),
        (Invalid, lambda db: db.txn([ComparePrefix("k", [None])])),
        (Invalid, lambda db: db.delete_prefix("k", guard=GUARD)),
        (Invalid, lambda db: db.election("")),
        (Invalid, lambda db: db.election("}x")),
        (Invalid, lambda db: db.election(b"\xff")),
        (Invalid, lambda db: db.election("e").campaign("v", wait=-1)),
        (Invalid, lambda db: db.semaphore("s", 1001)),
        (TooLarge, lambda db: db.semaphore("s" * 201, 1)),
        (TooLarge, lambda db: db.election("e").campaign("v" * 1025)),
        (TooLarge, lambda db: db.txn(success=[Get("k")] * 129, guard=GUARD)),
        (TooLarge, lambda db: db.put("k" * 4097, "v")),
        (TooLarge, lambda db: db.put("k", bytes((10 << 20) + 1))),
        (TooLarge, lambda db: db.batch_write([Put("k", bytes(9 << 20))] * 2)),
        (TooLarge, lambda db: db.batch_write([Put("k", "v")] * 1001)),
    ],
)
def test_bad_argument_is_rejected_before_sending(fake, client, error, call):
    with pytest.raises(error):
        call(client)
    assert not fake.requests


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("HOST:PORT", {"endpoints": "http://127.0.0.1:1"}),
        ("must not be empty", {"endpoints": []}),
        ("without TLS", {"token": "secret"}),
        ("ASCII", {"token": "secret\nline", "tls": True}),
        ("cannot load CA", {"ca": __file__}),
        ("together", {"cert": __file__}),
    ],
)
def test_bad_option_is_rejected(fake, text, options):
    with pytest.raises(Invalid, match=text) as caught:
        holdfast.connect(**{"endpoints": fake.addresses, **options})
    assert "secret" not in str(caught.value)
