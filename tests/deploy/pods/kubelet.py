"""Stand-ins for the kubelet, cluster DNS and kube-proxy, driven by the objects of a release."""

import base64
import http.client
import itertools
import os
import re
import shutil
import ssl
import threading
import time
from pathlib import Path

from containers import IMAGE, Container, Network, Spec, forward
from kubernetes import NAME, Namespace
from support import WORK, Json, eventually, expect, run

UNITS = {"Mi": 1 << 20, "Gi": 1 << 30}


def secret_entries(secret: Json) -> dict[str, str]:
    return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


def expand(text: str, variables: dict[str, str]) -> str:
    """Replaces $(NAME) and $$ as Kubernetes does in commands and variables."""
    return re.sub(
        r"\$\$|\$\((\w+)\)",
        lambda found: variables.get(found[1], found[0]) if found[1] else "$",
        text,
    )


class Pod:
    """A container, with the probes and the termination of its pod template."""

    def __init__(self, container: Container, template: Json) -> None:
        self.container, self.template = container, template
        self.settings: Json = template["spec"]["containers"][0]
        self.holdfast = container.holdfast
        self.ready = False
        self.terminating = threading.Event()
        if "readinessProbe" in self.settings:
            threading.Thread(target=self._watch_readiness, daemon=True).start()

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

    def _watch_readiness(self) -> None:
        probe, failures = self.settings["readinessProbe"], 0
        while not self.terminating.wait(probe["periodSeconds"]):
            failures = 0 if self.probe("readinessProbe") else failures + 1
            self.ready = failures == 0 or (self.ready and failures < probe["failureThreshold"])

    def is_ready(self) -> bool:
        self.container.check_running()
        return self.ready

    def delete(self) -> None:
        self.terminating.set()
        pause = self.settings.get("lifecycle", {}).get("preStop", {}).get("sleep", {"seconds": 0})
        time.sleep(pause["seconds"])
        self.container.stop(
            self.template["spec"]["terminationGracePeriodSeconds"] - pause["seconds"]
        )

    def kill(self) -> None:
        self.terminating.set()
        self.container.kill()


