"""Requests go to their leaders, and no map or advertised address can make them fail."""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent import futures
from typing import Any

import grpc
import pytest
from cluster import Cluster, until

import holdfast
from holdfast import _router
from holdfast._connection import Connection
from holdfast.v1 import cluster_pb2 as pb
from holdfast.v1 import common_pb2 as common
from holdfast.v1 import kv_pb2 as kv

HOME, FOREIGN = b"h" * 16, b"f" * 16
FORK = """
import os, signal, sys, holdfast
db = holdfast.connect(sys.argv[1])
while len(db._scope.context().transport._nodes) < 2:
    db.get("k")
db.get("k")
if os.fork() == 0:
    signal.alarm(20)
    with holdfast.connect(sys.argv[1]) as own:
        own.get("k")
    os._exit(0)
assert os.wait()[1] == 0
db.get("k")
"""


class Node:
    """A node whose map has one range, which node 2 leads. Every value is the node's ID."""

    def __init__(self, node: int, cluster: bytes = HOME, address: str = "127.0.0.1:0") -> None:
        self.header = common.Header(cluster_id=cluster, node_id=node, range_id=1, leader_node_id=2)
        self.advertised = ""
        self.refused = ""
        self.seen: list[tuple[str, bool]] = []
        """The method of each request, and whether it had a token."""
        self.server = grpc.server(futures.ThreadPoolExecutor(2, "node"))
        for service, method, handle in (("Kv", "Get", self._get), ("Cluster", "Map", self._map)):
            methods: Any = {method: grpc.unary_unary_rpc_method_handler(handle)}
            handler = grpc.method_handlers_generic_handler(f"holdfast.v1.{service}", methods)
            self.server.add_generic_rpc_handlers([handler])
        self.address = f"127.0.0.1:{self.server.add_insecure_port(address)}"
        self.server.start()

    def _admit(self, method: str, context: Any) -> None:
        self.seen.append((method, "authorization" in dict(context.invocation_metadata())))
        if method == self.refused:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "refused")

    def _get(self, _: bytes, context: Any) -> bytes:
        self._admit("Get", context)
        entry = common.Entry(value=bytes([self.header.node_id]))
        return kv.GetResponse(header=self.header, found=True, entry=entry).SerializeToString()

    def _map(self, _: bytes, context: Any) -> bytes:
        self._admit("Map", context)
        return pb.MapResponse(
            cluster_id=self.header.cluster_id,
            revision=len(self.seen),
            node_id=self.header.node_id,
            nodes=[pb.Node(id=2, client_address=self.advertised)],
            keyspaces=[pb.Keyspace(id=1, name="default")],
            ranges=[pb.Range(id=1, keyspace_id=1, leader_node_id=2)],
        ).SerializeToString()


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Node]]:
    """An endpoint and the leader."""
    monkeypatch.setattr(_router, "_REST_MIN", 0.02)
    nodes = [Node(1), Node(2)]
    nodes[0].advertised = nodes[1].advertised = nodes[1].address
    yield nodes
    for node in nodes:
        node.server.stop(None).wait()


def connect(*nodes: Node, **options: Any) -> holdfast.Client:
    addresses = [node.address for node in nodes]
    db = holdfast.connect(addresses, token="secret", allow_token_without_tls=True, **options)
    db._scope.context().transport.current = db._scope.context().transport.endpoints[0]
    return db


def server(db: holdfast.Client, **options: Any) -> int:
    entry = db.get("k", **options)
    assert entry
    return entry.value[0]


def test_real_leaders_get_their_keys(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.cli("keyspace", "create", "routed", "--ranges", 8)
    keys = [
        f"{n}{tail}" for n in range(4) for tail in ("", "{t}", "{}{t}", "{", "}{{t}}", "x" * 300)
    ]
    hits: list[bool] = []
    call = Connection.call

    async def spy(node: Connection, *arguments: Any) -> Any:
        response = await call(node, *arguments)
        hits.append(node.endpoint.address == cluster.addresses[response.header.leader_node_id - 1])
        return response

    def are_all_direct() -> bool:
        hits.clear()
        for key in keys:
            db.get(key)
            db.lease(key, ttl=60).revoke()
        return all(hits)

    monkeypatch.setattr(Connection, "call", spy)
    with holdfast.connect(cluster.addresses[0], keyspace="routed", timeout=30) as db:
        until(are_all_direct)
    cluster.cli("keyspace", "drop", "routed", "--yes")


def test_cluster_that_takes_over_an_address_gets_no_request_or_token(nodes: list[Node]) -> None:
    with connect(nodes[0]) as db:
        until(lambda: server(db) == 2)
        assert server(db, level="follower") == 1
        nodes[1].server.stop(None).wait()
        nodes[1] = Node(2, FOREIGN, nodes[1].address)
        until(lambda: server(db) and len(nodes[1].seen) > 1)
        assert set(nodes[1].seen) == {("Map", False)}
        nodes.append(Node(2))
        nodes[0].advertised = nodes[2].address
        until(lambda: server(db) == 2)


def test_endpoint_serves_what_the_leader_refuses(nodes: list[Node]) -> None:
    nodes[1].refused = "Get"
    with connect(nodes[0]) as db:
        until(lambda: server(db) and ("Get", True) in nodes[1].seen)


def test_leader_is_found_behind_a_port_forward(nodes: list[Node]) -> None:
    nodes[0].advertised = "not an address"
    with connect(*nodes) as db:
        until(lambda: server(db) == 2)


@pytest.mark.parametrize("endpoints_only", [False, True])
def test_client_stays_without_a_map_or_on_request(nodes: list[Node], endpoints_only: bool) -> None:
    nodes[0].refused = "" if endpoints_only else "Map"
    with connect(nodes[0], endpoints_only=endpoints_only) as db:
        assert {server(db) for _ in range(100)} == {1}
    assert not nodes[1].seen


def test_pending_probe_holds_up_no_request_fork_or_thread(nodes: list[Node]) -> None:
    def threads() -> set[threading.Thread]:
        return {one for one in threading.enumerate() if not one.name.startswith("node")}

    before = threads()
    with socket.create_server(("127.0.0.1", 0)) as mute:
        nodes[0].advertised = f"127.0.0.1:{mute.getsockname()[1]}"
        with connect(nodes[0]) as db:
            assert {server(db) for _ in range(100)} == {1}
        until(lambda: threads() <= before)
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        command = [sys.executable, "-c", FORK, nodes[0].address]
        subprocess.run(command, env=environment, check=True, timeout=30)
