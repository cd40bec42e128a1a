"""The life of a cluster whose pods run as processes."""

import contextlib
import http.client
import itertools
import json
import re
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from containers import Network, forward
from kubelet import Pod, Release
from kubernetes import NAME, Namespace
from support import HOLDFAST, WORK, Json, equal, eventually, expect, refused, run

# Enough keys to reach every range.
DATA = {f"key{number}": f"value{number}" for number in range(64)}
# Kubernetes must not expand the variable in the name of the store.
BACKUP: Json = {
    "store": "/backups/$(HOLDFAST_CA)",
    "claim": "backups",
    "every": "5s",
    "keep": "14d",
    "keySecret": "backup-key",
}


class Cases:
    """Each case installs its own release."""

    def __init__(self, network: Network) -> None:
        self.network = network

    def all(self) -> list[Callable[[], None]]:
        return [
            self.pods_bootstrap_one_cluster_in_every_order,
            self.client_certificate_is_not_a_node_certificate,
            self.cluster_survives_new_addresses_and_lost_volumes,
            self.cluster_grows_to_five_and_shrinks_to_three,
            self.rolling_restart_fails_no_request_and_backups_continue,
            self.single_node_runs_with_a_provided_certificate_or_without_tls,
        ]

    def cluster(self, namespace: Namespace, values: Json) -> Release:
        """Returns three healthy nodes that hold DATA."""
        release = Release(self.network, namespace, values)
        for ordinal in range(3):
            release.start_node(ordinal)
        release.wait_until_ready(0, 1, 2)
        release.node(0).holdfast("cluster", "wait")
        release.node(0).holdfast("mset", *map("=".join, DATA.items()))
        return release

    def pods_bootstrap_one_cluster_in_every_order(self) -> None:
        release = Release(self.network, Namespace("orders"), {})
        for order in itertools.permutations(range(3)):
            for ordinal in order[:2]:
                wait_until_live(release.start_node(ordinal))
            # Two pods get time to bootstrap a cluster by mistake.
            time.sleep(1)
            for ordinal in order[:2]:
                expect(not release.node(ordinal).probe("readinessProbe"), "ready without a founder")
            started = time.monotonic()
            release.start_node(order[2])
            release.wait_until_ready(*order)
            print(f"  {order}: ready {time.monotonic() - started:.1f} s after the last start")
            maps = [report(release.node(ordinal), "map") for ordinal in order]
            equal(len({cluster_map["cluster"] for cluster_map in maps}), 1)
            equal([len(cluster_map["nodes"]) for cluster_map in maps], [3] * 3)
            release.node(order[0]).holdfast("put", "greeting", "hello")
            equal(release.node(order[2]).holdfast("get", "greeting"), "hello")
            log = release.node(0).container.log.read_text()
            expect(re.search(r"memory=2048 block_cache=64 ", log), "caches must follow the limit")
            expect("can access the data directory" not in log, "the data must be private")
            release.destroy()

    def client_certificate_is_not_a_node_certificate(self) -> None:
        release = self.cluster(Namespace("clients"), {"tls": {"clients": ["invoices"]}})
        pod = release.node(0)
        pod.holdfast("auth", "enable")
        for holder in ("node", "client-root", "client-invoices"):
            directory = WORK / holder
            directory.mkdir()
            for name in ("ca.crt", "tls.crt", "tls.key"):
                output = '--output=go-template={{index .data "' + name + '" | base64decode}}'
                text = release.namespace.kubectl("get", "secret", f"{NAME}-{holder}", output)
                (directory / name).write_text(text)
            equal((holder, peer_port_accepts(pod, holder)), (holder, holder == "node"))

        def get(holder: str) -> str:
            files = {"ca": "ca.crt", "cert": "tls.crt", "key": "tls.key"}
            flags = [f"--{flag}={WORK / holder / name}" for flag, name in files.items()]
            return run(HOLDFAST, "--endpoints=127.0.0.1:17401", *flags, "get", "key1").strip()

        # This is what `kubectl port-forward` does.
        forward(("127.0.0.1", 17401), lambda: (pod.container.address, pod.port("client")))
        equal(get("client-root"), DATA["key1"])
        refused("permission denied", get, "client-invoices")
        expect(b"holdfast_uptime_seconds" in scrape(pod), "metrics must need no certificate")
        release.destroy()

    def cluster_survives_new_addresses_and_lost_volumes(self) -> None:
        release = self.cluster(Namespace("losses"), {})
        before = report(release.node(0), "map")
        for ordinal in range(3):
            release.node(ordinal).kill()
        for ordinal in range(3):
            release.start_node(ordinal)
        release.wait_until_ready(0, 1, 2)
        check_cluster(release.node(1), 3)
        equal(report(release.node(1), "map")["nodes"], before["nodes"])

        # Pod 0 is the one that bootstraps. After all three, no original copy of the data is left.
        for ordinal in range(3):
            witness = release.node((ordinal + 1) % 3)
            lost = node_ids(witness)[ordinal]
            release.lose_volume(ordinal)
            started = time.monotonic()
            release.start_node(ordinal)
            wait_until_removed(witness, lost)
            release.wait_until_ready(ordinal)
            check_cluster(release.node(ordinal), 3)
            print(f"  pod {ordinal}: replaced and healthy after {time.monotonic() - started:.1f} s")
        equal(report(release.node(0), "map")["cluster"], before["cluster"])
        release.destroy()

    def cluster_grows_to_five_and_shrinks_to_three(self) -> None:
        release = self.cluster(Namespace("sizes"), {})
        first, template = release.node(0), release.stateful_set["template"]
        # The three ranges of a new cluster may be too few to give every node a replica.
        first.holdfast("keyspace", "alter", "default", "--ranges=8", "--wait")
        release.upgrade({"replicas": 5})
        expect(release.stateful_set["template"] == template, "growing must not restart pods")
        for ordinal in (3, 4):
            release.start_node(ordinal)
        release.wait_until_ready(3, 4)
        eventually("replicas on all nodes", lambda: len(voters(first)) == 5, pause=1)
        check_cluster(release.node(4), 5)

        ids = node_ids(first)
        for ordinal in (4, 3):
            first.holdfast("cluster", "drain", str(ids[ordinal]), "--wait")
        release.upgrade({"replicas": 3, "shrinkTo": 3})
        for ordinal in (4, 3):
            release.pods.pop(f"{NAME}-{ordinal}").delete()
        for ordinal in (4, 3):
            first.holdfast("cluster", "remove", str(ids[ordinal]))
        check_cluster(first, 3)
        release.destroy()

    def rolling_restart_fails_no_request_and_backups_continue(self) -> None:
        namespace = Namespace("restarts")
        namespace.create_secret("backup-key", {"backup.key": secrets.token_hex(32)})
        release = self.cluster(namespace, {"backup": BACKUP})
        # The backup pod doubles as a client that connects through the Service, as `root`.
        client = release.start_backup()
        eventually("a backup", lambda: "created full backup" in client.container.log.read_text())
        template = release.stateful_set["template"]
        release.upgrade({"backup": BACKUP, "config": {"limits": {"slow_request_ms": 2000}}})
        expect(release.stateful_set["template"] != template, "a new setting must restart the pods")

        done = threading.Event()
        with ThreadPoolExecutor() as pool:
            writer = pool.submit(count_until, client, done)
            try:
                for ordinal in (2, 1, 0):
                    release.node(ordinal).delete()
                    release.start_node(ordinal)
                    release.wait_until_ready(ordinal)
                    time.sleep(release.stateful_set["minReadySeconds"])
            finally:
                done.set()
        count, slowest = writer.result()
        print(f"  {count} increments, none failed; the slowest command took {slowest:.2f} s")
        check_cluster(client, 3)

        # The second backup from now has begun after the last increment.
        def backups() -> int:
            return len(re.findall(r"created \w+ backup", client.container.log.read_text()))

        so_far = backups()
        eventually("two more backups", lambda: backups() >= so_far + 2)
        store = [BACKUP["store"], "--backup-key=/etc/holdfast/backup/backup.key"]
        client.holdfast("restore", *store, "--keyspace=default", "--as=restored", "--yes")
        equal(client.holdfast("get", "counter", "--keyspace=restored"), str(count))
        release.pods.pop(f"{NAME}-backup").delete()
        release.destroy()

    def single_node_runs_with_a_provided_certificate_or_without_tls(self) -> None:
        own, directory = Namespace("own"), WORK / "own"
        hosts = [f"*.{NAME}-nodes.own.svc.cluster.local", f"{NAME}.own.svc.cluster.local"]
        run(HOLDFAST, "cert", "ca", "--dir", directory)
        run(HOLDFAST, "cert", "node", "all", *hosts, "--dir", directory)
        files = {"ca.crt": "ca.crt", "tls.crt": "node.crt", "tls.key": "node.key"}
        own.create_secret("own", {k: (directory / "all" / v).read_text() for k, v in files.items()})
        provided = {"source": "secret", "secret": {"name": "own"}}
        for namespace, tls in ((own, provided), (Namespace("plain"), {"source": "none"})):
            release = Release(self.network, namespace, {"replicas": 1, "tls": tls})
            pod = release.start_node(0)
            release.wait_until_ready(0)
            pod.holdfast("cluster", "wait")
            equal(pod.holdfast("incr", "counter"), "1")
            release.destroy()


