"""Guards, which make a write depend on a grant of a lock, a leadership or a permit."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Literal

from . import _limits as limits
from .errors import Invalid

_TEXT = re.compile(r"(lock|slot)\.([0-9]{1,20})\.([0-9a-f]{16})\.((?:[0-9a-f]{2})+)")
_SHOWN_MAX = 80


@dataclass(frozen=True, slots=True)
class Guard:
    """Identifies one grant. A write with it raises `LockLost` unless that grant still holds.

    Take it from a held object. `str` and `parse` carry it to another process, in any language.
    """

    kind: Literal["lock", "slot"]
    token: int
    holder: int
    """The hash of a lock's owner, or the lease of a leadership or permit."""
    name: bytes
    """The name of the lock, or the key of the slot."""

    def __post_init__(self) -> None:
        if self.kind not in ("lock", "slot"):
            raise Invalid(f"the kind of a guard must be lock or slot, got {self.kind!r}")
        limits.integer("the token of a guard", self.token)
        limits.integer("the holder of a guard", self.holder)
        object.__setattr__(self, "name", limits.key(self.name, "name of a guard"))

    @staticmethod
    def parse(text: str) -> Guard:
        """Reads the text form, such as the value of `HOLDFAST_GUARD` under `holdfast lock`."""
        if not isinstance(text, str) or not (parts := _TEXT.fullmatch(text)):
            raise Invalid(
                "a guard must have the form lock.TOKEN.HOLDER.NAME or slot.TOKEN.LEASE.KEY, "
                f"got {repr(text)[:_SHOWN_MAX]}"
            )
        kind: Literal["lock", "slot"] = "lock" if parts[1] == "lock" else "slot"
        return Guard(kind, int(parts[2]), int(parts[3], 16), bytes.fromhex(parts[4]))

    def __str__(self) -> str:
        return f"{self.kind}.{self.token}.{self.holder:016x}.{self.name.hex()}"
