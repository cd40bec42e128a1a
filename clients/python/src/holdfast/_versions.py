"""Explains the errors with which older servers reject features that they do not know."""

from collections.abc import Sequence

from ._operations import Compare, ComparePrefix, DeletePrefix, DeleteRange, Increment, Put, Step
from .errors import Invalid


def explain(error: Invalid, parts: Sequence[Compare | ComparePrefix | Step]) -> None:
    """Adds a remedy to the error of a request with `parts`, if the server may be too old."""
    if feature := _recent_feature(parts):
        error.args = (f"{error}; if the server is older than 0.4.0, upgrade it to {feature}",)


def _recent_feature(parts: Sequence[Compare | ComparePrefix | Step]) -> str | None:
    has_deleted = False
    for part in parts:
        if isinstance(part, ComparePrefix):
            return "make a transaction depend on a prefix"
        if isinstance(part, Put | Increment) and part.initial_ttl is not None:
            return "use initial_ttl"
        if isinstance(part, Increment) and part.ttl is not None:
            return "give this increment a TTL"
        if isinstance(part, Put) and has_deleted:
            return "put a key that the transaction has deleted"
        has_deleted |= isinstance(part, DeletePrefix | DeleteRange)
    return None
