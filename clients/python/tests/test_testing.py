"""The throwaway server of `holdfast.testing`, and its pytest fixtures."""

import collections
import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

import holdfast
from holdfast.testing import Server, ServerError

SOURCE = Path(__file__).resolve().parents[1] / "src"
README = SOURCE.parent / "README.md"

FAILING_TEST = """
import time

def test_fails(holdfast_server, holdfast_keyspace):
    earlier = len(holdfast_server.log())
    with holdfast_server.keyspace():
        pass
    while "deleted the replica" not in holdfast_server.log()[earlier:]:
        time.sleep(0.01)
    assert False
"""


@pytest.fixture(scope="module")
def holdfastd(binary):
    return Path(os.environ["HOLDFAST_BINARY"]).with_name("holdfastd")


@pytest.fixture(scope="module")
def server(holdfastd):
    with Server(holdfastd) as server:
        yield server


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The directory of temporary files, also for child processes."""
    directory = tmp_path / "with space"
    directory.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(directory))
    monkeypatch.setenv("TMPDIR", str(directory))
    monkeypatch.setenv("PYTHONPATH", str(SOURCE))
    return directory


def connection(endpoints):
    host, port = endpoints.split(":")
    return socket.create_connection((host, int(port)), timeout=60)


def wait_until_closed(connection):
    with connection, contextlib.suppress(ConnectionResetError):
        while connection.recv(4096):
            pass


def run_pytest(directory, source):
    (directory / "test_user.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-p", "pytest_holdfast", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120)
    return done.stdout + done.stderr


def test_keyspaces_are_isolated_and_have_several_ranges(server):
    with server.keyspace() as default, server.keyspace(ranges=8) as wide:
        for keyspace, ranges in ((default, 4), (wide, 8)):
            with keyspace.connect() as db:
                puts = [db.put(f"key/{number}", "", if_absent=True) for number in range(64)]
            # Each range counts its own revisions.
            assert max(collections.Counter(put.revision for put in puts).values()) == ranges
    with default.connect() as db, pytest.raises(holdfast.UnknownKeyspace):
        db.get("key/0")


def test_bad_number_of_ranges_is_rejected(server):
    with pytest.raises(holdfast.Invalid, match="from 1 to 256, got 3"), server.keyspace(ranges=3):
        pass


def test_server_on_the_path_ignores_settings_and_leaves_nothing(holdfastd, temporary, monkeypatch):
    monkeypatch.delenv("HOLDFASTD", raising=False)
    monkeypatch.setenv("PATH", str(holdfastd.parent), prepend=os.pathsep)
    monkeypatch.setenv("HOLDFAST_TLS__DIR", "missing")
    with Server() as server:
        open_connection = connection(server.endpoints)
        assert sum(path.stat().st_size for path in temporary.rglob("*")) < 80e6
    assert list(temporary.iterdir()) == []
    wait_until_closed(open_connection)
    assert server.endpoints in server.log()


def test_killed_process_leaves_nothing(holdfastd, temporary):
    program = (
        "import sys, holdfast.testing\n"
        "server = holdfast.testing.Server(sys.argv[1])\n"
        "assert 'pytest' not in sys.modules\n"
        "print(server.endpoints, flush=True)\n"
        "input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", program, holdfastd]
    with subprocess.Popen(command, start_new_session=True, **pipes) as process:
        open_connection = connection(process.stdout.readline())
        os.killpg(process.pid, signal.SIGKILL)
    wait_until_closed(open_connection)
    deadline = time.monotonic() + 60
    while any(temporary.iterdir()):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_missing_or_broken_binary_is_explained(tmp_path, temporary):
    binary = tmp_path / "holdfastd"
    with pytest.raises(ServerError, match="put holdfastd on the PATH or set HOLDFASTD"):
        Server(binary)
    binary.write_text("#!/bin/sh\necho cannot start >&2; exit 7\n")
    binary.chmod(0o755)
    with pytest.raises(ServerError, match=r"did not start \(exit code 7\).*\ncannot start"):
        Server(binary)
    assert list(temporary.iterdir()) == []


def test_crash_of_the_server_is_reported(holdfastd, temporary):
    with Server(holdfastd) as server:
        server._process.kill()
        server._process.wait()
        with pytest.raises(ServerError, match=r"not running \(exit code -9\)"), server.keyspace():
            pass
    assert list(temporary.iterdir()) == []


def test_fixtures_isolate_tests_and_show_the_log(holdfastd, tmp_path, temporary, monkeypatch):
    monkeypatch.setenv("HOLDFASTD", str(holdfastd))
    examples = re.search(r"^```py\n(.*?)^```", README.read_text(), re.M | re.S)[1]
    output = run_pytest(tmp_path, examples + FAILING_TEST)
    assert "1 failed, 2 passed" in output
    assert "deleted the replica" in output.partition("Captured holdfastd")[2]
    assert list(temporary.iterdir()) == []


@pytest.mark.usefixtures("temporary")
def test_plugin_imports_nothing_into_other_tests(tmp_path):
    source = """
import sys

def test_modules():
    assert sys.modules.keys() & {"pytest_holdfast", "holdfast", "grpc"} == {"pytest_holdfast"}
"""
    assert "1 passed" in run_pytest(tmp_path, source)