def report(pod: Pod, command: str) -> Json:
    document: Json = json.loads(pod.holdfast("cluster", command, "--output=json"))
    return document


def node_ids(pod: Pod) -> dict[int, int]:
    """Returns the ID of the node of each ordinal."""
    nodes = report(pod, "map")["nodes"]
    return {int(node["peer"].split(".")[0].rpartition("-")[2]): node["id"] for node in nodes}


def voters(pod: Pod) -> set[int]:
    ranges = report(pod, "map")["ranges"]
    return {replica["node"] for one in ranges for replica in one["replicas"] if replica["voter"]}


def wait_until_live(pod: Pod) -> None:
    def is_live() -> bool:
        pod.container.check_running()
        return pod.probe("livenessProbe")

    eventually("the liveness probe", is_live, pause=0.05)


def wait_until_removed(pod: Pod, lost: int) -> None:
    def is_removed() -> bool:
        return all(node["id"] != lost for node in report(pod, "map")["nodes"])

    eventually(f"the removal of node {lost}", is_removed, pause=0.5)


def check_cluster(pod: Pod, nodes: int) -> None:
    """Checks that the cluster is healthy, has this many nodes, and still holds DATA."""
    equal(report(pod, "wait")["nodes"], nodes)
    equal(dict(line.split() for line in pod.holdfast("scan", "key").splitlines()), DATA)


