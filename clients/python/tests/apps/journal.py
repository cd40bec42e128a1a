"""A file to which all processes of the applications append, in one order and without Holdfast."""

import json
import os
import threading


def record(kind: str, **fields: object) -> None:
    line = json.dumps({"kind": kind, "pid": os.getpid(), **fields}) + "\n"
    with open(os.environ["JOURNAL"], "ab", buffering=0) as journal:
        journal.write(line.encode())


def thread_names() -> list[str]:
    return [thread.name for thread in threading.enumerate()]
