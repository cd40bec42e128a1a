"""Classifies a failed attempt: what to report, whether it may have run, whether to retry."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf import any_pb2, empty_pb2, unknown_fields
from google.protobuf.message import DecodeError

from . import errors
from .v1 import common_pb2 as common

_ERRORS: dict[int, type[errors.Error]] = {
    common.ERROR_CODE_MALFORMED: errors.Invalid,
    common.ERROR_CODE_INVALID: errors.Invalid,
    common.ERROR_CODE_DUPLICATE_KEY: errors.Invalid,
    common.ERROR_CODE_UNKNOWN_KEYSPACE: errors.UnknownKeyspace,
    common.ERROR_CODE_FAILED_PRECONDITION: errors.FailedPrecondition,
    common.ERROR_CODE_FUTURE_REVISION: errors.FutureRevision,
    common.ERROR_CODE_DISK_FULL: errors.DiskFull,
    common.ERROR_CODE_NOT_LEADER: errors.Unavailable,
    common.ERROR_CODE_NO_QUORUM: errors.Unavailable,
    common.ERROR_CODE_NOT_HERE: errors.Unavailable,
    common.ERROR_CODE_NOT_READY: errors.Unavailable,
    common.ERROR_CODE_BEHIND: errors.Unavailable,
    common.ERROR_CODE_OUTCOME_UNKNOWN: errors.Unavailable,
    common.ERROR_CODE_TOO_STALE: errors.TooStale,
    common.ERROR_CODE_DEADLINE: errors.Deadline,
    common.ERROR_CODE_LEASE_NOT_FOUND: errors.LeaseNotFound,
    common.ERROR_CODE_LOCK_NOT_HELD: errors.LockLost,
    common.ERROR_CODE_NOT_A_NUMBER: errors.NotANumber,
    common.ERROR_CODE_ALREADY_EXISTS: errors.AlreadyExists,
    common.ERROR_CODE_UNIMPLEMENTED: errors.Unimplemented,
    common.ERROR_CODE_UNAUTHENTICATED: errors.Unauthenticated,
    common.ERROR_CODE_PERMISSION_DENIED: errors.PermissionDenied,
}
# Statuses with which a proxy or another kind of server rejects a request.
_REJECTIONS: dict[grpc.StatusCode, type[errors.Error]] = {
    grpc.StatusCode.UNIMPLEMENTED: errors.Unimplemented,
    grpc.StatusCode.UNAUTHENTICATED: errors.Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: errors.PermissionDenied,
}
# gRPC fails a request with this text if it had no connection to send it on. Should the text
# change, such a request counts as possibly sent, which is the safe mistake.
_NOT_CONNECTED = "failed to connect to all addresses"
_STATUS_DETAILS_FIELD = 3

CLUSTER_KEY = "holdfast-cluster-id"
"""A node of another cluster refuses a request with this metadata, and returns its own ID in it."""


@dataclass(eq=False)
class Failure(Exception):
    """One failed attempt. It never reaches the user, who gets `error` or `OutcomeUnknown`."""

    error: errors.Error
    code: int = common.ERROR_CODE_UNSPECIFIED
    may_have_run: bool = False
    is_transient: bool = False
    cluster: str = ""
    """The ID of the node's cluster, if the request was meant for another one."""

    @staticmethod
    def closed() -> Failure:
        return Failure(errors.Closed("the client is closed"))

    @staticmethod
    def transient(message: str) -> Failure:
        return Failure(errors.Unavailable(message), is_transient=True)

    @staticmethod
    def from_info(info: common.ErrorInfo) -> Failure:
        error = _error(info)
        is_unknown = info.code == common.ERROR_CODE_OUTCOME_UNKNOWN
        is_transient = isinstance(error, errors.Unavailable | errors.Overloaded)
        if is_unknown and info.bound:
            # The transaction ran, but its results have been compacted.
            is_transient = False
        return Failure(error, info.code, info.outcome_unknown or is_unknown, is_transient)

    @staticmethod
    def from_status(
        status: grpc.StatusCode, text: str | None, metadata: Iterable[tuple[str, Any]] | None
    ) -> Failure:
        trailers = dict(iter(metadata or ()))
        if (info := _info(trailers.get("grpc-status-details-bin", b""))) is not None:
            failure = Failure.from_info(info)
            failure.cluster = trailers.get(CLUSTER_KEY, "")
            return failure
        text = text or status.name
        if status in _REJECTIONS:
            return Failure(_REJECTIONS[status](text))
        if status == grpc.StatusCode.UNAVAILABLE and text.startswith(_NOT_CONNECTED):
            return Failure.transient(text)
        if status == grpc.StatusCode.DEADLINE_EXCEEDED:
            return Failure(errors.Deadline("no response in time"), 0, True, True)
        if status in (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.OUT_OF_RANGE):
            return Failure(errors.TooLarge(text), may_have_run=True)
        return Failure(errors.Unavailable(text), may_have_run=True, is_transient=True)

    @property
    def depends_on_route(self) -> bool:
        """Whether an endpoint may serve a request that has failed like this at a leader.

        The endpoint may be a proxy that adds credentials, or a node with a newer version or map.
        """
        kinds = errors.Unauthenticated | errors.Unimplemented | errors.UnknownKeyspace
        return self.is_transient or not self.code or isinstance(self.error, kinds)

    def report(self, *, in_doubt: bool) -> errors.Error:
        """Returns the error for the user. `in_doubt` means that some attempt may have run."""
        if not in_doubt:
            return self.error
        return errors.OutcomeUnknown(f"the write may or may not have been applied: {self.error}")


def is_interruption(error: BaseException) -> bool:
    """Whether `error` came from outside: a cancellation, or whatever a signal handler raises."""
    return not isinstance(error, Failure | errors.Error | GeneratorExit)


def _error(info: common.ErrorInfo) -> errors.Error:
    if info.code == common.ERROR_CODE_TOO_LARGE:
        return errors.TooLarge(info.message, info.bound)
    if info.code == common.ERROR_CODE_COMPACTED:
        return errors.Compacted(info.message, info.bound)
    if info.code == common.ERROR_CODE_OVERLOADED:
        return errors.Overloaded(info.message, info.retry_after_ms / 1000)
    if info.code == common.ERROR_CODE_DISK_FULL and info.bound:
        return errors.QuotaUsedUp(info.message)
    if info.code == common.ERROR_CODE_OUTCOME_UNKNOWN and info.deadline_passed:
        return errors.Deadline(info.message)
    error = _ERRORS.get(info.code, errors.Internal)(info.message)
    if isinstance(error, errors.Invalid):
        error._reason = info.reason
    return error


def _info(status: bytes) -> common.ErrorInfo | None:
    """Extracts the details from a `google.rpc.Status`, without a dependency on its package."""
    try:
        message = empty_pb2.Empty.FromString(status)
        fields = unknown_fields.UnknownFieldSet(message)
        for field in (fields[index] for index in range(len(fields))):
            if field.field_number == _STATUS_DETAILS_FIELD and isinstance(field.data, bytes):
                info = common.ErrorInfo()
                if any_pb2.Any.FromString(field.data).Unpack(info):
                    return info
    except DecodeError:
        pass
    return None
