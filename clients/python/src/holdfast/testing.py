"""A throwaway Holdfast server for tests, with a keyspace of several ranges for each test.

    from holdfast.testing import Server

    with Server() as server, server.keyspace() as keyspace:
        with keyspace.connect() as db:
            db.put("greeting", "hello")

With pytest, use the fixtures `holdfast_client`, `holdfast_keyspace` and `holdfast_server` instead.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import grpc
from google.protobuf.message import Message

from . import Client, connect
from .errors import Invalid
from .v1 import cluster_pb2 as cluster

__all__ = ["Keyspace", "Server", "ServerError"]

_TIMEOUT = 60.0
_POLL_INTERVAL = 0.01
_RANGE_COUNTS = [2**power for power in range(9)]
_SERVING = re.compile(r" serving client=(\S+) ")
_SETTINGS = [
    # The kernel picks the ports, so servers that start at the same time cannot collide.
    "listen.client=127.0.0.1:0",
    "listen.peer=127.0.0.1:0",
    "listen.http=",
    "runtime.reactors=1",
    "runtime.job_threads=1",
    "disk.read_only_below_bytes=64MiB",
    "disk.recover_above_bytes=96MiB",
]
# The shell becomes the server. Its child cleans up when standard input has a line or is closed,
# which also happens if the test process is killed. While that child is in the server's process
# group, no other process can get the server's ID.
_SUPERVISOR = """
directory=$1; shift
exec 3<&0
{
  read -r _ <&3
  kill -KILL $$
  rm -rf "$directory" || { sleep 1; rm -rf "$directory"; }
} &
exec "$@" </dev/null >>"$directory/log" 2>&1 3<&-
"""


class ServerError(RuntimeError):
    """The test server was not found, did not start, or has failed."""


@dataclasses.dataclass(frozen=True)
class Keyspace:
    """A keyspace of a test server. Pass both fields to `connect` of `holdfast.aio`, for example."""

    endpoints: str
    name: str

    def connect(self) -> Client:
        """Returns a new synchronous client of this keyspace."""
        return connect(self.endpoints, keyspace=self.name)


class Server:
    """A running `holdfastd`: one node on a free loopback port, with about 75 MB of temporary files.

    `close` stops it and deletes its data. So does the exit of this process, even by SIGKILL. The
    server does not inherit `HOLDFAST_*` variables.

    Args:
        binary: The `holdfastd` to run. The default is `$HOLDFASTD`, or else the one on the PATH.

    Attributes:
        endpoints: The address to pass to `connect`.

    Raises:
        ServerError: There is no such binary, or it did not start within 60 s.
    """

    def __init__(self, binary: str | os.PathLike[str] | None = None) -> None:
        command = [_find(binary), "--single", *(f"--set={setting}" for setting in _SETTINGS)]
        directory = Path(tempfile.mkdtemp(prefix="holdfast-test-")).absolute()
        self._log = directory / "log"
        self._log.touch()
        command.append(f"--data-dir={directory / 'data'}")
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _SUPERVISOR, "sh", directory, *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={name: value for name, value in os.environ.items() if _is_inherited(name)},
            # A signal to the tests' process group must not prevent the cleanup.
            start_new_session=True,
        )
        self._final_log: str | None = None
        try:
            self.endpoints = self._wait_for_address()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextlib.contextmanager
    def keyspace(self, ranges: int = 4) -> Iterator[Keyspace]:
        """Creates an empty keyspace with a unique name, and drops it at the end of the block.

        With several ranges, tests notice if code relies on one order of revisions for all keys.
        """
        if ranges not in _RANGE_COUNTS:
            raise Invalid(f"ranges must be a power of two from 1 to 256, got {ranges!r}")
        name = f"test-{uuid.uuid4().hex}"
        # Like `default`, the keyspace may split, which affects its limits and the order of events.
        create = cluster.CreateKeyspaceRequest(
            name=name, ranges=ranges, splits=cluster.SPLITS_MANUAL, splits_optional=True
        )
        self._call("CreateKeyspace", create)
        try:
            yield Keyspace(self.endpoints, name)
        finally:
            if self._final_log is None:
                self._call("DropKeyspace", cluster.DropKeyspaceRequest(name=name))

    def log(self) -> str:
        """Returns everything that the server has logged, also after `close`."""
        if self._final_log is not None:
            return self._final_log
        try:
            return self._log.read_text("utf-8", "replace")
        except OSError as error:
            return f"cannot read the log: {error}"

    def close(self) -> None:
        """Stops the server and deletes its data. Further calls do nothing."""
        if self._final_log is None:
            self._final_log = self.log()
            self._process.kill()
            self._process.wait()
            # Closing the pipe is not enough, because a forked child may keep it open.
            self._process.communicate(b"\n", _TIMEOUT)

    def _wait_for_address(self) -> str:
        deadline = time.monotonic() + _TIMEOUT
        while not (serving := _SERVING.search(self.log())):
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise self._error("holdfastd did not start")
            time.sleep(_POLL_INTERVAL)
        return serving[1]

    def _call(self, method: str, request: Message) -> None:
        # Once the server has exited, its port may belong to another one.
        if self._process.poll() is not None:
            raise self._error("holdfastd is not running")
        with grpc.insecure_channel(self.endpoints, [("grpc.enable_http_proxy", 0)]) as channel:
            stub: grpc.UnaryUnaryMultiCallable[bytes, bytes]
            stub = channel.unary_unary(f"/holdfast.v1.Cluster/{method}")
            try:
                stub(request.SerializeToString(), timeout=_TIMEOUT)
            except grpc.RpcError as error:
                raise self._error(f"{method} failed: {error.details()}") from None

    def _error(self, problem: str) -> ServerError:
        code = self._process.poll()
        status = "" if code is None else f" (exit code {code})"
        tail = "\n".join(self.log().splitlines()[-50:])
        return ServerError(f"{problem}{status}; its log ends with:\n{tail}")


def _find(binary: str | os.PathLike[str] | None) -> str:
    wanted = os.fspath(binary or os.environ.get("HOLDFASTD") or "holdfastd")
    if found := shutil.which(wanted):
        return os.path.abspath(found)
    raise ServerError(
        f"cannot find the executable {wanted!r}; install the Holdfast server, "
        "and put holdfastd on the PATH or set HOLDFASTD to its path"
    )


def _is_inherited(variable: str) -> bool:
    """The user's settings could make the server join a real cluster, or notify systemd."""
    return not variable.startswith("HOLDFAST_") and variable != "NOTIFY_SOCKET"