class Release:
    """An installed release, whose pods the test starts and stops."""

    def __init__(self, network: Network, namespace: Namespace, values: Json) -> None:
        self.network, self.namespace = network, namespace
        self.pods: dict[str, Pod] = {}
        self.claims = WORK / "claims" / namespace.name
        namespace.helm("install", values)
        self.objects = namespace.objects()
        self._serve(self.objects[f"Service/{NAME}"]["spec"])

    def upgrade(self, values: Json) -> None:
        self.namespace.helm("upgrade", values)
        self.objects = self.namespace.objects()

    @property
    def stateful_set(self) -> Json:
        spec: Json = self.objects[f"StatefulSet/{NAME}"]["spec"]
        return spec

    def node(self, ordinal: int) -> Pod:
        return self.pods[f"{NAME}-{ordinal}"]

    def start_node(self, ordinal: int) -> Pod:
        name, spec = f"{NAME}-{ordinal}", self.stateful_set
        headless = self.objects[f"Service/{spec['serviceName']}"]["spec"]
        expect(headless["publishNotReadyAddresses"], "pods that are not ready need DNS names")
        expect(_selects(headless, spec["template"]), "the headless Service must select the nodes")
        expect(spec["podManagementPolicy"] == "Parallel", "pods must not wait for each other")
        claims = [claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"]]
        volumes = [
            {"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-{name}"}}
            for claim in claims
        ]
        return self._start(name, [self._host(f"{name}.{spec['serviceName']}")], spec, volumes)

    def start_backup(self) -> Pod:
        name = f"{NAME}-backup"
        return self._start(name, [], self.objects[f"Deployment/{name}"]["spec"], [])

    def wait_until_ready(self, *ordinals: int) -> None:
        eventually(f"pods {ordinals}", lambda: all(self.node(n).is_ready() for n in ordinals), 0.05)

    def lose_volume(self, ordinal: int) -> None:
        self.pods.pop(f"{NAME}-{ordinal}").kill()
        shutil.rmtree(self.claims / f"data-{NAME}-{ordinal}")

    def destroy(self) -> None:
        """Kills all pods, and deletes their volumes."""
        while self.pods:
            self.pods.popitem()[1].kill()
        shutil.rmtree(self.claims)

    def _host(self, name: str) -> str:
        return f"{name}.{self.namespace.name}.svc.cluster.local"

    def _serve(self, service: Json) -> None:
        """Spreads the connections to the Service's client port over the ready pods."""
        address, turns = service["clusterIP"], itertools.count()
        port = next(port for port in service["ports"] if port["name"] == "client")

        def choose() -> tuple[str, int] | None:
            pods = [pod for pod in list(self.pods.values()) if _selects(service, pod.template)]
            if not (ready := [pod for pod in pods if pod.ready and not pod.terminating.is_set()]):
                return None
            pod = ready[next(turns) % len(ready)]
            return pod.container.address, pod.port(port["targetPort"])

        run("ip", "address", "add", f"{address}/32", "dev", "bridge0")
        forward((address, port["port"]), choose)
        self.network.service_hosts[self._host(NAME)] = address

    def _start(self, name: str, host_names: list[str], workload: Json, claims: list[Json]) -> Pod:
        template = workload["template"]
        [container] = template["spec"]["containers"]
        identity = template["spec"]["securityContext"]
        environment = self._environment(name, template)
        command = container.get("command", IMAGE.entrypoint) + container["args"]
        limit = container["resources"].get("limits", {}).get("memory")
        spec = Spec(
            name=f"{self.namespace.name}-{name}",
            host_names=host_names,
            command=[expand(word, environment) for word in command],
            environment=environment,
            read_only=container["securityContext"]["readOnlyRootFilesystem"],
            memory_bytes=int(limit[:-2]) * UNITS[limit[-2:]] if limit else None,
            user=identity["runAsUser"],
            group=identity["runAsGroup"],
        )
        volumes = {volume["name"]: volume for volume in template["spec"]["volumes"] + claims}
        for mount in container["volumeMounts"]:
            source = self._volume(name, volumes[mount["name"]], identity["fsGroup"])
            spec.mounts[mount["mountPath"]] = (source, "ro" if mount.get("readOnly") else "rw")
        self.pods[name] = Pod(Container(self.network, spec), template)
        return self.pods[name]

    def _environment(self, name: str, template: Json) -> dict[str, str]:
        [container] = template["spec"]["containers"]
        variables: dict[str, str] = {}
        for source in container.get("envFrom", []):
            variables |= secret_entries(self.objects[f"Secret/{source['secretRef']['name']}"])
        fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": ""}
        for variable in container["env"]:
            if "valueFrom" in variable:
                variables[variable["name"]] = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            else:
                variables[variable["name"]] = expand(variable["value"], variables)
        return variables

    def _volume(self, pod: str, volume: Json, group: int) -> Path:
        """Returns the directory of a volume, with the owner and mode that `fsGroup` results in."""
        files: dict[str, str] = {}
        path = self.claims / f"{pod}.{volume['name']}"
        source = volume.get("secret") or volume.get("configMap", {})
        if claim := volume.get("persistentVolumeClaim"):
            path = self.claims / claim["claimName"]
        elif "secret" in volume:
            files = secret_entries(self.objects[f"Secret/{source['secretName']}"])
        elif "configMap" in volume:
            files = self.objects[f"ConfigMap/{source['name']}"]["data"]
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, group)
        path.chmod(0o2775)
        for name, text in files.items():
            (path / name).write_text(text)
            (path / name).chmod(source["defaultMode"])
        return path


def _selects(service: Json, template: Json) -> bool:
    return bool(service["selector"].items() <= template["metadata"]["labels"].items())
