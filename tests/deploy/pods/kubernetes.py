"""A kube-apiserver that stores its objects in Holdfast, and the commands that use it."""

import json
import os
import secrets
import subprocess

from containers import GATEWAY
from support import HOLDFAST, HOLDFASTD, LOGS, REPOSITORY, WORK, Json, eventually, run

CHART = REPOSITORY / "deploy/helm"
RELEASE = "hf"
NAME = "hf-holdfast"


def start_api_server() -> None:
    """Starts both processes. They end with the test's PID namespace."""
    directory = WORK / "apiserver"
    directory.mkdir()
    token = secrets.token_hex(16)
    (directory / "tokens").write_text(f"{token},admin,1,system:masters\n")
    certificates = directory / "certs"
    run(HOLDFAST, "cert", "ca", "--dir", certificates)
    run(HOLDFAST, "cert", "node", "api", GATEWAY, "--dir", certificates)
    certificate, key = certificates / "api/node.crt", certificates / "api/node.key"
    commands = {
        "store": [str(HOLDFASTD), "--single", f"--data-dir={directory}/data"],
        "apiserver": [
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:7401",
            "--bind-address=127.0.0.1",
            f"--advertise-address={GATEWAY}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={directory}/tokens",
            # No test uses the tokens of service accounts, so any key will do.
            "--service-account-issuer=https://example.org",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.64.0.0/24",
        ],
    }
    for name, command in commands.items():
        with (LOGS / f"{name}.log").open("w") as log:
            subprocess.Popen(command, stdout=log, stderr=log)
    server = {"server": "https://127.0.0.1:6443", "certificate-authority": f"{certificates}/ca.crt"}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    path = directory / "kubeconfig"
    path.touch(0o600)
    path.write_text(json.dumps(config))
    os.environ["KUBECONFIG"] = str(path)
    eventually("kube-apiserver", lambda: run("kubectl", "get", "--raw=/readyz"), pause=1)


class Namespace:
    """A new namespace that enforces the restricted Pod Security level, for one release."""

    def __init__(self, name: str) -> None:
        self.name = name
        labels = {
            f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")
        }
        self.create(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}},
            # No controller manager runs that would create it.
            {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}},
        )

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run("kubectl", f"--namespace={self.name}", *arguments, stdin=stdin)

    def create(self, *objects: Json) -> None:
        self.kubectl("create", "--filename=-", stdin="\n".join(map(json.dumps, objects)))

    def create_secret(self, name: str, entries: dict[str, str]) -> None:
        metadata = {"name": name}
        self.create(
            {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": entries}
        )

    def helm(self, command: str, values: Json, *options: str) -> str:
        where = [RELEASE, str(CHART), f"--namespace={self.name}"]
        return run("helm", command, *where, "--values=-", *options, stdin=json.dumps(values))

    def validate(self, manifests: str) -> dict[str, Json]:
        """Has the server validate the manifests, and returns their objects by Kind/name."""
        options = ["--dry-run=server", "--validate=strict", "--warnings-as-errors", "--output=json"]
        return _by_name(self.kubectl("apply", "--filename=-", *options, stdin=manifests))

    def objects(self) -> dict[str, Json]:
        kinds = "statefulsets,deployments,services,configmaps,secrets"
        return _by_name(self.kubectl("get", kinds, "--output=json"))


def _by_name(output: str) -> dict[str, Json]:
    document = json.loads(output)
    items = document.get("items", [document])
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in items}
