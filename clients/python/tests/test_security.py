"""TLS, client certificates and tokens against a real node."""

import asyncio
import shutil

import bridge
import pytest
from cluster import running

import holdfast
import holdfast.aio
from holdfast.v1.cluster_pb2 import CreateKeyspaceRequest
from holdfast.v1.cluster_pb2_grpc import ClusterStub


@pytest.fixture(scope="module")
def secure(binary):
    with running("--tls", nodes=1) as cluster:
        cluster.cli("auth", "user", "add", "root")
        cluster.cli("auth", "user", "add", "guest")
        cluster.keys = {user: cluster.cli("auth", "key", "add", user) for user in ("root", "guest")}
        cluster.cli("cert", "client", "root", "--dir", cluster.certs, "--force")
        cluster.cli("auth", "enable")
        yield cluster


def put(cluster, **options):
    with holdfast.connect(cluster.addresses, **{"ca": cluster.certs / "ca.crt", **options}) as db:
        return db.put("k", "v")


def test_certificate_or_token_authenticates(secure):
    cert = secure.certs / "client.crt"
    assert put(secure, cert=cert, key=cert.with_suffix(".key")).revision
    assert put(secure, token=secure.keys["root"]).revision


def test_generated_stubs_create_a_keyspace_with_the_credentials_of_the_client(secure):
    async def token():
        return secure.keys["root"]

    async def create():
        async with holdfast.aio.connect(**options, token=token) as db, db.channel() as channel:
            await ClusterStub(channel).CreateKeyspace(CreateKeyspaceRequest(name="b"), timeout=30)

    options = {"endpoints": secure.addresses, "ca": secure.certs / "ca.crt", "timeout": 30}
    asyncio.run(create())
    with holdfast.connect(**options, token=secure.keys["root"]) as db, db.channel() as channel:
        ClusterStub(channel).CreateKeyspace(CreateKeyspaceRequest(name="a"), timeout=30)
        assert [db.with_keyspace(name).increment("n") for name in "ab"] == [1, 1]


def test_tls_files_are_read_for_each_connection(secure, tmp_path, flavor):
    secure.cli("cert", "ca", "--dir", tmp_path)
    ca = tmp_path / "ca.crt"
    with bridge.connect(flavor, secure.addresses, ca=ca, token=secure.keys["root"]) as db:
        with pytest.raises(holdfast.Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
            db.get("absent")
        ca.write_text("-----BEGIN CERT")
        with pytest.raises(holdfast.Unavailable, match="cannot load CA"):
            db.get("absent", timeout=1.5)
        shutil.copy(secure.certs / "ca.crt", ca)
        assert db.get("absent") is None


def test_missing_rights_have_their_own_errors(secure):
    with pytest.raises(holdfast.Unauthenticated):
        put(secure, token="wrong")
    with pytest.raises(holdfast.PermissionDenied):
        put(secure, token=secure.keys["guest"])


def test_wrong_certificate_is_reported_with_its_reason(secure, tmp_path):
    secure.cli("cert", "ca", "--dir", tmp_path / "other")
    with pytest.raises(holdfast.Unavailable, match="CERTIFICATE_VERIFY_FAILED") as caught:
        put(secure, ca=tmp_path / "other" / "ca.crt")
    assert not caught.value.outcome_unknown
    with pytest.raises(holdfast.Unavailable, match=r"(?i)name"):
        put(secure, server_name="other.example.org")


@pytest.mark.parametrize("kind", [str, str.encode])
@pytest.mark.parametrize("option", ["ca", "cert", "key"])
def test_pem_in_place_of_a_path_is_not_repeated_in_the_error(option, kind):
    pem = kind("-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----\n")
    with pytest.raises(holdfast.Invalid, match=f"{option} must be the path") as caught:
        holdfast.connect("127.0.0.1:1", **{"cert": "app.crt", "key": "app.key", option: pem})
    assert "secret" not in str(caught.value)


def test_password_in_an_endpoint_is_not_repeated_in_the_error():
    with pytest.raises(holdfast.Invalid, match="HOST:PORT") as caught:
        holdfast.connect("https://app:secret@127.0.0.1:1")
    assert "secret" not in str(caught.value)
