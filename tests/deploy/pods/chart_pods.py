"""The life of a cluster whose pods run as processes. Each case installs its own release."""

import itertools
import re
import secrets
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from kubernetes import NAME, Namespace
from pod import Pod
from release import ALL, PATIENT, Release, check_cluster, cluster, installed, node_ids, report
from support import Json, equal, eventually, expect

# A slow copy takes about 45 s, but much longer on a busy machine.
COPY_SECONDS_MAX = 900
# Kubernetes must not expand the variable in the name of the store.
BACKUP: Json = {
    "store": "/backups/$(HOLDFAST_CA)",
    "claim": "backups",
    "every": "5s",
    "keep": "14d",
    "keySecret": "backup-key",
}


def pods_bootstrap_one_cluster_in_every_order() -> None:
    with installed(Namespace("orders"), {}, held=ALL) as release:
        for order in itertools.permutations(ALL):
            for ordinal in order[:2]:
                release.start(ordinal)
            # Two pods get time to bootstrap a cluster by mistake.
            time.sleep(1)
            for ordinal in order[:2]:
                expect(not release.node(ordinal).probe("readinessProbe"), "ready without a founder")
            started = time.monotonic()
            release.start(order[2])
            release.wait_until_ready(*order)
            print(f"  {order}: ready {time.monotonic() - started:.1f} s after the last start")
            maps = [report(release.node(ordinal), "map") for ordinal in order]
            equal(len({cluster_map["cluster"] for cluster_map in maps}), 1)
            equal([len(cluster_map["nodes"]) for cluster_map in maps], [3] * 3)
            release.node(order[0]).holdfast("put", "greeting", "hello", "--if-absent")
            equal(release.node(order[2]).holdfast("get", "greeting"), "hello")
            log = release.node(0).container.log.read_text()
            expect(re.search(r"memory=2048 block_cache=64 ", log), "caches must follow the limit")
            expect("can access the data directory" not in log, "the data must be private")
            release.lose_volumes(*ALL)


def cluster_survives_new_addresses_and_a_lost_volume() -> None:
    with cluster(Namespace("addresses"), {}) as release:
        check_cluster(release.node(0))
        before = report(release.node(0), "map")
        release.crash(*ALL)
        release.start(*ALL)
        release.wait_until_ready(*ALL)
        check_cluster(release.node(1))
        equal(report(release.node(1), "map")["nodes"], before["nodes"])

        # Pod 0 is the one that bootstraps. It must join, although authentication is disabled.
        release.upgrade({"initialAuth": True, "updateStrategy": "OnDelete"})
        release.lose_volumes(0)
        release.start(0)
        release.wait_until_ready(*ALL)
        check_cluster(release.node(0))
        equal(report(release.node(0), "map")["cluster"], before["cluster"])


def replacing_all_volumes_as_fast_as_the_budget_allows_loses_nothing() -> None:
    """An upgrade of hosts with local disks, which sees nothing but the probes."""
    slow = {"config": {"peers": {"snapshot_bytes_per_second": "1MiB"}}}
    values = {f"large{number}": secrets.token_urlsafe(3 << 18) for number in range(40)}
    with cluster(Namespace("hosts"), slow) as release:
        before = node_ids(release.node(0))
        for key, value in values.items():
            release.node(0).holdfast("put", key, "-", PATIENT, stdin=value)
        started = time.monotonic()
        for ordinal in ALL:
            replace_host(release, ordinal)
            print(f"  pod {ordinal}: evicted after {time.monotonic() - started:.1f} s")
        eventually("the last copy", lambda: release.node(2).ready, 1, COPY_SECONDS_MAX)
        for key, value in values.items():
            expect(release.node(0).holdfast("get", key, PATIENT) == value, f"{key} has changed")
        check_cluster(release.node(0))
        equal(set(node_ids(release.node(0)).values()) & set(before.values()), set())


