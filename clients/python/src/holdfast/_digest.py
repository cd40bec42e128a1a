"""Digests, by which a transaction compares all keys of an interval at once."""

from collections.abc import Iterable
from typing import NamedTuple

import xxhash

from ._types import Entry

_MODULUS = 2**64


class Digest(NamedTuple):
    """A summary of a set of keys with their revisions, as `KeysDigest` in kv.proto defines it."""

    keys: int = 0
    sum: int = 0

    @staticmethod
    def of(entries: Iterable[Entry]) -> "Digest":
        hashes = list(map(_hash, entries))
        return Digest(len(hashes), sum(hashes) % _MODULUS)

    def plus(self, entry: Entry) -> "Digest":
        return Digest(self.keys + 1, (self.sum + _hash(entry)) % _MODULUS)

    def minus(self, entry: Entry) -> "Digest":
        return Digest(self.keys - 1, (self.sum - _hash(entry)) % _MODULUS)


def _hash(entry: Entry) -> int:
    return xxhash.xxh3_64_intdigest(entry.key, seed=entry.revision)
