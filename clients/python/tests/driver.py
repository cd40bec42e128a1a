"""The driver of the synchronous client, as described in clients/DRIVER.md."""

import contextlib
import json
import os
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor

import translation

import holdfast


class Driver(translation.Driver):
    output = threading.Lock()

    def write(self, line):
        with self.output:
            print(json.dumps(line), flush=True)

    def adapt(self, function):
        """Returns an async function that never suspends as one that the client can call."""

        def call(argument):
            try:
                function(argument).send(None)
            except StopIteration as finished:
                return finished.value
            raise AssertionError("the function was suspended")

        return call

    def work(self, request):
        with contextlib.suppress(StopIteration):
            self.handle(request).send(None)

    async def handle(self, request):
        if lines := await self.serve(request):
            await self.forward(request["id"], lines)

    async def grant(self, request, opened, acquire):
        # As with `asyncio.to_thread`, the result of an aborted request is never read.
        with ThreadPoolExecutor(1) as executor:
            future = executor.submit(acquire)
        if not self.claim(request["id"]):
            raise translation.Aborted
        opened["is_claimed"] = True
        opened["handle"] = future.result()
        return opened["handle"]

    async def op_abort(self, request, _):
        self.report_abort(request["request"])
        return {}

    async def op_tasks(self, *_):
        return {"tasks": threading.active_count()}


def crash(failure):
    """An exception that is not a `holdfast.Error` is a bug, and must fail the test."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main():
    threading.excepthook = crash
    driver = Driver(*translation.connect(holdfast))
    for request in map(json.loads, sys.stdin.buffer):
        driver.pending.add(request["id"])
        threading.Thread(target=driver.work, args=(request,), daemon=True).start()
    # Requests may still be in flight, and must not be in the middle of a line.
    with driver.output:
        driver.db.close()
        os._exit(0)


if __name__ == "__main__":
    main()