def cluster_grows_to_five_and_shrinks_to_three() -> None:
    with cluster(Namespace("sizes"), {}) as release:
        pods = [release.node(ordinal) for ordinal in ALL]
        first = pods[0]
        # The three ranges of a new cluster may be too few to give every node a replica.
        first.holdfast("keyspace", "alter", "default", "--ranges=8", "--wait")
        release.upgrade({"replicas": 5}, "--wait")
        eventually("replicas on all nodes", lambda: len(voters(first)) == 5, pause=1)
        check_cluster(release.node(4), 5)

        ids = node_ids(first)
        for ordinal in (4, 3):
            first.holdfast("cluster", "drain", str(ids[ordinal]), "--wait")
        release.upgrade({"replicas": 3, "shrinkTo": 3}, "--wait")
        for ordinal in (4, 3):
            first.holdfast("cluster", "remove", str(ids[ordinal]))
        check_cluster(first)
        expect(set(release.kubelet.pods()) == set(pods), "resizing must not restart pods")


def single_node_grows_to_three() -> None:
    with installed(Namespace("single"), {"replicas": 1}) as release:
        release.wait_until_ready(0)
        equal(release.node(0).holdfast("incr", "counter"), "1")
        release.upgrade({"replicas": 3}, "--wait")
        equal(report(release.node(2), "wait")["nodes"], 3)
        equal(release.node(2).holdfast("incr", "counter"), "2")


def rolling_restart_fails_no_request_and_backups_continue() -> None:
    namespace = Namespace("restarts")
    namespace.create_secret("backup-key", {"backup.key": secrets.token_hex(32)})
    namespace.create_claim("backups")
    with cluster(namespace, {"backup": BACKUP}) as release:
        # The backup pod doubles as a client, which connects through the Service as `root`.
        client, pods = release.backup(), [release.node(ordinal) for ordinal in ALL]
        release.wait_for_backup()
        done = threading.Event()
        with ThreadPoolExecutor() as pool:
            writer = pool.submit(count_until, client, done)
            try:
                release.upgrade({"config": {"limits": {"slow_request_ms": 2000}}}, "--wait")
            finally:
                done.set()
        count, slowest = writer.result()
        print(f"  {count} increments, none failed; the slowest command took {slowest:.2f} s")
        expect(all(pod.terminating.is_set() for pod in pods), "a new setting must restart the pods")
        check_cluster(client)

        release.wait_for_backup()
        store = [BACKUP["store"], "--backup-key=/etc/holdfast/backup/backup.key"]
        client.holdfast("restore", *store, "--keyspace=default", "--as=restored", "--yes")
        equal(client.holdfast("get", "counter", "--keyspace=restored"), str(count))
        equal(client.exit_codes, [])


def replace_host(release: Release, ordinal: int) -> None:
    release.delete_claims(ordinal)
    eventually("the disruption budget", lambda: release.evict(ordinal), 1, COPY_SECONDS_MAX)


def voters(pod: Pod) -> set[int]:
    ranges = report(pod, "map")["ranges"]
    return {replica["node"] for one in ranges for replica in one["replicas"] if replica["voter"]}


def count_until(client: Pod, done: threading.Event) -> tuple[int, float]:
    """Increments a counter, and returns its value and the highest latency. Nothing is retried."""
    service = f"--endpoints={client.namespace.host(NAME)}:7401"
    count, slowest = 0, 0.0
    while not done.wait(0.05):
        count, started = count + 1, time.monotonic()
        equal(client.holdfast("incr", "counter", service), str(count))
        slowest = max(slowest, time.monotonic() - started)
    return count, slowest


CASES = [
    pods_bootstrap_one_cluster_in_every_order,
    cluster_survives_new_addresses_and_a_lost_volume,
    replacing_all_volumes_as_fast_as_the_budget_allows_loses_nothing,
    cluster_grows_to_five_and_shrinks_to_three,
    single_node_grows_to_three,
    rolling_restart_fails_no_request_and_backups_continue,
]
