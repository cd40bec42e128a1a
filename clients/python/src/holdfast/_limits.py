"""The server's limits, and the checks that reject bad arguments before anything is sent."""

import math
from collections.abc import Iterable

from ._types import Data
from .errors import Invalid, TooLarge

KEY_BYTES_MAX = 4 << 10
VALUE_BYTES_MAX = 10 << 20
REQUEST_BYTES_MAX = 16 << 20
# Upper bounds for what is added to a request after its size has been checked.
SESSION_TAG_BYTES = 48
BATCH_ITEM_BYTES = 16
LOCK_NAME_BYTES_MAX = 255
LOCK_VALUE_BYTES_MAX = 1 << 10
BATCH_OPERATIONS_MAX = 1000
TXN_OPERATIONS_MAX = 128
DIGEST_KEYS_MAX = 100_000
TTL_MIN = 1
TTL_MAX = 9_000_000_000
# A range refuses the ID of an expired session for longer than this, so no retry can run twice.
TIMEOUT_MAX = 60


def at_most(what: str, given: int, limit: int) -> None:
    if given > limit:
        raise TooLarge(f"{what} is {given}, which exceeds the limit of {limit}", limit)


def data(what: str, given: Data, limit: int, *, may_be_empty: bool = True) -> bytes:
    if not isinstance(given, Data):
        raise Invalid(f"{what} must be bytes or str, got {type(given).__name__}")
    try:
        encoded = given.encode() if isinstance(given, str) else bytes(given)
    except UnicodeEncodeError as error:
        raise Invalid(f"{what} cannot be encoded as UTF-8: {error.reason}") from None
    if not encoded and not may_be_empty:
        raise Invalid(f"{what} must not be empty")
    at_most(f"size of the {what} in bytes", len(encoded), limit)
    return encoded


def key(given: Data, what: str = "key") -> bytes:
    return data(what, given, KEY_BYTES_MAX, may_be_empty=False)


def keys(given: Iterable[Data]) -> list[bytes]:
    if isinstance(given, Data):
        raise Invalid("keys must be a list of keys, got a single key")
    return [key(one) for one in given]


def value(given: Data) -> bytes:
    return data("value", given, VALUE_BYTES_MAX)


def integer(what: str, given: int, low: int = 0, high: int = 2**64 - 1) -> int:
    if isinstance(given, bool) or not isinstance(given, int) or not low <= given <= high:
        raise Invalid(f"{what} must be an integer from {low} to {high}, got {given!r}")
    return given


def seconds(what: str, given: float, low: float = 0, high: float = TTL_MAX) -> float:
    if isinstance(given, bool) or not isinstance(given, int | float) or not low <= given <= high:
        raise Invalid(f"{what} must be from {low} to {high} seconds, got {given!r}")
    return given


def timeout(given: float) -> float:
    return seconds("timeout", given, 0.001, TIMEOUT_MAX)


def wait(what: str, given: float | None) -> float:
    return math.inf if given is None else seconds(what, given)


def lock_name(given: Data) -> bytes:
    return data("lock name", given, LOCK_NAME_BYTES_MAX, may_be_empty=False)


def prefix(given: Data) -> bytes:
    return data("prefix", given, KEY_BYTES_MAX)


def ttl_ms(given: float, what: str = "ttl") -> int:
    return math.ceil(seconds(what, given, TTL_MIN) * 1000)