def count_until(client: Pod, done: threading.Event) -> tuple[int, float]:
    """Increments a counter, and returns its value and the highest latency. Nothing is retried."""
    count, slowest = 0, 0.0
    while not done.wait(0.02):
        count, started = count + 1, time.monotonic()
        equal(client.holdfast("incr", "counter"), str(count))
        slowest = max(slowest, time.monotonic() - started)
    return count, slowest


def scrape(pod: Pod) -> bytes:
    """Reads the metrics as the PodMonitor does: by IP address, verifying the Service's name."""
    context = ssl.create_default_context(cafile=WORK / "node/ca.crt")
    connection = http.client.HTTPConnection(pod.container.address, pod.port("console"), timeout=10)
    with contextlib.closing(connection):
        connection.connect()
        name = f"{NAME}.clients.svc.cluster.local"
        connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
        connection.request("GET", "/metrics")
        return connection.getresponse().read()


def peer_port_accepts(pod: Pod, holder: str) -> bool:
    """Whether the peer port keeps a connection with the certificate of this holder open."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(WORK / holder / "ca.crt")
    context.load_cert_chain(WORK / holder / "tls.crt", WORK / holder / "tls.key")
    context.set_alpn_protocols(["h2"])
    plain = socket.create_connection((pod.container.address, pod.port("peer")), timeout=2)
    with context.wrap_socket(plain, server_hostname=pod.container.spec.host_names[0]) as stream:
        # In TLS 1.3, a client learns of a rejection only when it reads.
        with contextlib.suppress(ssl.SSLError, ConnectionError):
            try:
                return bool(stream.recv(1))
            except TimeoutError:
                return True
        return False
