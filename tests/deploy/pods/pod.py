"""What the kubelet does for one pod: its volumes, container, probes, status and termination."""

import contextlib
import http.client
import os
import re
import ssl
import threading
import time
from pathlib import Path

from containers import IMAGE, Container, Network, Spec
from kubernetes import Missing, Namespace, secret_entries
from support import HOLDFAST, RELEASED_HOLDFAST, WORK, Failure, Json, expect

UNITS = {"Mi": 1 << 20, "Gi": 1 << 30}
# The image with this tag has the binaries of the last release.
RELEASED_TAG = "released"
# The period of restarts, and of updates of mounted ConfigMaps and Secrets.
SYNC_SECONDS = 2


def expand(text: str, variables: dict[str, str]) -> str:
    """Replaces $(NAME) and $$ as Kubernetes does in commands and variables."""
    return re.sub(
        r"\$\$|\$\((\w+)\)",
        lambda found: variables.get(found[1], found[0]) if found[1] else "$",
        text,
    )


class Pod:
    """A Pod object that a controller has created. Its own thread calls `sync` repeatedly."""

    def __init__(self, network: Network, namespace: Namespace, definition: Json) -> None:
        self.network, self.namespace = network, namespace
        self.metadata, self.spec = definition["metadata"], definition["spec"]
        self.name: str = self.metadata["name"]
        [self.settings] = self.spec["containers"]
        self.ready = False
        self.updates_volumes = True
        self.terminating = threading.Event()
        # The codes with which the container has exited by itself.
        self.exit_codes: list[int] = []
        self._container: Container | None = None
        self._is_bound = False
        self._due: dict[str, float] = {}
        self._failures: dict[str, int] = {}

    @property
    def container(self) -> Container:
        if not (container := self._container):
            raise Failure(f"{self.name} is not running")
        return container

    def is_running(self) -> bool:
        return self._container is not None

    def holdfast(self, *arguments: str, stdin: str = "") -> str:
        return self.container.holdfast(*arguments, stdin=stdin)

    def port(self, name: str) -> int:
        return next(int(p["containerPort"]) for p in self.settings["ports"] if p["name"] == name)

    def probe(self, kind: str) -> bool:
        """Sends the request of a probe. Like the kubelet, it does not verify the certificate."""
        request, timeout = self.settings[kind]["httpGet"], self.settings[kind]["timeoutSeconds"]
        host, port = self.container.address, self.port(request["port"])
        connection = http.client.HTTPConnection(host, port, timeout=timeout)
        if request["scheme"] == "HTTPS":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection = http.client.HTTPSConnection(host, port, timeout=timeout, context=context)
        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == http.client.OK
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def sync(self, is_held: bool) -> None:
        """Does what is due. The container of a held pod is killed, and is not restarted."""
        code = self._container.process.poll() if self._container else None
        if code is not None:
            self.exit_codes.append(code)
        if self.exit_codes and self.spec["restartPolicy"] == "Never":
            if code is not None:
                self.kill()
                self._set_status({"phase": "Failed" if code else "Succeeded"})
            return
        if is_held or code is not None:
            self._report(ready=False)
            self.kill()
            return
        if self.updates_volumes and self._is_due("sync", SYNC_SECONDS):
            # A container does not start while an object that it needs is missing.
            with contextlib.suppress(Missing):
                volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
                if not self._container:
                    self._start(volumes)
        if self._container:
            self._report(self._passes("readinessProbe", self.ready))
            expect(self._passes("livenessProbe", True), f"{self.name} failed its liveness probe")

    def terminate(self) -> None:
        """Stops the container gracefully, and completes the deletion of the object."""
        if self._container and not self.exit_codes:
            hook = self.settings.get("lifecycle", {}).get("preStop", {"sleep": {"seconds": 0}})
            pause = hook["sleep"]["seconds"]
            time.sleep(pause)
            self._container.stop(self.spec["terminationGracePeriodSeconds"] - pause)
            self._container = None
        self.kill()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        with contextlib.suppress(Missing):
            self.namespace.request("DELETE", f"pods/{self.name}", options)

    def kill(self) -> None:
        if self._container:
            self._container.kill()
            self._container = None

    def _is_due(self, task: str, period: float) -> bool:
        if is_due := time.monotonic() >= self._due.get(task, 0):
            self._due[task] = time.monotonic() + period
        return is_due

    def _passes(self, kind: str, so_far: bool) -> bool:
        if not (probe := self.settings.get(kind)):
            return True
        if not self._is_due(kind, probe["periodSeconds"]):
            return so_far
        failures = self._failures[kind] = 0 if self.probe(kind) else self._failures.get(kind, 0) + 1
        return failures == 0 or (so_far and failures < probe["failureThreshold"])

    def _report(self, ready: bool) -> None:
        if ready != self.ready:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": now}
            self._set_status({"conditions": [condition]})
            self.ready = ready

    def _set_status(self, status: Json) -> None:
        self.namespace.request("PATCH", f"pods/{self.name}/status", {"status": status})

    def _start(self, volumes: dict[str, Path]) -> None:
        if not self._is_bound:
            metadata = {key: self.metadata[key] for key in ("name", "uid")}
            binding = {"metadata": metadata, "target": {"name": "host"}}
            self.namespace.request("POST", f"pods/{self.name}/binding", binding)
            self._is_bound = True
        settings, identity = self.settings, self.spec["securityContext"]
        environment = self._environment()
        command = settings.get("command", IMAGE.entrypoint) + settings["args"]
        limit = settings["resources"].get("limits", {}).get("memory")
        spec = Spec(
            name=f"{self.namespace.name}-{self.name}",
            host_names=self._host_names(),
            command=[expand(word, environment) for word in command],
            environment=environment,
            read_only=settings["securityContext"]["readOnlyRootFilesystem"],
            memory_bytes=int(limit[:-2]) * UNITS[limit[-2:]] if limit else None,
            user=identity["runAsUser"],
            group=identity["runAsGroup"],
            binary=RELEASED_HOLDFAST if settings["image"].endswith(RELEASED_TAG) else HOLDFAST,
        )
        for mount in settings["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            spec.mounts[mount["mountPath"]] = (volumes[mount["name"]], mode)
        self._failures.clear()
        self._container = Container(self.network, spec)
        self._set_status({"phase": "Running"})

    def is_selected_by(self, service: Json) -> bool:
        return bool(service["selector"].items() <= self.metadata["labels"].items())

    def _host_names(self) -> list[str]:
        if not (subdomain := self.spec.get("subdomain")):
            return []
        headless = self.namespace.get(f"services/{subdomain}")["spec"]
        expect(headless["publishNotReadyAddresses"], "pods that are not ready need DNS names")
        expect(self.is_selected_by(headless), "the headless Service must select the nodes")
        return [self.namespace.host(f"{self.spec['hostname']}.{subdomain}")]

    def _field(self, source: Json) -> str:
        """Evaluates a path such as metadata.name or metadata.labels['key']."""
        field, _, key = source["fieldRef"]["fieldPath"].removeprefix("metadata.").partition("['")
        return str(self.metadata[field].get(key[:-2], "") if key else self.metadata[field])

    def _environment(self) -> dict[str, str]:
        get = self.namespace.get
        variables: dict[str, str] = {}
        for source in self.settings.get("envFrom", []):
            variables |= secret_entries(get(f"secrets/{source['secretRef']['name']}"))
        for variable in self.settings["env"]:
            name, source = variable["name"], variable.get("valueFrom", {})
            if entry := source.get("configMapKeyRef"):
                try:
                    variables[name] = get(f"configmaps/{entry['name']}")["data"][entry["key"]]
                except Missing:
                    if not entry.get("optional"):
                        raise
            elif source:
                variables[name] = self._field(source)
            else:
                variables[name] = expand(variable["value"], variables)
        return variables

    def _volume(self, volume: Json) -> Path:
        """Updates the directory of a volume, with the owner and mode that `fsGroup` results in."""
        get = self.namespace.get
        files: dict[str, str] = {}
        path = WORK / "volumes" / f"{self.metadata['uid']}.{volume['name']}"
        if source := volume.get("persistentVolumeClaim"):
            claim = get(f"persistentvolumeclaims/{source['claimName']}")["metadata"]
            if "deletionTimestamp" in claim:
                raise Missing(f"{claim['name']} is being deleted")
            path = path.with_name(claim["uid"])
        elif source := volume.get("secret"):
            files = secret_entries(get(f"secrets/{source['secretName']}"))
        elif source := volume.get("configMap"):
            files = get(f"configmaps/{source['name']}")["data"]
        elif source := volume.get("downwardAPI"):
            files = {item["path"]: self._field(item) for item in source["items"]}
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        for name, text in files.items():
            assert source
            if not (path / name).exists() or (path / name).read_text() != text:
                draft = path / ".draft"
                draft.write_text(text)
                draft.chmod(source["defaultMode"])
                draft.replace(path / name)
        return path
