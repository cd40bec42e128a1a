"""Stand-ins for the kubelet and kube-proxy, which run the pods that the real controllers create."""

import itertools
import shutil
import threading
from concurrent.futures import Future, ThreadPoolExecutor

from containers import Network, forward
from kubernetes import Namespace
from pod import Pod
from support import WORK, run

PODS_MAX = 32


class Kubelet:
    """Runs the pods of one namespace, except those whose names are in `held`."""

    def __init__(self, network: Network, namespace: Namespace, held: set[str]) -> None:
        self.network, self.namespace, self.held = network, namespace, held
        # Every pod that has existed, by UID, in the order of creation.
        self.seen: dict[str, Pod] = {}
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(PODS_MAX)
        self._tasks: list[Future[None]] = []
        self._tasks.append(self._pool.submit(self._watch))

    def pods(self) -> list[Pod]:
        """Returns the pods that are not terminating."""
        self._check()
        return [pod for pod in list(self.seen.values()) if not pod.terminating.is_set()]

    def serve(self, name: str) -> None:
        """Spreads the connections to the client port of a Service over the ready pods."""
        service = self.namespace.get(f"services/{name}")["spec"]
        address, turns = service["clusterIP"], itertools.count()
        port = next(port for port in service["ports"] if port["name"] == "client")

        def choose() -> tuple[str, int] | None:
            if not (ready := [p for p in self.pods() if p.ready and p.is_selected_by(service)]):
                return None
            pod = ready[next(turns) % len(ready)]
            return pod.container.address, pod.port(port["targetPort"])

        run("ip", "address", "add", f"{address}/32", "dev", "bridge0")
        forward((address, port["port"]), choose)
        self.network.service_hosts[self.namespace.host(name)] = address
        self.network.publish_names()

    def stop(self) -> None:
        """Kills all pods, and deletes their volumes."""
        self._stopping.set()
        self._pool.shutdown()
        shutil.rmtree(WORK / "volumes", ignore_errors=True)
        self._check()

    def _check(self) -> None:
        for task in self._tasks:
            if task.done() and task.exception():
                raise RuntimeError("the kubelet failed") from task.exception()

    def _watch(self) -> None:
        while not self._stopping.wait(0.3):
            listed = {pod["metadata"]["uid"]: pod for pod in self.namespace.get("pods")["items"]}
            for uid, definition in listed.items():
                if uid not in self.seen and not self._stopping.is_set():
                    self.seen[uid] = Pod(self.network, self.namespace, definition)
                    self._tasks.append(self._pool.submit(self._run, self.seen[uid]))
            for uid, pod in self.seen.items():
                if uid not in listed or "deletionTimestamp" in listed[uid]["metadata"]:
                    pod.terminating.set()

    def _run(self, pod: Pod) -> None:
        try:
            while not self._stopping.wait(0.1):
                if pod.terminating.is_set():
                    pod.terminate()
                    return
                pod.sync(is_held=pod.name in self.held)
        finally:
            pod.kill()
