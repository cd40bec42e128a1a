"""The token of each request. A token function runs in the background, so that waits for it end."""

from . import _clock, _config, _log
from ._config import Token
from ._failure import Failure
from ._runtime import Metadata, Runtime, Signal
from .errors import Error, Unauthenticated
from .v1 import common_pb2 as common

# Once a call has taken this long, requests use the last token.
_PATIENCE = 1.0
# After this time, a call counts as hung, and another one starts.
_CALL_TIMEOUT = 10.0
_CALLS_MAX = 16


class _Call:
    def __init__(self, done: Signal) -> None:
        self.done = done
        self.started = _clock.now()
        self.token: Metadata = ()
        self.problem = "did not return in time"


class Tokens:
    """Concurrent requests share a call. A slow one continues, and serves later requests."""

    def __init__(self, token: Token | None, runtime: Runtime) -> None:
        self.last: Metadata = _config.authorization(token) if isinstance(token, str) else ()
        self._function = token if callable(token) else None
        self._runtime = runtime
        self._latest: _Call | None = None
        self._running: set[_Call] = set()

    async def get(self, limit: float | None, *, accepts_last: bool = True) -> Metadata:
        """Takes at most half of `limit`, which leaves the rest for the request."""
        if self._function is None:
            return self.last
        call = await self._call()
        wait = _CALL_TIMEOUT if limit is None else min(limit / 2, _CALL_TIMEOUT)
        if accepts_last and self.last:
            wait = min(wait, call.started + _PATIENCE - _clock.now())
        is_done = await call.done.wait(max(wait, 0))
        if call.token:
            return call.token
        if not is_done and accepts_last and self.last:
            _log.events.debug("using the last token, because the token function is slow")
            return self.last
        cause = Unauthenticated(f"the token function {call.problem}")
        raise Failure(cause, common.ERROR_CODE_UNAUTHENTICATED, is_transient=True)

    async def _call(self) -> _Call:
        if (call := self._latest) is not None and not call.done.is_set():
            is_hung = _clock.now() - call.started >= _CALL_TIMEOUT
            if not is_hung or len(self._running) >= _CALLS_MAX:
                return call
        call = _Call(self._runtime.signal())
        work = self._run(call)
        try:
            self._runtime.spawn(work, "holdfast-token")
        except RuntimeError:
            # No thread starts while the interpreter exits.
            await work
        self._latest = call
        return call

    async def _run(self, call: _Call) -> None:
        assert self._function is not None
        self._running.add(call)
        try:
            token = await self._runtime.resolve(self._function())
            self.last = call.token = _config.authorization(token)
        except Exception as error:
            # The text of the program's own exception might contain a secret.
            call.problem = f"failed: {error if isinstance(error, Error) else type(error).__name__}"
        finally:
            self._running.discard(call)
            call.done.set()
