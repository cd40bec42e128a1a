"""Checks arguments and converts them to protobuf messages."""

import math
from collections.abc import Iterable

from . import _limits as limits
from ._digest import Digest
from ._guard import Guard
from ._held import BaseLease, Fenced
from ._operations import (
    Compare,
    ComparePrefix,
    Delete,
    DeletePrefix,
    DeleteRange,
    Get,
    GetPrefix,
    GetRange,
    Increment,
    Put,
    Step,
)
from ._types import ReadLevel, ReadPoint
from .errors import Invalid
from .v1 import common_pb2 as common
from .v1 import kv_pb2 as kv

_LEVELS = {
    "linearizable": common.READ_LEVEL_LINEARIZABLE,
    "lease": common.READ_LEVEL_LEASE,
    "follower": common.READ_LEVEL_FOLLOWER,
}
_OPERATORS = {
    "==": kv.Compare.OPERATOR_EQUAL,
    "!=": kv.Compare.OPERATOR_NOT_EQUAL,
    "<": kv.Compare.OPERATOR_LESS,
    ">": kv.Compare.OPERATOR_GREATER,
}
_COMPARED_NUMBERS = ("revision", "create_revision", "version", "lease_id")
_KEY_LOWEST = b"\x00"


def read_options(
    level: ReadLevel, max_staleness: float | None, after: Iterable[ReadPoint]
) -> common.ReadOptions:
    if level not in _LEVELS:
        raise Invalid(f"level must be one of {', '.join(_LEVELS)}, got {level!r}")
    options = common.ReadOptions(level=_LEVELS[level])
    if max_staleness is not None:
        if level != "follower":
            raise Invalid('max_staleness requires level="follower"')
        # On the wire, 0 would accept any staleness.
        bound = limits.seconds("max_staleness", max_staleness, 0.001)
        options.max_staleness_ms = math.floor(bound * 1000)
    for point in after:
        if not isinstance(point, ReadPoint):
            raise Invalid(f"after takes values of type ReadPoint, got {type(point).__name__}")
        options.min_points.add(
            range_id=point.range_id, revision=point.revision, clock_ms=point.clock_ms
        )
    return options


def condition(operation: Put | Delete) -> common.Condition | None:
    given = []
    if isinstance(operation, Put) and operation.if_absent:
        given.append(common.Condition(if_absent=True))
    if operation.if_revision is not None:
        revision = limits.integer("if_revision", operation.if_revision)
        given.append(common.Condition(if_revision=revision))
    if operation.if_value is not None:
        given.append(common.Condition(if_value=limits.value(operation.if_value)))
    if len(given) > 1:
        raise Invalid("a write takes only one condition; use a transaction for several")
    return given[0] if given else None


def guard_of(given: Guard | Fenced | None) -> Guard | None:
    if given is None or isinstance(given, Guard):
        return given
    if isinstance(given, Fenced):
        # Unlike a guard that the program has read, this one does not outlive the write.
        return given._guard
    raise Invalid(
        "guard must be a Guard, lock, leadership or permit, "
        f"got {type(given).__name__}; Guard.parse reads the text form"
    )


def guard(given: Guard) -> common.Guard:
    if given.kind == "lock":
        return common.Guard(name=given.name, fencing_token=given.token, owner_hash=given.holder)
    return common.Guard(name=given.name, fencing_token=given.token, lease_id=given.holder)


def guarded_condition(operation: Put | Delete, given: Guard | None) -> common.Condition | None:
    if given is None:
        return condition(operation)
    guarded = common.GuardedCondition(guard=guard(given), condition=condition(operation))
    return common.Condition(guarded=guarded)


def put(operation: Put) -> kv.TxnPut:
    message = kv.TxnPut(
        key=limits.key(operation.key),
        value=limits.value(operation.value),
        return_previous=bool(operation.return_previous),
    )
    if operation.initial_ttl is not None:
        if operation.ttl is not None or operation.lease is not None or operation.keep_expiry:
            raise Invalid("initial_ttl cannot be combined with ttl, lease or keep_expiry")
        # A server that does not know the field rejects this TTL.
        message.ttl_ms = 0
        message.initial_ttl_ms = limits.ttl_ms(operation.initial_ttl, "initial_ttl")
    if operation.keep_expiry:
        if operation.ttl is not None or operation.lease is not None:
            raise Invalid("keep_expiry cannot be combined with ttl or lease")
        # A server that does not know the flag rejects this TTL.
        message.keep_expiry, message.ttl_ms = True, 0
    if operation.ttl is not None:
        message.ttl_ms = limits.ttl_ms(operation.ttl)
    if (lease := operation.lease) is not None:
        if operation.ttl is not None:
            raise Invalid("ttl cannot be combined with lease")
        message.lease_id = limits.integer(
            "lease", lease.id if isinstance(lease, BaseLease) else lease, 1
        )
    return message


def delete(operation: Delete) -> kv.TxnDelete:
    key = limits.key(operation.key)
    return kv.TxnDelete(key=key, return_previous=bool(operation.return_previous))


