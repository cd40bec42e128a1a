"""A copy of the cluster map, whose leaders the responses keep current."""

import bisect
from collections import Counter

import xxhash

from .v1 import cluster_pb2 as pb
from .v1 import common_pb2 as common

Place = bytes | int
"""The key or lease ID that determines the range of a request."""


def position(place: Place) -> int:
    """Returns the point on the hash ring. Of a key with a `{tag}`, only the tag counts."""
    if isinstance(place, int):
        return place >> 32 << 32
    return xxhash.xxh3_64_intdigest(tag(place) or place)


def tag(key: bytes) -> bytes:
    """Returns the `{tag}` of a key or prefix, which is empty if there is none."""
    inside, brace, _ = key.partition(b"{")[2].partition(b"}")
    return inside if brace else b""


def place_of_read(key: bytes, read: common.ReadOptions) -> Place | None:
    """Follower reads have none: they exist to spare the leader, and to be served nearby."""
    return None if read.level == common.READ_LEVEL_FOLLOWER else key


class Routes:
    def __init__(self, source: pb.MapResponse) -> None:
        self.revision = source.revision
        owners = Counter(node.client_address for node in source.nodes)
        self.addresses = {
            node.id: node.client_address if owners[node.client_address] == 1 else ""
            for node in source.nodes
        }
        """All nodes. An address is empty if several advertise it, as with a load balancer."""
        self._keyspaces = {keyspace.name: keyspace.id for keyspace in source.keyspaces}
        self._ring = sorted(source.ranges, key=lambda one: (one.keyspace_id, one.start))
        self._starts = [(one.keyspace_id, one.start) for one in self._ring]
        self._ranges = {one.id: one for one in self._ring}

    def leader(self, keyspace: str, place: Place) -> int:
        """Returns the ID of the node that last led the range of `place`, or 0."""
        if (keyspace_id := self._keyspaces.get(keyspace)) is None:
            return 0
        after = bisect.bisect(self._starts, (keyspace_id, position(place)))
        return self._ring[after - 1].leader_node_id if after else 0

    def learn(self, keyspace: str, header: common.Header) -> bool:
        """Records the leader in a response. Returns whether the map agrees with the rest of it."""
        if not header.range_id:
            return keyspace in self._keyspaces
        served = self._ranges.get(header.range_id)
        if served is None or served.keyspace_id != self._keyspaces.get(keyspace):
            return False
        served.leader_node_id = header.leader_node_id or served.leader_node_id
        return served.leader_node_id in self.addresses and header.range_epoch <= served.epoch
