"""A Kubernetes control plane that stores its objects in Holdfast, and the commands that use it."""

import base64
import contextlib
import functools
import http.client
import json
import os
import secrets
import select
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

from containers import GATEWAY
from support import (
    HOLDFAST,
    HOLDFASTD,
    LOGS,
    REPOSITORY,
    WORK,
    Failure,
    Json,
    Skipped,
    eventually,
    run,
)

CHART = REPOSITORY / (os.environ["CHART"] or "deploy/helm")
RELEASE = "hf"
NAME = "hf-holdfast"
# Version 0.2.0.
RELEASED_COMMIT = "7ea52f5a"
CONTROLLERS = "statefulset,disruption,deployment,replicaset,pvc-protection"


class Missing(Failure):
    """The object does not exist, or another one has taken its name."""


class ControlPlane:
    """kube-apiserver and kube-controller-manager, which exit with the test's PID namespace."""

    def __init__(self) -> None:
        self._directory = WORK / "apiserver"
        self._ca = self._directory / "ca.crt"
        self._kubeconfig = self._directory / "kubeconfig"
        self._token = secrets.token_hex(16)
        self._processes: list[subprocess.Popen[bytes]] = []
        self._connections = threading.local()

    def start(self) -> None:
        run(HOLDFAST, "cert", "ca", "--dir", self._directory)
        run(HOLDFAST, "cert", "node", "api", GATEWAY, "--dir", self._directory)
        (self._directory / "tokens").write_text(f"{self._token},admin,1,system:masters\n")
        server = {"server": "https://127.0.0.1:6443", "certificate-authority": str(self._ca)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self._kubeconfig.touch(0o600)
        self._kubeconfig.write_text(json.dumps(config))
        os.environ["KUBECONFIG"] = str(self._kubeconfig)
        _spawn(str(HOLDFASTD), "--single", f"--data-dir={self._directory}/data")
        self._restart()

    @contextlib.contextmanager
    def feature_gate(self, name: str) -> Iterator[None]:
        self._restart(f"--feature-gates={name}=true")
        try:
            yield
        finally:
            self._restart()

    def request(self, method: str, path: str, body: Json | None) -> Json:
        """Sends a request on the connection of this thread, which is much cheaper than kubectl."""
        connection = getattr(self._connections, "own", None)
        # An idle connection is readable if the server has closed it.
        if not (connection and connection.sock) or select.select([connection.sock], [], [], 0)[0]:
            context = ssl.create_default_context(cafile=self._ca)
            connection = http.client.HTTPSConnection("127.0.0.1", 6443, timeout=70, context=context)
            self._connections.own = connection
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        document: Json = json.load(response)
        if response.status >= http.client.BAD_REQUEST:
            is_missing = response.status in (http.client.NOT_FOUND, http.client.CONFLICT)
            raise (Missing if is_missing else Failure)(document["message"])
        return document

    def _restart(self, *options: str) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        certificate, key = self._directory / "api/node.crt", self._directory / "api/node.key"
        server = _spawn(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:7401",
            "--bind-address=127.0.0.1",
            f"--advertise-address={GATEWAY}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={self._directory}/tokens",
            # No test uses the tokens of service accounts, so any key will do.
            "--service-account-issuer=https://example.org",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.64.0.0/24",
            *options,
        )
        eventually("kube-apiserver", lambda: run("kubectl", "get", "--raw=/readyz"), pause=1)
        manager = _spawn(
            "kube-controller-manager",
            f"--kubeconfig={self._kubeconfig}",
            f"--controllers={CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
            *options,
        )
        self._processes = [manager, server]


CONTROL_PLANE = ControlPlane()


class Namespace:
    """A new namespace that enforces the restricted Pod Security level, for one release."""

    def __init__(self, name: str) -> None:
        self.name = name
        labels = {
            f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")
        }
        self.create(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}},
            # The controller that would create it does not run.
            {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}},
        )

    def host(self, name: str) -> str:
        return f"{name}.{self.name}.svc.cluster.local"

    def request(self, method: str, path: str, body: Json | None) -> Json:
        return CONTROL_PLANE.request(method, f"/api/v1/namespaces/{self.name}/{path}", body)

    def get(self, path: str) -> Json:
        return self.request("GET", path, None)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run("kubectl", f"--namespace={self.name}", *arguments, stdin=stdin)

    def create(self, *objects: Json) -> None:
        self.kubectl("create", "--filename=-", stdin="\n".join(map(json.dumps, objects)))

    def create_secret(self, name: str, entries: dict[str, str]) -> None:
        metadata = {"name": name}
        self.create(
            {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": entries}
        )

    def download(self, secret: str) -> Path:
        """Returns a new directory with the entries of a Secret."""
        directory = Path(tempfile.mkdtemp(dir=WORK))
        for name, text in secret_entries(self.get(f"secrets/{secret}")).items():
            (directory / name).write_text(text)
        return directory

    def create_claim(self, name: str) -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.request("POST", "persistentvolumeclaims", {"metadata": {"name": name}, "spec": spec})

    def apply_config_map(self, name: str, entries: dict[str, str]) -> None:
        head = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}}
        self.kubectl("apply", "--filename=-", stdin=json.dumps(head | {"data": entries}))

    def define_custom_resources(self) -> None:
        """Defines the kinds of other projects. Their `spec` is not validated."""
        schema = {
            "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        }
        kinds = {
            "Certificate": "cert-manager.io",
            "PodMonitor": "monitoring.coreos.com",
            "PrometheusRule": "monitoring.coreos.com",
        }
        definitions = [
            {
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": {"name": f"{kind.lower()}s.{group}"},
                "spec": {
                    "group": group,
                    "scope": "Namespaced",
                    "names": {"kind": kind, "plural": f"{kind.lower()}s"},
                    "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
                },
            }
            for kind, group in kinds.items()
        ]
        self.kubectl("apply", "--filename=-", stdin="\n".join(map(json.dumps, definitions)))
        self.kubectl("wait", "--for=condition=Established", "customresourcedefinitions", "--all")

    def roll_back(self, revision: int, *options: str) -> None:
        run("helm", "rollback", RELEASE, str(revision), f"--namespace={self.name}", *options)

    def helm(self, command: str, values: Json, *options: str, chart: Path = CHART) -> str:
        where = [RELEASE, str(chart), f"--namespace={self.name}"]
        return run("helm", command, *where, "--values=-", *options, stdin=json.dumps(values))

    def validate(self, manifests: str) -> dict[str, Json]:
        """Has the server validate the manifests, and returns their objects by Kind/name."""
        options = ["--dry-run=server", "--validate=strict", "--warnings-as-errors", "--output=json"]
        return _by_name(self.kubectl("apply", "--filename=-", *options, stdin=manifests))

    def objects(self) -> dict[str, Json]:
        kinds = "statefulsets,deployments,services,configmaps,secrets"
        return _by_name(self.kubectl("get", kinds, "--output=json"))


def secret_entries(secret: Json) -> dict[str, str]:
    return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


@functools.cache
def released_chart() -> Path:
    archive = WORK / "released.tar"
    git = ["git", "-c", f"safe.directory={REPOSITORY}", "-C", str(REPOSITORY)]
    try:
        run(*git, "archive", f"--output={archive}", RELEASED_COMMIT, "deploy/helm", "config")
    except (Failure, FileNotFoundError) as error:
        raise Skipped(f"it needs a Git clone with commit {RELEASED_COMMIT}: {error}") from error
    run("tar", "-xf", archive, "-C", WORK)
    return WORK / "deploy/helm"


def _spawn(*command: str) -> subprocess.Popen[bytes]:
    with (LOGS / f"{Path(command[0]).name}.log").open("a") as log:
        return subprocess.Popen(command, stdout=log, stderr=log)


def _by_name(output: str) -> dict[str, Json]:
    document = json.loads(output)
    items = document.get("items", [document])
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in items}
