"""A real cluster on free loopback ports, run by `holdfast local`."""

import contextlib
import os
import random
import socket
import subprocess
import tempfile
import time
from pathlib import Path

# Below the ports that the kernel assigns to outgoing connections.
PORT_BASES = range(20000, 30000, 30)


class Cluster:
    def __init__(self, directory, nodes):
        self.directory = directory
        self.base = _free_port_base(nodes)
        self.addresses = [f"127.0.0.1:{self.base + node}" for node in range(1, nodes + 1)]
        self.certs = directory / ".cluster" / "certs"

    def cli(self, *arguments):
        """Runs `holdfast`, which finds the cluster in its working directory."""
        environment = {k: v for k, v in os.environ.items() if not k.startswith("HOLDFAST_")}
        environment["HOME"] = environment["XDG_CONFIG_HOME"] = str(self.directory)
        command = [os.environ["HOLDFAST_BINARY"], *map(str, arguments)]
        done = subprocess.run(
            command, cwd=self.directory, env=environment, capture_output=True, text=True, timeout=90
        )
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout.strip()


@contextlib.contextmanager
def running(*options, nodes=3):
    with tempfile.TemporaryDirectory(prefix="holdfast-") as directory:
        cluster = Cluster(Path(directory), nodes)
        try:
            cluster.cli("local", "start", "--nodes", nodes, "--port-base", cluster.base, *options)
            yield cluster
        finally:
            cluster.cli("local", "stop")


def until(holds):
    deadline = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.002)


def _free_port_base(nodes):
    for base in random.sample(PORT_BASES, 100):
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in (base + kind + node + 1 for kind in (0, 10, 20) for node in range(nodes)):
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return base
    raise RuntimeError("found no free ports")
