"""An installed release with running pods, and what an operator or a failure does to it."""

import contextlib
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from containers import Network, forward
from kubelet import Kubelet
from kubernetes import CHART, NAME, Namespace
from pod import Pod
from support import HOLDFAST, Json, equal, eventually, expect, run

NETWORK = Network()
ALL = (0, 1, 2)
# The default of 5 s is too short for a busy machine.
PATIENT = "--timeout=1m"
# Enough keys to reach every range.
DATA = {f"key{number}": f"value{number}" for number in range(64)}


class Release:
    """Pods are identified by their ordinals."""

    def __init__(self, kubelet: Kubelet) -> None:
        self.kubelet, self.namespace = kubelet, kubelet.namespace

    def upgrade(self, values: Json, *options: str) -> None:
        self.namespace.helm("upgrade", values, "--reuse-values", *options)

    def node(self, ordinal: int) -> Pod:
        return self._pod(f"{NAME}-{ordinal}")

    def backup(self) -> Pod:
        pod = self._pod(f"{NAME}-backup")
        eventually("the backup pod", lambda: pod.holdfast("--version"))
        return pod

    def _pod(self, prefix: str) -> Pod:
        pods = self.kubelet.pods
        return eventually(prefix, lambda: [p for p in pods() if p.name.startswith(prefix)])[-1]

    def wait_until_ready(self, *ordinals: int) -> None:
        eventually(f"pods {ordinals}", lambda: all(self.node(n).ready for n in ordinals))

    def wait_for_rollout(self) -> None:
        self.namespace.kubectl("rollout", "status", f"statefulset/{NAME}")
        self.wait_until_ready(*ALL)

    def wait_for_backup(self) -> None:
        """Waits for two more backups, of which the second has begun after this call."""
        log = self.backup().container.log

        def backups() -> int:
            return len(re.findall(r"created \w+ backup", log.read_text()))

        so_far = backups()
        eventually("two more backups", lambda: backups() >= so_far + 2)

    def crash(self, *ordinals: int) -> None:
        """Kills the containers, and keeps these pods and their successors down until `start`."""
        self.kubelet.held.update(_names(ordinals))
        eventually("the crash", lambda: not any(self.node(n).is_running() for n in ordinals))

    def start(self, *ordinals: int) -> None:
        """Lets the pods run, and waits until they respond."""

        def is_live(pod: Pod) -> bool:
            if pod.exit_codes:
                raise RuntimeError(f"{pod.name} exited with {pod.exit_codes}")
            return pod.probe("livenessProbe")

        self.kubelet.held.difference_update(_names(ordinals))
        eventually("the liveness probes", lambda: all(is_live(self.node(n)) for n in ordinals))

    def delete(self, *pods: Pod) -> None:
        # kubectl can wait forever if a pod is replaced by one of the same name before it watches.
        self.namespace.kubectl("delete", "pod", *(pod.name for pod in pods), "--wait=false")

        def are_gone() -> bool:
            uids = {pod["metadata"]["uid"] for pod in self.namespace.get("pods")["items"]}
            return all(p.terminating.is_set() and p.metadata["uid"] not in uids for p in pods)

        eventually("the deletion", are_gone)

    def evict(self, ordinal: int) -> bool:
        """Does what `kubectl drain` does, and fails if the disruption budget forbids it."""
        pod = self.node(ordinal)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        self.namespace.request("POST", f"pods/{pod.name}/eviction", eviction)
        return eventually("the eviction", pod.terminating.is_set)

    def delete_claims(self, *ordinals: int) -> None:
        """Kubernetes deletes each claim as soon as its pod is gone."""
        claims = [f"data-{name}" for name in _names(ordinals)]
        self.namespace.kubectl("delete", "pvc", *claims, "--wait=false")

    def lose_volumes(self, *ordinals: int) -> None:
        """Crashes the pods, which have empty volumes after `start`."""
        self.crash(*ordinals)
        self.delete_claims(*ordinals)
        self.delete(*map(self.node, ordinals))


@contextlib.contextmanager
def installed(
    namespace: Namespace, values: Json, held: Sequence[int] = (), chart: Path = CHART
) -> Iterator[Release]:
    """Installs a release. None of its nodes may exit by itself, except for invalid settings."""
    namespace.helm("install", values, chart=chart)
    kubelet = Kubelet(NETWORK, namespace, set(_names(held)))
    try:
        kubelet.serve(NAME)
        yield Release(kubelet)
    finally:
        kubelet.stop()
    for pod in kubelet.seen.values():
        if pod.metadata["labels"]["app.kubernetes.io/component"] == "node":
            expect(set(pod.exit_codes) <= {2}, f"{pod.name} exited with {pod.exit_codes}")


@contextlib.contextmanager
def cluster(namespace: Namespace, values: Json, chart: Path = CHART) -> Iterator[Release]:
    """Installs three nodes, and writes DATA as soon as they are ready."""
    with installed(namespace, values, chart=chart) as release:
        release.wait_until_ready(*ALL)
        release.node(0).holdfast("mset", PATIENT, *map("=".join, DATA.items()))
        yield release


def report(pod: Pod, command: str) -> Json:
    document: Json = json.loads(pod.holdfast("cluster", command, "--output=json"))
    return document


def node_ids(pod: Pod) -> dict[int, int]:
    """Returns the ID of the node of each ordinal."""
    nodes = report(pod, "map")["nodes"]
    return {int(node["peer"].split(".")[0].rpartition("-")[2]): node["id"] for node in nodes}


def get(pod: Pod, holder: Path) -> str:
    """Reads a key as through `kubectl port-forward`, with the certificate in this directory."""
    port = forward(("127.0.0.1", 0), lambda: (pod.container.address, pod.port("client")))
    files = [f"--ca={holder}/ca.crt", f"--cert={holder}/tls.crt", f"--key={holder}/tls.key"]
    return run(HOLDFAST, f"--endpoints=127.0.0.1:{port}", *files, "get", "key1").strip()


def check_data(pod: Pod) -> None:
    equal(dict(line.split() for line in pod.holdfast("scan", "key", PATIENT).splitlines()), DATA)


def check_cluster(pod: Pod, nodes: int = 3) -> None:
    """Checks that the cluster still holds DATA, and becomes healthy with this many nodes."""
    check_data(pod)
    eventually(f"{nodes} healthy nodes", lambda: report(pod, "wait")["nodes"] == nodes, pause=1)


def _names(ordinals: Sequence[int]) -> list[str]:
    return [f"{NAME}-{ordinal}" for ordinal in ordinals]
