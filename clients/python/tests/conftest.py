import os
import uuid

import bridge
import pytest
from cluster import running
from fake import Fake

import holdfast


@pytest.fixture
def fake():
    fake = Fake()
    yield fake
    fake.server.stop(None).wait()


@pytest.fixture(params=bridge.FLAVORS)
def flavor(request):
    return request.param


@pytest.fixture
def client(fake, flavor):
    """A client of the fake server, of each flavor."""
    with bridge.connect(flavor, fake.addresses, timeout=5) as client:
        yield client


@pytest.fixture(scope="session")
def binary():
    if "HOLDFAST_BINARY" not in os.environ:
        pytest.skip("HOLDFAST_BINARY is not set")


@pytest.fixture(scope="session")
def cluster(binary):
    with running() as cluster:
        yield cluster


@pytest.fixture
def db(cluster):
    """A client of the real cluster."""
    with holdfast.connect(cluster.addresses, timeout=30) as db:
        yield db


@pytest.fixture
def either(cluster, flavor):
    """A client of the real cluster, of each flavor."""
    with bridge.connect(flavor, cluster.addresses, timeout=30) as db:
        yield db


@pytest.fixture(scope="session")
def keyspace(cluster):
    cluster.cli("keyspace", "create", "wide", "--ranges", 4, "--splits", "auto", "--timeout", "60s")
    return "wide"


@pytest.fixture
def wide(db, keyspace):
    """A client of a keyspace with several ranges."""
    return db.with_keyspace(keyspace)


@pytest.fixture
def either_wide(either, keyspace):
    """A client of a keyspace with several ranges, of each flavor."""
    return either.with_keyspace(keyspace)


@pytest.fixture
def name():
    """A name that no other test uses."""
    return uuid.uuid4().hex


def pytest_unconfigure(config):
    """Ends the output with the summary line that all of the repository's test suites print."""
    if reporter := config.pluginmanager.get_plugin("terminalreporter"):
        passed, failed, errors, skipped = (
            len(reporter.stats.get(kind, ())) for kind in ("passed", "failed", "error", "skipped")
        )
        reporter.write_line(f"{passed} passed, {failed + errors} failed, {skipped} skipped")
