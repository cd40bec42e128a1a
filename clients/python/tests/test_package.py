"""The package agrees with the repository, and rejects bad arguments before sending anything."""

import pickle
import re

import pytest

import generate
import holdfast
from holdfast import Compare, Get, Invalid, Put, TooLarge


def test_generated_code_matches_the_proto_files():
    pytest.importorskip("grpc_tools", reason="the pinned grpcio-tools needs Python 3.12 or older")
    committed = {path.name: path.read_text() for path in generate.PACKAGE.glob("*_pb2.py*")}
    assert committed == generate.generate(), "run clients/python/check generate"


def test_version_is_that_of_the_workspace():
    for path in (generate.HERE / "pyproject.toml", generate.PROTO.parent / "Cargo.toml"):
        assert re.search(r'^version = "(.*)"', path.read_text(), re.M)[1] == holdfast.__version__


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
