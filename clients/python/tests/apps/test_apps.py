"""Web applications under uvicorn and gunicorn share a lock and a configuration while nodes fail."""

import collections
import contextlib
import http.client
import itertools
import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import running

import holdfast

HERE = Path(__file__).resolve().parent
GUNICORN = "gunicorn --preload --workers 2 --no-control-socket --bind fd://{fd}"
GUNICORN += " --timeout 600 --graceful-timeout 600"
SERVERS = {
    "uvicorn": "uvicorn --fd {fd} --no-access-log async_app:app",
    "asyncio": f"{GUNICORN} -k uvicorn_worker.UvicornWorker async_app:app",
    "threads": f"{GUNICORN} -k gthread --threads 4 -c sync_hooks.py sync_app:app",
    "gevent": f"{GUNICORN} -k gevent -c sync_hooks.py sync_app:app",
}
WORKERS = 7
CLIENTS_PER_SERVER = 3
PATIENCE = 120


def until(problem):
    """Waits until `problem` returns a false value."""
    deadline = time.monotonic() + PATIENCE
    while found := problem():
        assert time.monotonic() < deadline, found
        time.sleep(0.1)


@contextlib.contextmanager
def serving(command, environment, log):
    """Yields the port of a web server, which must then exit gracefully and without complaints."""
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        port = listener.getsockname()[1]
        process = subprocess.Popen(
            [sys.executable, "-m", *command.format(fd=listener.fileno()).split()],
            cwd=HERE,
            env=environment,
            stdout=output,
            stderr=output,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    try:
        yield port
        process.terminate()
        # uvicorn raises the signal again once it has shut down.
        assert process.wait(PATIENCE) in (0, -signal.SIGTERM)
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        print(f"== {command}\n{log.read_text()}")
    for complaint in ("Traceback", "never retrieved", "never awaited", "was destroyed"):
        assert complaint not in log.read_text()


class Site:
    """The four web servers, seen from outside."""

    def __init__(self, db, ports, journal):
        self.db, self.ports, self.journal = db, ports, journal
        self.versions = map(str, itertools.count(1))
        self.responses = []

    def records(self, *kinds):
        lines = self.journal.read_text().split("\n")[:-1]
        return [record for record in map(json.loads, lines) if record["kind"] in kinds]

    def configure(self):
        """Changes the configuration. Returns the tasks and threads of each worker that saw it."""
        version = next(self.versions)
        self.db.put("config/version", version)

        def seen():
            records = self.records("configuration")
            return {one["pid"]: one["activities"] for one in records if one["value"] == version}

        until(lambda: len(seen()) != WORKERS and f"only {list(seen())} saw version {version}")
        return seen()

    def request(self, server, lock, ttl, timeout):
        client = http.client.HTTPConnection("127.0.0.1", self.ports[server], timeout=PATIENCE)
        with contextlib.closing(client):
            client.request("POST", f"/count?lock={lock}&ttl={ttl}&timeout={timeout}")
            response = client.getresponse()
            self.responses.append((server, response.status, response.read()))

    @contextlib.contextmanager
    def load(self, lock, ttl):
        """Sends concurrent requests. Most have a timeout that is too short to get the lock."""
        stop = threading.Event()

        def send(server):
            while not stop.wait(0.02):
                timeout = random.choice([0.001, 0.01, 0.1, 5]) * random.uniform(1, 5)
                self.request(server, lock, ttl, timeout)

        with ThreadPoolExecutor(len(SERVERS) * CLIENTS_PER_SERVER) as pool:
            clients = [pool.submit(send, server) for server in [*SERVERS] * CLIENTS_PER_SERVER]
            try:
                yield
            finally:
                stop.set()
                for client in clients:
                    client.result()

    def wait_for_progress(self, count):
        """Waits until each server has had `count` more successes and timeouts."""
        wanted = collections.Counter([*itertools.product(SERVERS, (200, 504))] * count)
        start = len(self.responses)
        until(lambda: wanted - collections.Counter(one[:2] for one in self.responses[start:]))

    def wait_until_free(self, lock):
        until(lambda: ((state := self.db.inspect_lock(lock)).held or state.waiters) and state)


def check_mutual_exclusion(site):
    records = site.records("enter", "leave")
    tokens = collections.defaultdict(list)
    for enter, leave in zip(records[::2], records[1::2], strict=True):
        assert enter["kind"] == "enter"
        assert leave == {**enter, "kind": "leave"}
        tokens[enter["lock"]].append(enter["token"])
    for granted in tokens.values():
        assert granted == sorted(set(granted))
    assert {status for _, status, _ in site.responses} <= {200, 503, 504}
    # If two requests had read the same count, they would have returned the same number.
    numbers = [int(body) for _, status, body in site.responses if status == 200]
    assert len(set(numbers)) == len(numbers)
    assert max(numbers) <= int(site.db.get("count").value) <= len(records) // 2


def leaks(before, after):
    """Returns the workers that have gained tasks or threads, beyond two that read a stream."""

    def count(names):
        # gunicorn and gevent fill their pools on demand.
        return sum(not name.startswith(("ThreadPoolExecutor-0", "Dummy")) for name in names)

    return {pid: names for pid, names in after.items() if count(names) > count(before[pid]) + 2}


def exercise(site, cluster):
    idle = site.configure()
    # If a canceled request left this lock behind, it would outlast the test.
    for step in range(40):
        site.request("uvicorn", "long", ttl=3600, timeout=0.0002 * 1.15**step)
    site.wait_until_free("long")
    with site.load("long", ttl=3600):
        site.wait_for_progress(15)
    site.wait_until_free("long")

    with site.load("short", ttl=10):
        for node in (1, 2, 3):
            cluster.cli("local", "kill", node)
            site.configure()
            site.wait_for_progress(3)
            cluster.cli("local", "start", node)
    site.wait_until_free("short")
    check_mutual_exclusion(site)

    until(lambda: leaks(idle, site.configure()))


@pytest.mark.usefixtures("binary")
def test_applications_keep_their_lock_and_configuration_through_node_kills(tmp_path):
    pytest.importorskip("fastapi", reason="the pinned web servers need Python 3.11 or later")
    journal = tmp_path / "journal"
    journal.touch()
    with running("--splits", "never") as cluster, contextlib.ExitStack() as stack:
        db = stack.enter_context(holdfast.connect(cluster.addresses, timeout=60))
        db.put("config/version", "0")
        environment = os.environ | {
            "PYTHONPATH": str(HERE.parents[1] / "src"),
            "ENDPOINTS": ",".join(cluster.addresses),
            "JOURNAL": str(journal),
        }
        ports = {
            name: stack.enter_context(serving(command, environment, tmp_path / name))
            for name, command in SERVERS.items()
        }
        site = Site(db, ports, journal)
        exercise(site, cluster)
    exits = site.records("exit")
    # A worker that had crashed would have been replaced.
    assert len({record["pid"] for record in site.records("configuration")}) == len(exits) == WORKERS
    assert "holdfast" not in str(exits)
