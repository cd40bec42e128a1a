"""Runs operations from stdin through the SDK's public API, as described in clients/DRIVER.md."""

import json
import os
import re
import sys
import threading
import traceback

import holdfast


def entry_json(entry):
    if entry is None:
        return None
    return {
        "key": entry.key.decode(),
        "value": entry.value.decode(),
        "revision": entry.revision,
        "create_revision": entry.create_revision,
        "version": entry.version,
    }


def error_json(error):
    code = re.sub(r"(?<!^)(?=[A-Z])", "_", type(error).__name__).upper()
    return {"code": code, "message": str(error), "outcome_unknown": error.outcome_unknown}


def failure_json(error):
    if isinstance(error, holdfast.ConditionFailed):
        return {"ok": {"condition_failed": True, "entry": entry_json(error.current)}}
    return {"error": error_json(error)}


def result_json(result):
    return {
        "revision": result.revision,
        "deleted": int(result.deleted),
        "value": result.value,
        "entry": entry_json(result.entry),
    }


def conditions(request):
    return {f"if_{name}": value for name, value in (request.get("if") or {}).items()}


def step(request):
    match request["op"]:
        case "get":
            return holdfast.Get(request["key"])
        case "put":
            return holdfast.Put(request["key"], request["value"], **conditions(request))
        case "delete":
            return holdfast.Delete(request["key"], **conditions(request))
        case "increment":
            return holdfast.Increment(request["key"], request["delta"])
    raise ValueError(f"unknown step {request['op']!r}")


def compare(request):
    condition = request["if"]
    if condition.get("absent"):
        return holdfast.Compare(request["key"], exists=False)
    return holdfast.Compare(request["key"], **condition)


class Driver:
    def __init__(self, db, timeout):
        self.db = db
        self.timeout = timeout
        self.handles = {}
        self.output = threading.Lock()

    def write(self, line):
        with self.output:
            print(json.dumps(line), flush=True)

    def serve(self, request):
        try:
            response = {"ok": getattr(self, f"op_{request['op']}")(request)}
        except holdfast.Error as error:
            response = failure_json(error)
        # A fast `cancel` could remove the handle as soon as the response is out.
        handle = self.handles.get(request["id"])
        self.write({"id": request["id"], **response})
        if isinstance(handle, holdfast.Watch):
            self.forward(request["id"], handle)

    def forward(self, handle, watch):
        try:
            for event in watch:
                self.write(
                    {"watch": handle, "event": {"type": event.kind, **entry_json(event.entry)}}
                )
        except holdfast.Error as error:
            self.write({"watch": handle, "error": error_json(error)})

    def op_get(self, request):
        return {"entry": entry_json(self.db.get(request["key"]))}

    def op_put(self, request):
        options = conditions(request)
        options["ttl"] = (request.get("ttl_ms") or 0) / 1000 or None
        options["lease"] = request.get("lease") or None
        return result_json(self.db.put(request["key"], request["value"], **options))

    def op_delete(self, request):
        return result_json(self.db.delete(request["key"], **conditions(request)))

    def op_increment(self, request):
        return {"value": self.db.increment(request["key"], request["delta"])}

    def op_txn(self, request):
        txn = self.db.txn(
            map(compare, request.get("compares") or ()),
            map(step, request.get("then") or ()),
            map(step, request.get("else") or ()),
        )
        results = [result_json(result) for result in txn.results]
        branch = request.get("then" if txn.succeeded else "else") or ()
        for sent, result in zip(branch, results, strict=True):
            if sent["op"] == "delete" and not result["deleted"]:
                result["revision"] = 0
        return {"succeeded": txn.succeeded, "revision": txn.revision, "results": results}

    def op_batch_get(self, request):
        entries = self.db.batch_get(request["keys"])
        return {"items": [{"ok": {"entry": entry_json(entry)}} for entry in entries]}

    def op_batch_write(self, request):
        results = self.db.batch_write(map(step, request["items"]))
        items = [failure_json(r.error) if r.error else {"ok": result_json(r)} for r in results]
        return {"items": items}

    def op_scan(self, request):
        entries = self.db.scan(request["prefix"], snapshot=bool(request.get("snapshot")))
        return {"entries": [entry_json(entry) for entry in entries]}

    def op_lease(self, request):
        lease = self.db.lease(request["key"], ttl=request["ttl_ms"] / 1000)
        self.handles[request["id"]] = lease
        return {"lease": lease.id}

    def op_lock(self, request):
        lock = self.db.lock(request["name"], ttl=request["ttl_ms"] / 1000, wait=self.timeout)
        self.handles[request["id"]] = lock
        return {"token": lock.token}

    def op_held(self, request):
        held = self.handles.get(request["handle"])
        return {"held": held is not None and not held.lost.is_set()}

    def op_release(self, request):
        held = self.handles.pop(request["handle"], None)
        try:
            if isinstance(held, holdfast.Lock):
                held.release()
            elif isinstance(held, holdfast.Lease):
                held.revoke()
        except (holdfast.LockLost, holdfast.LeaseLost):
            return {"held": False}
        return {"held": held is not None}

    def op_watch(self, request):
        target = {"prefix" if request.get("prefix") else "key": request["key"]}
        self.handles[request["id"]] = self.db.watch(**target)
        return {}

    def op_cancel(self, request):
        if watch := self.handles.pop(request["handle"], None):
            watch.close()
        return {}


def crash(failure):
    """An exception that is not a `holdfast.Error` is a bug, and must fail the test."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main():
    endpoints, keyspace, timeout_ms = sys.argv[1:]
    timeout = int(timeout_ms) / 1000
    threading.excepthook = crash
    db = holdfast.connect(endpoints, keyspace=keyspace, timeout=timeout, endpoints_only=True)
    driver = Driver(db, timeout)
    for line in sys.stdin.buffer:
        threading.Thread(target=driver.serve, args=(json.loads(line),), daemon=True).start()
    # Requests may still be in flight, and must not be in the middle of a line.
    with driver.output:
        os._exit(0)


if __name__ == "__main__":
    main()
