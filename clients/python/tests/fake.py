"""A gRPC server that follows the session rules, and fails when a test tells it to."""

import collections
import itertools
from concurrent import futures

import grpc
from google.protobuf import any_pb2

from holdfast.v1 import common_pb2 as common
from holdfast.v1 import kv_pb2 as kv
from holdfast.v1 import session_pb2 as pb


class Refusal(Exception):
    def __init__(self, code, trailers=(), **fields):
        self.trailers = trailers
        self.info = common.ErrorInfo(code=f"ERROR_CODE_{code}", message=code, **fields)


def refuse(code, **fields):
    """A fault: the request is rejected without running."""

    def fault(run, context):
        raise Refusal(code, **fields)

    return fault


def lose_response(then=lambda: None):
    """A fault: the request runs, and the connection seems to break."""

    def fault(run, context):
        run()
        then()
        context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")

    return fault


class Fake(grpc.GenericRpcHandler):
    """A keyspace whose keys are in the range of their first letter, on two endpoints."""

    def __init__(self):
        self.faults = collections.defaultdict(collections.deque)
        self.requests = collections.defaultdict(list)
        self.callers = []
        """The address and metadata of each unary request."""
        self.streams = collections.deque()
        self.executed = collections.Counter()
        self.sessions = {}
        self.ended = set()
        self.first_range = 1000
        self.children = {}
        self.inherited = set()
        self._child_ids = itertools.count(1500)
        self.server = grpc.server(futures.ThreadPoolExecutor(8), handlers=[self])
        ports = [self.server.add_insecure_port("127.0.0.1:0") for _ in range(2)]
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self.server.start()

    def expire_sessions(self):
        self.ended |= set(self.sessions)
        self.sessions.clear()

    def recreate_keyspace(self):
        self.first_range += 1000
        self.sessions.clear()

    def split(self, key):
        """Moves `key` to a new range, which stays young and new to the cluster map."""
        parent = self._header(key).range_id
        self.children[key] = child = next(self._child_ids)
        for (range_id, client_id), results in list(self.sessions.items()):
            if range_id == parent:
                self.sessions[child, client_id] = dict(results)
                self.inherited.add((child, client_id))

    def service(self, details):
        method = details.method.removeprefix("/holdfast.v1.")
        if method in ("Kv/Watch", "Kv/Scan"):
            kind = kv.WatchRequest if method == "Kv/Watch" else kv.ScanRequest
            return grpc.stream_stream_rpc_method_handler(
                lambda requests, context: self._stream(method, next(requests), context),
                kind.FromString,
                _encode,
            )
        handlers = {
            "Kv/Get": (kv.GetRequest, lambda _: kv.GetResponse()),
            "Kv/Increment": (kv.IncrementRequest, self._increment),
            "Kv/BatchWrite": (kv.BatchWriteRequest, self._batch),
            "Kv/BatchGet": (kv.BatchGetRequest, self._batch_get),
            "Kv/Delete": (kv.DeleteRequest, lambda _: kv.DeleteResponse(deleted=1)),
            "Kv/Txn": (kv.TxnRequest, lambda _: kv.TxnResponse(succeeded=True)),
            "Session/Open": (pb.SessionOpenRequest, self._open),
            "Session/KeepAlive": (pb.SessionKeepAliveRequest, self._keep_alive),
            "Session/Close": (pb.SessionCloseRequest, lambda _: pb.SessionCloseResponse()),
            "Kv/Put": (kv.PutRequest, self._put),
            "Lock/Acquire": (pb.LockAcquireRequest, self._acquire),
            "Lock/KeepAlive": (pb.LockKeepAliveRequest, self._renew),
            "Lock/Release": (pb.LockReleaseRequest, self._release),
        }
        if method not in handlers:
            return None
        kind, handler = handlers[method]
        return grpc.unary_unary_rpc_method_handler(
            lambda request, context: self._unary(method, handler, request, context),
            kind.FromString,
            _encode,
        )

    def _unary(self, method, handler, request, context):
        self.requests[method].append(request)
        self.callers.append((context.peer(), dict(context.invocation_metadata())))
        try:
            if self.faults[method]:
                return self.faults[method].popleft()(lambda: handler(request), context)
            return handler(request)
        except Refusal as refusal:
            detail = any_pb2.Any()
            detail.Pack(refusal.info)
            # Field 3 of `google.rpc.Status`, whose length fits into one byte.
            status = bytes([3 << 3 | 2, detail.ByteSize()]) + detail.SerializeToString()
            context.set_trailing_metadata([("grpc-status-details-bin", status), *refusal.trailers])
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, refusal.info.message)

    def _stream(self, method, request, context):
        self.requests[method].append(request)
        for item in self.streams.popleft():
            # A function blocks the stream, for example until the test sets an event.
            if callable(item):
                item()
            else:
                yield item
        context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")

    def _header(self, key):
        return common.Header(range_id=self.children.get(key, self.first_range + key[0]))

    def _open(self, request):
        header = self._header(request.key)
        if (header.range_id, request.client_id) in self.ended | self.inherited:
            raise Refusal("SESSION_EXPIRED")
        self.sessions.setdefault((header.range_id, request.client_id), {})
        return pb.SessionOpenResponse(header=header)

    def _keep_alive(self, request):
        if request.range_id < self.first_range:
            raise Refusal("UNKNOWN_KEYSPACE")
        if (request.range_id, request.client_id) not in self.sessions:
            raise Refusal("SESSION_EXPIRED")
        return pb.SessionKeepAliveResponse()

    def _execute(self, client_id, seq, key):
        results = self.sessions.get((self._header(key).range_id, client_id))
        if results is None:
            raise Refusal("NOT_HERE" if key in self.children else "SESSION_EXPIRED")
        if seq not in results:
            self.executed[key] += 1
            results[seq] = self.executed[key]
        return results[seq]

    def _increment(self, request):
        value = self._execute(request.session.client_id, request.session.seq, request.key)
        return kv.IncrementResponse(header=self._header(request.key), value=value)

    def _put(self, request):
        home = request.condition.guarded.guard.name or request.key
        self._execute(request.session.client_id, request.session.seq, home)
        return kv.PutResponse(header=self._header(request.key), applied=True)

    def _batch(self, request):
        response = kv.BatchWriteResponse()
        for item in request.items:
            try:
                value = self._execute(request.session.client_id, item.seq, item.increment.key)
                response.results.add(applied=True, value=value)
            except Refusal as refusal:
                response.results.add(status=kv.ItemStatus(grpc_code=9, error=refusal.info))
        return response

    def _batch_get(self, request):
        return kv.BatchGetResponse(items=[{} for _ in request.keys])

    def _acquire(self, _):
        return pb.LockAcquireResponse(acquired=True, fencing_token=7)

    def _renew(self, _):
        return pb.LockKeepAliveResponse(ttl_ms=self.requests["Lock/Acquire"][-1].ttl_ms)

    def _release(self, _):
        return pb.LockReleaseResponse(released=True)


def _encode(message):
    return message.SerializeToString()
