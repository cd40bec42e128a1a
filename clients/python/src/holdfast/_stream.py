"""A response stream that can be read with a timeout, and closed from any thread."""

import os
import queue
import threading
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

import grpc
from google.protobuf.message import Message

from ._failure import Failure
from .errors import Deadline

R = TypeVar("R", bound=Message)


class Stream(Generic[R]):
    """gRPC's iterators block without a limit, so a thread reads one message ahead."""

    def __init__(self, start: Callable[[Iterator[Message]], Any], request: Message, *, hold: bool):
        """`hold` keeps the request stream open, because its end would cancel a watch."""
        self._pid = os.getpid()
        self._closed = threading.Event()
        self._wanted = threading.Semaphore(0)
        self._received: queue.SimpleQueue[R | Failure] = queue.SimpleQueue()
        self._call = start(self._requests(request, hold))
        threading.Thread(target=self._read, name="holdfast-stream", daemon=True).start()

    def poll(self, timeout: float) -> R | None:
        """Returns the next message, or None after `timeout`. The stream's end is a `Failure`."""
        try:
            received = self._received.get(timeout=max(timeout, 0))
        except queue.Empty:
            return None
        self._wanted.release()
        if isinstance(received, Failure):
            raise received
        return received

    def expect(self, timeout: float) -> R:
        if (message := self.poll(timeout)) is None:
            raise Failure(Deadline("no response in time"), is_transient=True)
        return message

    def close(self) -> None:
        if os.getpid() == self._pid and not self._closed.is_set():
            self._closed.set()
            self._wanted.release()
            self._call.cancel()

    def _requests(self, request: Message, hold: bool) -> Iterator[Message]:
        yield request
        if hold:
            self._closed.wait()

    def _read(self) -> None:
        end = Failure.transient("the stream was closed")
        try:
            for message in self._call:
                self._received.put(message)
                self._wanted.acquire()
                if self._closed.is_set():
                    break
        except grpc.RpcError as error:
            end = Failure.from_rpc(error)
        finally:
            self._received.put(end)
            self.close()
