"""One transport for each process and event loop that uses a client."""

import os
from collections.abc import Callable, Hashable

from ._config import Config
from ._runtime import Runtime
from ._transport import Transport
from .errors import Closed

# Freeing a channel in a forked child could shut down the parent's connection.
_inherited: list[Transport] = []


class Transports:
    """Creates each transport at its first use, so a client can be created before a fork or a loop.

    It takes no lock, because another thread may hold one at the time of a fork.
    """

    def __init__(
        self, config: Config, runtime: Callable[[], Runtime], loop: Callable[[], Hashable]
    ) -> None:
        self._config = config
        self._runtime = runtime
        self._loop = loop
        self._all: dict[tuple[int, Hashable], Transport] = {}
        self._is_closed = False

    def current(self) -> Transport:
        key = (os.getpid(), self._loop())
        transport = self._all.get(key) or self._add(key)
        if self._is_closed:
            raise Closed("the client is closed")
        return transport

    async def close(self) -> None:
        self._is_closed = True
        own = self._all.get((os.getpid(), self._loop()))
        for other in self._all.copy().values():
            if other is not own and not other.is_inherited:
                other.runtime.submit(other.abort)
        if own is not None:
            await own.close()

    def _add(self, key: tuple[int, Hashable]) -> Transport:
        transport = Transport(self._config, self._runtime())
        for other_key, other in self._all.copy().items():
            transport.pin_cluster(bytes.fromhex(other.cluster))
            if other.is_inherited:
                # A child that used its parent's session would get the parent's results.
                _inherited.append(other)
                self._all.pop(other_key, None)
            elif other.runtime.is_finished() and self._all.pop(other_key, None) is other:
                transport.sessions = other.sessions
                other.abort()
        return self._all.setdefault(key, transport)
