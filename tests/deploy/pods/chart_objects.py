"""What the chart renders, and what Helm and kube-apiserver make of it."""

import json
import tomllib

from kubernetes import CHART, NAME, RELEASE, Namespace, secret_entries
from support import HOLDFASTD, REPOSITORY, WORK, Json, equal, expect, refused, run, version

MONITORING = {"podMonitor": True, "alerts": True, "dashboard": True, "labels": {"release": "p"}}
VARIANTS: list[Json] = [
    {},
    {"replicas": 1, "tls": {"source": "none"}, "monitoring": MONITORING},
    {
        "tls": {"source": "secret", "secret": {"name": "own"}},
        "backup": {"store": "/backups", "claim": "store", "clientSecret": "operator"},
        "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    },
    {
        "replicas": 7,
        "fullnameOverride": "n" * 52,
        "image": {"repository": "example.org/holdfast", "tag": "1", "pullSecrets": ["registry"]},
        "storage": {"size": "1Ti", "className": "fast"},
        "tls": {
            "source": "certManager",
            "certManager": {"issuerRef": {"name": "ca"}},
            "clients": ["invoices", "root"],
            "extraNames": ["db.example.org"],
            "trustBundle": "trust",
        },
        "service": {"type": "LoadBalancer", "annotations": {"example.org/internal": "true"}},
        "updateStrategy": "OnDelete",
        "hostSpread": "required",
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "database", "operator": "Exists"}],
        "priorityClassName": "system-cluster-critical",
        "podLabels": {"team": "a", "app.kubernetes.io/component": "other"},
        "podAnnotations": {"example.org/note": 'a "b": {{ c }}'},
        "backup": {
            "store": "s3://bucket/path",
            "keep": "14d",
            "credentialsSecret": "s3",
            "keySecret": "key",
            "serviceAccountName": "default",
            "podLabels": {"identity": "true"},
        },
        "monitoring": MONITORING,
    },
]
BAD_VALUES: list[tuple[Json, str]] = [
    ({"replica": 5}, "replica"),
    ({"replicas": 0}, "replicas"),
    ({"replicas": 2}, "replicas must be 1 or at least 3"),
    ({"fullnameOverride": "n" * 53}, "at most 52"),
    ({"storage": {"size": "20GB"}}, "size"),
    ({"resources": {"limits": None}}, "resources.limits.memory must be set"),
    ({"config": {"cluster": {"founders": []}}}, "config.cluster.founders is set by the chart"),
    ({"config": {"log": {"a = 1\nb": 2}}}, "invalid key"),
    ({"config": {"engine": {"cache_byte": "1GiB"}}}, 'invalid key "engine.cache_byte"'),
    ({"config": {"log": {"cache_bytes": "1GiB"}}}, 'invalid key "log.cache_bytes"'),
    ({"clusterId": "5c1f"}, "clusterId"),
    ({"initialAuth": True, "tls": {"source": "none"}}, "initialAuth needs client certificates"),
    ({"tls": {"source": "none", "trustBundle": "b"}}, "tls.trustBundle has no effect"),
    ({"tls": {"source": "off"}}, "certManager"),
    ({"tls": {"extraNames": ["203.0.113.5"]}}, "not the IP address"),
    ({"tls": {"source": "secret"}}, "tls.secret.name must be"),
    ({"tls": {"secret": {"name": "own"}}}, "set tls.source=secret"),
    ({"tls": {"source": "certManager"}}, "issuerRef.name must be"),
    ({"tls": {"source": "none", "clients": ["a"]}}, "tls.clients needs"),
    ({"backup": {"store": "/backups/../tmp"}}, "a directory below /backups"),
    ({"backup": {"store": "/backups"}}, "backup.claim must be"),
    ({"backup": {"store": "s3://b", "every": "often"}}, "every"),
]


