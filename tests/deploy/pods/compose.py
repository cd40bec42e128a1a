"""The part `compose`: the services of deploy/compose.yaml as processes."""

import json
import os
import shutil
import time
import urllib.request

from containers import IMAGE, Container, Network, Spec, forward
from support import (
    HOLDFAST,
    REPOSITORY,
    WORK,
    Json,
    equal,
    eventually,
    expect,
    refused,
    run,
    run_cases,
    version,
)

FILE = REPOSITORY / "deploy/compose.yaml"
SERVICES: dict[str, Json] = json.loads(
    run("docker-compose", "--file", FILE, "config", "--format=json")
)["services"]
FIRST, SECOND, THIRD = SERVICES

network = Network()
running: dict[str, Container] = {}


def publish(name: str, port: Json) -> None:
    def choose() -> tuple[str, int] | None:
        return (running[name].address, port["target"]) if name in running else None

    forward((port["host_ip"], int(port["published"])), choose)


def start(name: str) -> None:
    service = SERVICES[name]
    spec = Spec(
        name=name,
        host_names=[name],
        command=(service["entrypoint"] or IMAGE.entrypoint) + (service["command"] or []),
        environment=service["environment"],
        read_only=service["read_only"],
        memory_bytes=int(service["mem_limit"]),
    )
    for volume in service["volumes"]:
        # A new named volume gets the owner of the image's directory.
        path = WORK / volume["source"]
        path.mkdir(exist_ok=True)
        os.chown(path, IMAGE.user, IMAGE.group)
        spec.mounts[volume["target"]] = (path, "rw")
    running[name] = Container(network, spec)


def check_health(name: str) -> bool:
    running[name].check_running()
    kind, *command = SERVICES[name]["healthcheck"]["test"]
    equal(kind, "CMD")
    running[name].execute(*command)
    return True


def up() -> None:
    for name in SERVICES:
        if name not in running:
            start(name)
    started = time.monotonic()
    eventually("the health checks", lambda: all(check_health(name) for name in SERVICES))
    print(f"  healthy {time.monotonic() - started:.1f} s after the last start")


def down() -> None:
    for name in SERVICES:
        running.pop(name).stop(float(SERVICES[name]["stop_grace_period"].removesuffix("s")))


def node_ids() -> set[int]:
    return {node["id"] for node in json.loads(run(HOLDFAST, "cluster", "nodes", "--output=json"))}


def services_use_this_version_and_publish_on_loopback_only() -> None:
    for service in SERVICES.values():
        equal(service["image"], f"holdfast:{version()}")
        equal({port["host_ip"] for port in service["ports"]}, {"127.0.0.1"})


def cluster_bootstraps_and_survives_down_and_a_lost_volume() -> None:
    for name, service in SERVICES.items():
        for port in service["ports"]:
            publish(name, port)
    start(THIRD)
    eventually("the first log line", running[THIRD].log.read_text)
    refused("", check_health, THIRD)
    up()
    # Without options, the CLI finds the published ports.
    run(HOLDFAST, "put", "greeting", "hello")
    equal(running[SECOND].holdfast("get", "greeting"), "hello")
    with urllib.request.urlopen("http://127.0.0.1:7422/v1/keys/greeting", timeout=10) as response:
        expect(b"hello" in response.read(), "the REST API must respond on the published port")
    run(HOLDFAST, "cluster", "wait")
    before = node_ids()

    down()
    up()
    run(HOLDFAST, "cluster", "wait")
    equal(node_ids(), before)

    running.pop(FIRST).kill()
    shutil.rmtree(WORK / SERVICES[FIRST]["volumes"][0]["source"])
    up()
    eventually("the removal of the lost node", lambda: len(before - node_ids()) == 1, pause=0.5)
    equal(json.loads(run(HOLDFAST, "cluster", "wait", "--output=json"))["nodes"], 3)
    equal(running[FIRST].holdfast("get", "greeting"), "hello")
    down()


run_cases(
    [
        services_use_this_version_and_publish_on_loopback_only,
        cluster_bootstraps_and_survives_down_and_a_lost_volume,
    ]
)
