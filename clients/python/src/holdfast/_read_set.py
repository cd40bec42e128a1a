"""What one run of a transaction has read, and the compares that confirm it."""

from ._digest import Digest
from ._operations import Compare, ComparePrefix
from ._types import Entry


class ReadSet:
    """Has one compare for each key and prefix, except those that a scanned prefix covers."""

    def __init__(self) -> None:
        self._keys: dict[bytes, Entry | None] = {}
        self._prefixes: dict[bytes, ComparePrefix] = {}
        self._scanned: dict[bytes, Entry] = {}

    def __len__(self) -> int:
        return len(self._keys) + len(self._prefixes)

    def compares(self) -> list[Compare | ComparePrefix]:
        keys = (Compare(key, revision=_revision(entry)) for key, entry in self._keys.items())
        return [*keys, *self._prefixes.values()]

    def has_key(self, key: bytes) -> bool:
        return key in self._keys or self.has_prefix(key)

    def has_prefix(self, prefix: bytes) -> bool:
        return prefix.startswith(tuple(self._prefixes))

    def single_keys(self) -> list[bytes]:
        """Returns the keys that were read one by one."""
        return list(self._keys)

    def prefixes(self) -> list[bytes]:
        return list(self._prefixes)

    def entry(self, key: bytes) -> Entry | None:
        return self._keys.get(key) or self._scanned.get(key)

    def value(self, key: bytes) -> bytes | None:
        entry = self.entry(key)
        return entry.value if entry else None

    def values(self, prefix: bytes) -> dict[bytes, bytes]:
        return {key: entry.value for key, entry in self._scanned.items() if key.startswith(prefix)}

    def count_outside(self, prefix: bytes) -> int:
        """Returns the number of scanned keys that a scan of `prefix` would not cover."""
        others = (one for other, one in self._prefixes.items() if not other.startswith(prefix))
        return sum(compare._digest.keys for compare in others)

    def add_key(self, key: bytes, entry: Entry | None) -> None:
        self._keys[key] = entry

    def agrees_with(self, prefix: bytes, entries: list[Entry]) -> bool:
        """Returns whether a scan shows the same as the earlier reads that it covers."""
        found = {entry.key: entry for entry in entries}
        return all(
            _revision(found.get(key)) == _revision(entry)
            for key, entry in self._keys.items()
            if key.startswith(prefix)
        ) and all(
            Digest.of(entry for entry in entries if entry.key.startswith(other)) == compare._digest
            for other, compare in self._prefixes.items()
            if other.startswith(prefix)
        )

    def with_prefix(self, prefix: bytes, entries: list[Entry]) -> "ReadSet":
        """Returns a copy in which a scan replaces the reads that it covers and agrees with."""
        merged = ReadSet()
        merged._keys = {k: v for k, v in self._keys.items() if not k.startswith(prefix)}
        merged._prefixes = {k: v for k, v in self._prefixes.items() if not k.startswith(prefix)}
        merged._prefixes[prefix] = ComparePrefix(prefix, entries)
        merged._scanned = self._scanned | {entry.key: entry for entry in entries}
        return merged


def _revision(entry: Entry | None) -> int:
    return entry.revision if entry else 0
