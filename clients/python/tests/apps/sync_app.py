"""The application of async_app.py for WSGI, on the synchronous client."""

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl

from journal import record, thread_names

import holdfast

db = holdfast.connect(os.environ["ENDPOINTS"])
# With --preload, the workers inherit a client that has connected. Under gevent, gRPC would then
# hang when they exit.
if "gevent" not in sys.argv:
    db.get("config/version")


def start_worker() -> None:
    def follow_configuration() -> None:
        with contextlib.suppress(holdfast.Closed), db.follow("config/") as states:
            for state in states:
                record("configuration", value=state[0].value.decode(), activities=thread_names())

    threading.Thread(target=follow_configuration, daemon=True).start()


def stop_worker() -> None:
    db.close()
    # `close` does not wait for the threads.
    deadline = time.monotonic() + 10
    while "holdfast" in str(thread_names()) and time.monotonic() < deadline:
        time.sleep(0.01)
    record("exit", activities=thread_names())


def count(name: str, ttl: float, wait: float) -> int:
    with db.lock(name, ttl=ttl, wait=wait) as lock:
        record("enter", lock=name, token=lock.token)
        try:
            entry = db.get("count")
            number = int(entry.value) + 1 if entry else 1
            db.put("count", str(number), guard=lock)
            return number
        finally:
            record("leave", lock=name, token=lock.token)


def app(environ: dict[str, Any], respond: Callable[..., object]) -> list[bytes]:
    query = dict(parse_qsl(environ["QUERY_STRING"]))
    try:
        number = count(query["lock"], float(query["ttl"]), float(query["timeout"]))
        status, body = "200 OK", str(number)
    except holdfast.LockHeld:
        status, body = "504 Gateway Timeout", ""
    except (holdfast.Unavailable, holdfast.OutcomeUnknown, holdfast.LockLost) as error:
        status, body = "503 Service Unavailable", str(error)
    respond(status, [])
    return [body.encode()]
