"""Writes of single keys, transactions, batches and prefix deletes."""

from collections.abc import Sequence

from . import _decode as decode
from . import _encode as encode
from . import _limits as limits
from . import _once as once
from . import _versions as versions
from ._connection import Connection
from ._context import Context
from ._failure import Failure
from ._guard import Guard
from ._operations import (
    Compare,
    ComparePrefix,
    Delete,
    Get,
    GetPrefix,
    GetRange,
    Increment,
    Put,
    Step,
)
from ._types import Result, TxnResult
from .errors import Error, Internal, Invalid, OutcomeUnknown
from .v1 import common_pb2 as common
from .v1 import kv_pb2 as kv


async def put(
    context: Context, operation: Put, guard: Guard | None, timeout: float | None
) -> Result:
    step = encode.put(operation)
    request = kv.PutRequest(
        keyspace=context.keyspace,
        key=step.key,
        value=step.value,
        ttl_ms=step.ttl_ms if step.HasField("ttl_ms") else None,
        initial_ttl_ms=step.initial_ttl_ms,
        lease_id=step.lease_id,
        keep_expiry=step.keep_expiry,
        condition=encode.guarded_condition(operation, guard),
        return_previous=step.return_previous,
    )
    place = guard.name if guard else step.key
    try:
        response = await once.write(
            context, "Kv/Put", request, kv.PutResponse, place, timeout, is_guarded=bool(guard)
        )
    except Invalid as error:
        versions.explain(error, [operation])
        raise
    if not response.applied:
        raise decode.condition_failed(response.current)
    return Result(response.revision, previous=decode.optional_entry(response.previous))


async def delete(
    context: Context, operation: Delete, guard: Guard | None, timeout: float | None
) -> Result:
    request = kv.DeleteRequest(
        keyspace=context.keyspace,
        key=limits.key(operation.key),
        condition=encode.guarded_condition(operation, guard),
        return_previous=bool(operation.return_previous),
    )
    place = guard.name if guard else request.key
    response = await once.write(
        context, "Kv/Delete", request, kv.DeleteResponse, place, timeout, is_guarded=bool(guard)
    )
    if not response.applied:
        raise decode.condition_failed(response.current)
    previous = decode.optional_entry(response.previous)
    return Result(response.header.revision, deleted=response.deleted > 0, previous=previous)


async def increment(
    context: Context, operation: Increment, guard: Guard | None, timeout: float | None
) -> int:
    if guard is not None:
        return (await txn(context, (), [operation], (), guard, timeout)).results[0].value or 0
    step = encode.increment(operation)
    request = kv.IncrementRequest(keyspace=context.keyspace, key=step.key, delta=step.delta)
    if isinstance(step, kv.TxnExpiringIncrement):
        # With an initial TTL, the other one is an explicit 0, which older servers reject.
        request.ttl_ms, request.initial_ttl_ms = step.ttl_ms, step.initial_ttl_ms
    kind = kv.IncrementResponse
    try:
        return (await once.write(context, "Kv/Increment", request, kind, step.key, timeout)).value
    except Invalid as error:
        if request.initial_ttl_ms:
            versions.explain(error, [operation])
        raise


async def txn(
    context: Context,
    compares: Sequence[Compare | ComparePrefix],
    success: Sequence[Step],
    failure: Sequence[Step],
    guard: Guard | None,
    timeout: float | None,
) -> TxnResult:
    count = len(compares) + len(success) + len(failure)
    if count == 0 and guard is None:
        raise Invalid("a transaction must refer to at least one key")
    limits.at_most("number of compares and operations", count, limits.TXN_OPERATIONS_MAX)
    compared = sum(one._digest.keys for one in compares if isinstance(one, ComparePrefix))
    limits.at_most("number of entries in the compares", compared, limits.DIGEST_KEYS_MAX)
    request = kv.TxnRequest(
        keyspace=context.keyspace,
        compares=[encode.compare(compare) for compare in compares],
        success=[encode.txn_operation(operation) for operation in success],
        failure=[encode.txn_operation(operation) for operation in failure],
    )
    if guard is not None:
        request.compares.insert(0, kv.Compare(guard=encode.guard(guard)))
    place = guard.name if guard else _first_key([*compares, *success, *failure])
    try:
        if not all(isinstance(step, Get | GetRange | GetPrefix) for step in (*success, *failure)):
            response = await once.write(
                context, "Kv/Txn", request, kv.TxnResponse, place, timeout, is_guarded=bool(guard)
            )
        else:
            response = await context.read("Kv/Txn", request, kv.TxnResponse, place, timeout)
    except Invalid as error:
        versions.explain(error, [*compares, *success, *failure])
        raise
    return decode.txn(request, response)