def chart_passes_lint_and_has_the_version_of_the_binaries() -> None:
    run("helm", "lint", "--strict", CHART)
    description = run("helm", "show", "chart", CHART).splitlines()
    for key in ("version", "appVersion"):
        expect(f"{key}: {version()}" in description, f"{key} in Chart.yaml must be {version()}")


def bad_values_are_refused() -> None:
    namespace = Namespace("bad")
    for values, message in BAD_VALUES:
        refused(message, namespace.helm, "template", values)


def variants_pass_strict_validation_and_pod_security() -> None:
    namespace = Namespace("variants")
    namespace.define_custom_resources()
    for values in VARIANTS:
        objects = namespace.validate(namespace.helm("template", values, "--kube-version=1.34.0"))
        workloads = [o for o in objects.values() if o["kind"] in ("StatefulSet", "Deployment")]
        # Pod Security rejects only pods. About their templates, it merely warns.
        pods = [_pod(workload) for workload in workloads]
        for pod in namespace.validate("\n".join(map(json.dumps, pods))).values():
            volumes = json.dumps(pod["spec"]["volumes"])
            expect("serviceAccountToken" not in volumes, "a pod has a service account token")
            expect('-ca"' not in volumes, "a pod mounts the key of the CA")
            equal(pod["spec"]["enableServiceLinks"], False)
    del pods[0]["spec"]["containers"][0]["securityContext"]
    refused("violates PodSecurity", namespace.validate, json.dumps(pods[0]))


def packaged_chart_has_the_alerts_and_the_dashboard_of_config() -> None:
    run("helm", "package", CHART, "--destination", WORK)
    for name in ("alerts.yml", "grafana.json"):
        packed = run("tar", "-xOf", WORK / f"holdfast-{version()}.tgz", f"holdfast/files/{name}")
        equal(packed, (REPOSITORY / "config" / name).read_text())
    namespace = Namespace("monitoring")
    namespace.define_custom_resources()
    values = {"monitoring": MONITORING | {"job": "orders"}}
    objects = namespace.validate(namespace.helm("template", values))
    dashboard = objects[f"ConfigMap/{NAME}-dashboard"]["data"]["holdfast.json"]
    equal(dashboard, (REPOSITORY / "config/grafana.json").read_text())
    [group] = objects[f"PrometheusRule/{NAME}"]["spec"]["groups"]
    equal(len(group["rules"]), (REPOSITORY / "config/alerts.yml").read_text().count("- alert:"))
    equal(group["rules"][0]["expr"], 'up{job="orders"} == 0')


def settings_reach_the_node_unchanged() -> None:
    config: Json = {
        "engine": {"cache_bytes": 536870912},
        "node": {"weight": 1.5},
        "console": {"write": True},
        "audit": {"keyspaces": {"a-b": "all"}, "file": '/data/"a"\\ <é> $(B)'},
        "etcd": {"listen": [{"address": "0.0.0.0:2379", "keyspace": "etcd"}]},
    }
    namespace = Namespace("settings")
    # Unsetting a misspelled key leaves its section, which the server would reject.
    unset = {"engin": {"cache_bytes": None}}
    manifests = namespace.helm("template", {"config": config | unset, "tls": {"source": "none"}})
    path = WORK / "holdfast.toml"
    template = namespace.validate(manifests)[f"StatefulSet/{NAME}"]["spec"]["template"]
    path.write_text(template["metadata"]["annotations"]["holdfast/config"])
    written = tomllib.loads(path.read_text())
    for section, keys in config.items():
        equal({key: written[section][key] for key in keys}, keys)
    hosts = [f"--set=advertise.{port}=example.org:1" for port in ("client", "peer", "http")]
    printed = tomllib.loads(run(HOLDFASTD, "--config", path, *hosts, "--print-config"))
    equal(printed["engine"]["cache_bytes"], 536870912)


def config_accepts_the_keys_of_the_server() -> None:
    config = tomllib.loads(run(HOLDFASTD, "--print-config"))
    for section_of_the_chart in ("node", "listen", "advertise", "cluster", "tls", "peer_tls"):
        del config[section_of_the_chart]
    Namespace("keys").helm("template", {"config": config})


