"""Certificates of a running release: who has access, and how that changes."""

import contextlib
import http.client
import json
import socket
import ssl
from pathlib import Path

from kubernetes import NAME, Namespace
from pod import Pod
from release import ALL, DATA, check_cluster, cluster, get, installed
from support import HOLDFAST, WORK, equal, eventually, expect, refused, run

CLIENTS = {"tls": {"clients": ["invoices"]}}


def client_certificate_is_not_a_node_certificate() -> None:
    with cluster(Namespace("clients"), CLIENTS) as release:
        pod = release.node(0)
        pod.holdfast("auth", "enable")
        holders = ("node", "client-root", "client-invoices")
        node, root, user = (release.namespace.download(f"{NAME}-{holder}") for holder in holders)
        equal([peer_port_accepts(pod, files) for files in (node, root, user)], [True, False, False])
        equal(get(pod, root), DATA["key1"])
        refused("permission denied", get, pod, user)
        expect(b"holdfast_uptime_seconds" in scrape(pod, node), "metrics must need no certificate")


def single_node_runs_with_a_provided_certificate_or_without_tls() -> None:
    own, directory = Namespace("own"), WORK / "own"
    hosts = [own.host(f"*.{NAME}-nodes"), own.host(NAME)]
    run(HOLDFAST, "cert", "ca", "--dir", directory)
    run(HOLDFAST, "cert", "node", "all", *hosts, "--dir", directory)
    files = {"ca.crt": "ca.crt", "tls.crt": "node.crt", "tls.key": "node.key"}
    own.create_secret("own", {k: (directory / "all" / v).read_text() for k, v in files.items()})
    provided = {"source": "secret", "secret": {"name": "own"}}
    for namespace, tls in ((own, provided), (Namespace("plain"), {"source": "none"})):
        with installed(namespace, {"replicas": 1, "tls": tls}) as release:
            release.wait_until_ready(0)
            equal(release.node(0).holdfast("incr", "counter"), "1")


def trust_bundle_keeps_nodes_and_clients_connected_while_the_ca_changes() -> None:
    namespace, directory = Namespace("rotation"), WORK / "rotation"
    run(HOLDFAST, "cert", "ca", "--dir", directory)
    new_ca, new_key = ((directory / name).read_text() for name in ("ca.crt", "ca.key"))
    with cluster(namespace, {}) as release:
        old_root = namespace.download(f"{NAME}-client-root")
        both = (old_root / "ca.crt").read_text() + new_ca
        (old_root / "ca.crt").write_text(both)
        bundle = {"tls": {"trustBundle": "trust"}}
        namespace.apply_config_map("trust", {"ca.crt": new_ca})
        refused("lacks the chart's CA", release.upgrade, bundle)
        namespace.apply_config_map("trust", {"ca.crt": both})
        release.upgrade(bundle, "--wait")

        # Kubelets update their volumes at different times. Pod 0 gets the new certificate last,
        # and must form a majority with pod 1 before that.
        release.node(0).updates_volumes = False
        patch = json.dumps({"stringData": {"tls.crt": new_ca, "tls.key": new_key}})
        namespace.kubectl("patch", "secret", f"{NAME}-ca", "--patch", patch)
        release.upgrade({})
        new_root = namespace.download(f"{NAME}-client-root")
        release.crash(1, 2)
        release.start(1)
        release.wait_until_ready(0, 1)
        refused("not trusted", get, release.node(0), new_root)
        equal([get(release.node(n), old_root) for n in (0, 1)], [DATA["key1"]] * 2)

        release.node(0).updates_volumes = True
        release.start(2)
        eventually("new certificates", lambda: all(get(release.node(n), new_root) for n in ALL))
        namespace.apply_config_map("trust", {"ca.crt": new_ca})
        for ordinal in ALL:
            wait_until_rejected(release.node(ordinal), old_root)
        check_cluster(release.node(0))


def revoked_certificate_is_rejected_without_a_restart() -> None:
    namespace = Namespace("revocation")
    namespace.apply_config_map("revoked", {"revoked.pem": ""})
    values = {
        "extraVolumes": [{"name": "revoked", "configMap": {"name": "revoked"}}],
        "extraVolumeMounts": [{"name": "revoked", "mountPath": "/etc/holdfast/revoked"}],
        "config": {"tls": {"revoked": "/etc/holdfast/revoked/revoked.pem"}},
    }
    with cluster(namespace, CLIENTS | values) as release:
        holders = ("ca", "client-root", "client-invoices")
        ca, root, user = (namespace.download(f"{NAME}-{holder}") for holder in holders)
        equal(get(release.node(0), user), DATA["key1"])
        namespace.apply_config_map("revoked", {"revoked.pem": revocation_list(ca, user)})
        for ordinal in ALL:
            wait_until_rejected(release.node(ordinal), user)
            equal(get(release.node(ordinal), root), DATA["key1"])


def revocation_list(ca: Path, holder: Path) -> str:
    settings = f"database={ca}/revoked\ncrlnumber={ca}/number\ndefault_md=sha256\n"
    (ca / "revoke.conf").write_text(f"[ca]\ndefault_ca=own\n[own]\n{settings}")
    (ca / "revoked").touch()
    (ca / "number").write_text("01\n")
    files = [f"-config={ca}/revoke.conf", f"-cert={ca}/tls.crt", f"-keyfile={ca}/tls.key"]
    run("openssl", "ca", *files, "-revoke", holder / "tls.crt")
    return run("openssl", "ca", *files, "-gencrl", "-crldays=3650")


def wait_until_rejected(pod: Pod, holder: Path) -> None:
    def is_rejected() -> bool:
        refused("our certificate", get, pod, holder)
        return True

    eventually("the rejection of the certificate", is_rejected, pause=1)


def scrape(pod: Pod, holder: Path) -> bytes:
    """Reads the metrics as the PodMonitor does: by IP address, verifying the Service's name."""
    context = ssl.create_default_context(cafile=holder / "ca.crt")
    connection = http.client.HTTPConnection(pod.container.address, pod.port("console"), timeout=10)
    with contextlib.closing(connection):
        connection.connect()
        name = f"{NAME}.clients.svc.cluster.local"
        connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
        connection.request("GET", "/metrics")
        return connection.getresponse().read()


def peer_port_accepts(pod: Pod, holder: Path) -> bool:
    """Whether the peer port keeps a connection with the certificate of this holder open."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(holder / "ca.crt")
    context.load_cert_chain(holder / "tls.crt", holder / "tls.key")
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


CASES = [
    client_certificate_is_not_a_node_certificate,
    single_node_runs_with_a_provided_certificate_or_without_tls,
    trust_bundle_keeps_nodes_and_clients_connected_while_the_ca_changes,
    revoked_certificate_is_rejected_without_a_restart,
]
