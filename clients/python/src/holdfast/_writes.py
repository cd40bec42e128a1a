"""Writes of several keys: transactions, batches and prefix deletes."""

from collections.abc import Sequence

from . import _decode as decode
from . import _encode as encode
from . import _limits as limits
from . import _once as once
from ._context import Context
from ._failure import Failure
from ._operations import Compare, Delete, Get, GetPrefix, GetRange, Increment, Put, Step
from ._proto import common_pb2 as common
from ._proto import kv_pb2 as kv
from ._transport import Endpoint
from ._types import Result, TxnResult
from .errors import Error, Internal, Invalid, OutcomeUnknown


def txn(
    context: Context,
    compares: Sequence[Compare],
    success: Sequence[Step],
    failure: Sequence[Step],
    timeout: float | None,
) -> TxnResult:
    count = len(compares) + len(success) + len(failure)
    if count == 0:
        raise Invalid("a transaction must refer to at least one key")
    limits.at_most("number of compares and operations", count, limits.TXN_OPERATIONS_MAX)
    request = kv.TxnRequest(
        keyspace=context.keyspace,
        compares=[encode.compare(compare) for compare in compares],
        success=[encode.txn_operation(operation) for operation in success],
        failure=[encode.txn_operation(operation) for operation in failure],
    )
    place = _first_key([*compares, *success, *failure])
    if not all(isinstance(step, Get | GetRange | GetPrefix) for step in (*success, *failure)):
        response = once.write(context, "Kv/Txn", request, kv.TxnResponse, place, timeout)
    else:
        response = context.read("Kv/Txn", request, kv.TxnResponse, place, timeout)
    return decode.txn(request, response)


def _first_key(items: Sequence[Compare | Step]) -> bytes:
    """Returns the key whose range has the session. An interval counts only without a single key."""
    starts = []
    for item in items:
        if isinstance(item, Compare | Get | Put | Delete | Increment):
            return limits.key(item.key)
        starts.append(encode.interval(item)[0])
    return starts[0]


def batch_write(
    context: Context, operations: Sequence[Put | Delete | Increment], timeout: float | None
) -> list[Result]:
    limits.at_most("number of operations", len(operations), limits.BATCH_OPERATIONS_MAX)
    items = [encode.batch_item(operation) for operation in operations]
    size = kv.BatchWriteRequest(keyspace=context.keyspace).ByteSize() + limits.SESSION_TAG_BYTES
    size += sum(item.ByteSize() + limits.BATCH_ITEM_BYTES for item in items)
    attempts = context.attempts(timeout, size, _first_key(operations) if items else None)
    if not items:
        return []

    def send(
        node: Endpoint, tag: common.SessionTag, numbers: dict[int, int]
    ) -> list[kv.BatchWriteResult | Failure]:
        request = kv.BatchWriteRequest(keyspace=context.keyspace, session=tag)
        for index, seq in numbers.items():
            items[index].seq = seq
            request.items.append(items[index])
        response = node.call("Kv/BatchWrite", request, kv.BatchWriteResponse, attempts.limit())
        if len(response.results) != len(numbers):
            text = f"got {len(response.results)} results for {len(numbers)} writes"
            raise Failure(Internal(text), may_have_run=True)
        return [
            Failure.from_info(result.status.error) if result.status.grpc_code else result
            for result in response.results
        ]

    places = [limits.key(operation.key) for operation in operations]
    outcomes = once.write_all(context, attempts, places, send)
    return [
        Result(error=outcome) if isinstance(outcome, Error) else decode.batch_result(item, outcome)
        for item, outcome in zip(items, outcomes, strict=True)
    ]


def delete_prefix(context: Context, prefix: bytes, timeout: float | None) -> int:
    """Sends no session, which would have to be open in every range, and so never repeats."""
    request = kv.DeleteRequest(keyspace=context.keyspace, key=prefix, prefix=True)
    attempts = context.attempts(timeout)

    def attempt(node: Endpoint) -> kv.DeleteResponse:
        # There is only one attempt, so it gets all the time, and a node that responds.
        node.probe(attempts.limit())
        try:
            return node.call("Kv/Delete", request, kv.DeleteResponse, attempts.left())
        except Failure as failure:
            failure.is_transient &= not failure.may_have_run
            raise

    deleted = 0
    try:
        while True:
            response = attempts.run(attempt)
            deleted += response.deleted
            if not response.more:
                return deleted
    except Failure as failure:
        if deleted:
            text = f"at least {deleted} keys were deleted, and others may remain: {failure.error}"
            raise OutcomeUnknown(text) from None
        raise failure.report(in_doubt=attempts.may_have_run) from None