def service_can_omit_the_http_port() -> None:
    namespace = Namespace("ports")
    for service, ports in (({}, [7401, 7421]), ({"http": False}, [7401])):
        objects = namespace.validate(namespace.helm("template", {"service": service}))
        equal([port["port"] for port in objects[f"Service/{NAME}"]["spec"]["ports"]], ports)


def notes_ask_for_each_missing_guard_of_the_bootstrap() -> None:
    namespace = Namespace("notes")
    cluster_id = {"clusterId": "5c1f" * 8}
    cases: list[tuple[Json, list[str]]] = [
        ({}, ["clusterId", "initialAuth"]),
        (cluster_id, ["initialAuth"]),
        (cluster_id | {"initialAuth": True}, []),
        ({"tls": {"source": "none"}}, ["clusterId"]),
        ({"config": {"tls": {"client_certificates": "none"}}}, ["clusterId"]),
    ]
    for values, missing in cases:
        notes = namespace.helm("install", values, "--dry-run=client").partition("\nNOTES:")[2]
        equal([name for name in ("clusterId", "initialAuth") if name in notes], missing)


def upgrades_keep_the_ca_and_renew_certificates_when_needed() -> None:
    namespace = Namespace("upgrades")

    def after(command: str, values: Json) -> list[dict[str, str]]:
        namespace.helm(command, values)
        objects = namespace.objects()
        return [
            secret_entries(objects[f"Secret/{NAME}-{s}"]) for s in ("ca", "node", "client-root")
        ]

    ca, node, root = after("install", {})
    equal([node["ca.crt"], root["ca.crt"]], [ca["tls.crt"]] * 2)
    equal(after("upgrade", {"replicas": 5}), [ca, node, root])

    values = {"replicas": 5, "tls": {"extraNames": ["db.example.org"]}}
    same_ca, renamed, same_root = after("upgrade", values)
    expect((same_ca, same_root) == (ca, root) and renamed != node, "only the node has a new name")
    due = namespace.objects()[f"Secret/{NAME}-client-root"]
    due["metadata"]["annotations"]["holdfast/renew-after"] = "1"
    as_helm = ["--server-side", "--field-manager=helm"]
    namespace.kubectl("apply", "--filename=-", *as_helm, stdin=json.dumps(due))
    same_ca, same_node, renewed = after("upgrade", values)
    expect((same_ca, same_node) == (ca, renamed) and renewed != root, "only root was due")

    refused("--set shrinkTo=3", namespace.helm, "upgrade", {"replicas": 3})
    namespace.kubectl("wait", "--for=create", f"pvc/data-{NAME}-3")
    run("helm", "uninstall", RELEASE, f"--namespace={namespace.name}")
    refused("with more than 3 replicas", namespace.helm, "install", {})
    equal(after("install", {"shrinkTo": 3})[0], ca)
    namespace.kubectl("delete", "secret", f"{NAME}-ca")
    refused(f"Secret {NAME}-ca is missing", namespace.helm, "upgrade", {})


def _pod(workload: Json) -> Json:
    template = workload["spec"]["template"]
    for claim in workload["spec"].get("volumeClaimTemplates", []):
        name = claim["metadata"]["name"]
        volume = {"name": name, "persistentVolumeClaim": {"claimName": name}}
        template["spec"]["volumes"].append(volume)
    metadata = template["metadata"] | {"name": workload["metadata"]["name"]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}


CASES = [
    chart_passes_lint_and_has_the_version_of_the_binaries,
    bad_values_are_refused,
    variants_pass_strict_validation_and_pod_security,
    packaged_chart_has_the_alerts_and_the_dashboard_of_config,
    settings_reach_the_node_unchanged,
    config_accepts_the_keys_of_the_server,
    service_can_omit_the_http_port,
    notes_ask_for_each_missing_guard_of_the_bootstrap,
    upgrades_keep_the_ca_and_renew_certificates_when_needed,
]
