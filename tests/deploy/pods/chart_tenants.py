"""Tenants of a running release, through its Services."""

import base64
import contextlib
import http.client
import json
import ssl
from urllib.parse import urlsplit

from containers import forward
from kubernetes import NAME, Namespace
from release import ALL, NETWORK, PATIENT, Release, cluster
from support import HOLDFAST, WORK, Failure, Json, equal, eventually, expect, refused, run

KEY = base64.b64encode(b"owner").decode()


def tenants_share_the_services_and_survive_a_crash() -> None:
    namespace = Namespace("tenants")
    service = f"https://{namespace.host(NAME)}:7401"
    with cluster(namespace, {"initialAuth": True}) as release:
        target = f"--external-name={namespace.host(NAME)}"
        namespace.kubectl("create", "service", "externalname", "blue", target)
        blue = add(release, "blue", f"--server-name={namespace.host('blue')}")
        green = add(release, "green")
        taken = f"--server-name={namespace.host(NAME)}"
        refused("certificate of a node", add, release, "red", taken)
        equal([len(blue["urls"]), len(green["urls"])], [1, len(ALL)])
        # The Service sends each connection to the next pod.
        routes = [(blue, blue["urls"] * len(ALL)), (green, green["urls"] + [service] * len(ALL))]

        def write() -> bool:
            return all(etcd(release, it, urls[0], "put", value=mark(it)) for it, urls in routes)

        def read() -> bool:
            for client, urls in routes:
                for url in urls:
                    equal(etcd(release, client, url, "range")["kvs"][0]["value"], mark(client))
            return True

        eventually("the tenants' writes", write)
        eventually("the tenants' reads", read)
        stranger = green | {"ca_file": blue["ca_file"]}
        refused("TLS", etcd, release, stranger, blue["urls"][0], "range")
        release.crash(*ALL)
        release.start(*ALL)
        release.wait_until_ready(*ALL)
        eventually("the reads after the crash", read)


def mark(client: Json) -> str:
    return base64.b64encode(client["tenant"].encode()).decode()


def add(release: Release, name: str, *options: str) -> Json:
    """Runs `holdfast tenant add` as through `kubectl port-forward`."""
    pod, root = release.node(0), release.namespace.download(f"{NAME}-client-root")
    port = forward(("127.0.0.1", 0), lambda: (pod.container.address, pod.port("client")))
    files = [f"--ca={root}/ca.crt", f"--cert={root}/tls.crt", f"--key={root}/tls.key"]
    common = [f"--endpoints=127.0.0.1:{port}", *files, PATIENT, "--output=json"]
    directory = f"--dir={WORK}/tenant-{name}"
    document: Json = json.loads(run(HOLDFAST, *common, "tenant", "add", name, directory, *options))
    return document


def resolve(release: Release, host: str) -> str:
    """Stands in for the DNS server of Kubernetes."""
    for container in (release.node(ordinal).container for ordinal in ALL):
        if host in container.spec.host_names:
            return container.address
    service = release.namespace.get(f"services/{host.partition('.')[0]}")["spec"]
    return NETWORK.service_hosts[service.get("externalName", host)]


def etcd(release: Release, client: Json, url: str, method: str, **fields: str) -> Json:
    """Sends a request about KEY to etcd's JSON API, with the files that `tenant add` printed."""
    context = ssl.create_default_context(cafile=client["ca_file"])
    context.load_cert_chain(client["cert_file"], client["key_file"])
    parts = urlsplit(url)
    host = parts.hostname or ""
    connection = http.client.HTTPConnection(resolve(release, host), parts.port, timeout=30)
    with contextlib.closing(connection):
        connection.connect()
        try:
            connection.sock = context.wrap_socket(connection.sock, server_hostname=host)
            body = json.dumps({"key": KEY, **fields})
            connection.request("POST", f"/v3/kv/{method}", body, {"Host": parts.netloc})
            response = connection.getresponse()
        except (ssl.SSLError, ConnectionError) as error:
            raise Failure(f"the TLS connection failed: {error}") from error
        content = response.read()
    expect(response.status == http.client.OK, f"{url}: {content!r}")
    document: Json = json.loads(content)
    return document


CASES = [tenants_share_the_services_and_survive_a_crash]