def increment(operation: Increment) -> kv.TxnIncrement | kv.TxnExpiringIncrement:
    delta = limits.integer("delta", operation.delta, -(2**63), 2**63 - 1)
    key = limits.key(operation.key)
    if operation.initial_ttl is not None:
        if operation.ttl is not None:
            raise Invalid("initial_ttl cannot be combined with ttl")
        initial_ttl_ms = limits.ttl_ms(operation.initial_ttl, "initial_ttl")
        return kv.TxnExpiringIncrement(key=key, delta=delta, initial_ttl_ms=initial_ttl_ms)
    if operation.ttl is not None:
        return kv.TxnExpiringIncrement(key=key, delta=delta, ttl_ms=limits.ttl_ms(operation.ttl))
    return kv.TxnIncrement(key=key, delta=delta)


def batch_item(operation: Put | Delete | Increment) -> kv.BatchWriteItem:
    if isinstance(operation, Put):
        return kv.BatchWriteItem(put=put(operation), condition=condition(operation))
    if isinstance(operation, Delete):
        return kv.BatchWriteItem(delete=delete(operation), condition=condition(operation))
    if isinstance(operation, Increment):
        if isinstance(message := increment(operation), kv.TxnIncrement):
            return kv.BatchWriteItem(increment=message)
        return kv.BatchWriteItem(expiring_increment=message)
    raise Invalid(f"a batch takes Put, Delete and Increment, got {type(operation).__name__}")


def txn_operation(operation: Step) -> kv.TxnOperation:
    if isinstance(operation, Put | Delete) and condition(operation) is not None:
        raise Invalid("an operation in a transaction cannot have a condition; use a Compare")
    if isinstance(operation, Get):
        return kv.TxnOperation(get=kv.TxnGet(key=limits.key(operation.key)))
    if isinstance(operation, Put):
        return kv.TxnOperation(put=put(operation))
    if isinstance(operation, Delete):
        return kv.TxnOperation(delete=delete(operation))
    if isinstance(operation, Increment):
        if isinstance(message := increment(operation), kv.TxnIncrement):
            return kv.TxnOperation(increment=message)
        return kv.TxnOperation(expiring_increment=message)
    if isinstance(operation, GetRange | GetPrefix):
        start, end = interval(operation)
        limit = limits.integer("limit", operation.limit, 1, 2**32 - 1)
        return kv.TxnOperation(get_range=kv.TxnGetRange(start=start, end=end, limit=limit))
    if isinstance(operation, DeleteRange | DeletePrefix):
        start, end = interval(operation)
        return kv.TxnOperation(delete_range=kv.TxnDeleteRange(start=start, end=end))
    given = type(operation).__name__
    raise Invalid(f"a transaction takes operations such as Get and Put, got {given}")


def interval(
    operation: GetRange | GetPrefix | DeleteRange | DeletePrefix | ComparePrefix,
) -> tuple[bytes, bytes]:
    """Returns the start, which is never empty because it may place the session, and the end."""
    if isinstance(operation, GetRange | DeleteRange):
        start = limits.data("start", operation.start, limits.KEY_BYTES_MAX + 1)
        end = limits.data("end", operation.end, limits.KEY_BYTES_MAX + 1)
    else:
        is_read = not isinstance(operation, DeletePrefix)
        start = limits.data("prefix", operation.prefix, limits.KEY_BYTES_MAX, may_be_empty=is_read)
        end = prefix_end(start)
    return start or _KEY_LOWEST, end


def prefix_end(prefix: bytes) -> bytes:
    """Returns the lowest key above all keys with `prefix`, which is empty if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem and stem[:-1] + bytes([stem[-1] + 1])


def interval_compare(start: bytes, end: bytes, digest: Digest) -> kv.Compare:
    target = kv.CompareInterval(end=end, digest=kv.KeysDigest(count=digest.keys, sum=digest.sum))
    return kv.Compare(key=start, operator=kv.Compare.OPERATOR_EQUAL, interval=target)


def compare(given: Compare | ComparePrefix) -> kv.Compare:
    if isinstance(given, ComparePrefix):
        return interval_compare(*interval(given), given._digest)
    if not isinstance(given, Compare):
        kind = type(given).__name__
        raise Invalid(f"compares must be of type Compare or ComparePrefix, got {kind}")
    if given.operator not in _OPERATORS:
        raise Invalid(f"operator must be one of {' '.join(_OPERATORS)}, got {given.operator!r}")
    names = (*_COMPARED_NUMBERS, "value", "exists")
    targets = [name for name in names if getattr(given, name) is not None]
    if len(targets) != 1:
        raise Invalid(f"a Compare takes exactly one of {', '.join(names)}, got {len(targets)}")
    message = kv.Compare(key=limits.key(given.key), operator=_OPERATORS[given.operator])
    if given.value is not None:
        message.value = limits.value(given.value)
    elif given.exists is not None:
        message.exists = bool(given.exists)
    else:
        setattr(message, targets[0], limits.integer(targets[0], getattr(given, targets[0])))
    return message
