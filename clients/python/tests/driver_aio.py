"""The driver of `holdfast.aio`, as described in clients/DRIVER.md."""

import asyncio
import json
import os
import sys
import traceback

import translation

import holdfast.aio

LINE_BYTES_MAX = 1 << 28


class Driver(translation.Driver):
    def __init__(self, db, timeout):
        super().__init__(db, timeout)
        self.tasks = {}

    def write(self, line):
        print(json.dumps(line), flush=True)

    def adapt(self, function):
        return function

    def start(self, request):
        def finish(task):
            del self.tasks[request["id"]]
            if task.cancelled():
                self.report_abort(request["id"])
            elif error := task.exception():
                # An exception that is not a `holdfast.Error` is a bug, and must fail the test.
                traceback.print_exception(error)
                os._exit(1)

        self.pending.add(request["id"])
        self.tasks[request["id"]] = task = asyncio.create_task(self.handle(request))
        task.add_done_callback(finish)

    async def handle(self, request):
        if lines := await self.serve(request):
            await self.forward(request["id"], lines)

    async def op_abort(self, request, _):
        if request["request"] in self.pending:
            self.tasks[request["request"]].cancel()
        return {}

    async def op_tasks(self, *_):
        return {"tasks": len(asyncio.all_tasks())}


async def main(driver):
    lines = asyncio.StreamReader(LINE_BYTES_MAX)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        driver.start(json.loads(line))
    await driver.db.close()


if __name__ == "__main__":
    asyncio.run(main(Driver(*translation.connect(holdfast.aio))))