def _first_key(items: Sequence[Compare | ComparePrefix | Step]) -> bytes:
    """Returns the key whose range has the session. An interval counts only without a single key."""
    starts = []
    for item in items:
        if isinstance(item, Compare | Get | Put | Delete | Increment):
            return limits.key(item.key)
        starts.append(encode.interval(item)[0])
    return starts[0]


async def batch_write(
    context: Context, operations: Sequence[Put | Delete | Increment], timeout: float | None
) -> list[Result]:
    limits.at_most("number of operations", len(operations), limits.BATCH_OPERATIONS_MAX)
    items = [encode.batch_item(operation) for operation in operations]
    size = kv.BatchWriteRequest(keyspace=context.keyspace).ByteSize() + limits.SESSION_TAG_BYTES
    size += sum(item.ByteSize() + limits.BATCH_ITEM_BYTES for item in items)
    attempts = context.attempts(timeout, size, _first_key(operations) if items else None)
    if not items:
        return []

    async def send(
        node: Connection, tag: common.SessionTag, numbers: dict[int, int]
    ) -> list[kv.BatchWriteResult | Failure]:
        request = kv.BatchWriteRequest(keyspace=context.keyspace, session=tag)
        for index, seq in numbers.items():
            items[index].seq = seq
            request.items.append(items[index])
        response = await node.call(
            "Kv/BatchWrite", request, kv.BatchWriteResponse, attempts.limit()
        )
        if len(response.results) != len(numbers):
            text = f"got {len(response.results)} results for {len(numbers)} writes"
            raise Failure(Internal(text), may_have_run=True)
        return [
            Failure.from_info(result.status.error) if result.status.grpc_code else result
            for result in response.results
        ]

    places = [limits.key(operation.key) for operation in operations]
    try:
        outcomes = await once.write_all(context, attempts, places, send)
    except Invalid as error:
        versions.explain(error, operations)
        raise
    for operation, outcome in zip(operations, outcomes, strict=True):
        if isinstance(outcome, Invalid):
            versions.explain(outcome, [operation])
    return [
        Result(error=outcome) if isinstance(outcome, Error) else decode.batch_result(item, outcome)
        for item, outcome in zip(items, outcomes, strict=True)
    ]


async def delete_prefix(context: Context, prefix: bytes, timeout: float | None) -> int:
    """Sends no session, which would have to be open in every range, and so never repeats."""
    request = kv.DeleteRequest(keyspace=context.keyspace, key=prefix, prefix=True)
    attempts = context.attempts(timeout)

    async def attempt(node: Connection) -> kv.DeleteResponse:
        # There is only one attempt, so it gets all the time, and a node that responds.
        await node.probe(attempts.limit())
        try:
            return await node.call("Kv/Delete", request, kv.DeleteResponse, attempts.left())
        except Failure as failure:
            failure.is_transient &= not failure.may_have_run
            raise

    deleted = 0
    try:
        while True:
            response = await attempts.run(attempt)
            deleted += response.deleted
            if not response.more:
                return deleted
    except Failure as failure:
        if deleted:
            text = f"at least {deleted} keys were deleted, and others may remain: {failure.error}"
            raise OutcomeUnknown(text) from None
        raise failure.report(in_doubt=attempts.may_have_run) from None
