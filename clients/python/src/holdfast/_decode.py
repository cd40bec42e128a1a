"""Converts protobuf messages to the values that the SDK returns."""

from ._types import Entry, Event, LockState, ReadPoint, Result, TxnResult
from .errors import ConditionFailed, Internal
from .v1 import common_pb2 as common
from .v1 import kv_pb2 as kv
from .v1 import session_pb2 as pb


def entry(message: common.Entry) -> Entry:
    return Entry(
        key=message.key,
        value=message.value,
        revision=message.revision,
        create_revision=message.create_revision,
        version=message.version,
        lease_id=message.lease_id or None,
        expires_at=message.expires_at_ms / 1000 or None,
    )


def optional_entry(message: common.Entry) -> Entry | None:
    """Returns None for a field that is not set. Keys are never empty."""
    return entry(message) if message.key else None


def condition_failed(current: common.Entry) -> ConditionFailed:
    state = f"has revision {current.revision}" if current.key else "does not exist"
    return ConditionFailed(f"the condition does not hold: the key {state}", optional_entry(current))


def batch_result(item: kv.BatchWriteItem, result: kv.BatchWriteResult) -> Result:
    if not result.applied:
        return Result(error=condition_failed(result.current))
    return Result(
        revision=result.revision,
        value=result.value if _is_increment(item) else None,
        deleted=item.HasField("delete") and result.count > 0,
        previous=optional_entry(result.previous),
    )


def txn(request: kv.TxnRequest, response: kv.TxnResponse) -> TxnResult:
    # Servers before 0.3.0 send neither points nor a revision for each result, but use one range.
    sources: list[common.ReadPoint | common.Header] = [*response.points] or [response.header]
    points = tuple(ReadPoint(one.range_id, one.revision, one.clock_ms) for one in sources)
    shared = response.revision if len(points) == 1 else 0
    branch = request.success if response.succeeded else request.failure
    pairs = zip(branch, response.results, strict=False)
    results = tuple(txn_result(step, result, result.revision or shared) for step, result in pairs)
    return TxnResult(response.succeeded, response.revision, results, points=points)


def txn_result(operation: kv.TxnOperation, result: kv.TxnResult, revision: int) -> Result:
    if operation.HasField("get_range"):
        return Result(entries=tuple(map(entry, result.entries)), more=result.more)
    if operation.HasField("delete_range"):
        return Result(result.revision, deleted=result.count > 0, count=result.count)
    found = entry(result.entries[0]) if result.entries else None
    if operation.HasField("get"):
        return Result(entry=found)
    return Result(
        revision=revision,
        value=result.value if _is_increment(operation) else None,
        deleted=operation.HasField("delete") and result.count > 0,
        previous=found,
    )


def _is_increment(operation: kv.TxnOperation | kv.BatchWriteItem) -> bool:
    return operation.HasField("increment") or operation.HasField("expiring_increment")


def event(message: kv.WatchEvent, range_id: int) -> Event:
    if message.kind not in (kv.WatchEvent.KIND_PUT, kv.WatchEvent.KIND_DELETE):
        raise Internal(f"a watch event has the unknown kind {message.kind}; upgrade the SDK")
    return Event(
        kind="put" if message.kind == kv.WatchEvent.KIND_PUT else "delete",
        entry=entry(message.entry),
        previous=optional_entry(message.previous),
        range_id=range_id,
    )


def lock_state(state: pb.LockState) -> LockState:
    if not state.held:
        return LockState(False, 0, b"", 0.0, state.waiters)
    remaining = state.remaining_ttl_ms / 1000
    return LockState(True, state.fencing_token, state.value, remaining, state.waiters)
