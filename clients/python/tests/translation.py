"""Translates the requests of clients/DRIVER.md into calls of either client's public API."""

import inspect
import json
import logging
import re
import sys
from functools import partial
from pathlib import Path

import holdfast


def connect(module):
    """Returns the client and the timeout that the command line describes."""
    endpoints, keyspace, timeout_ms, *rest = sys.argv[1:]
    given = json.loads(rest[0]) if rest else {}
    options = {name: given.get(name) for name in ("ca", "cert", "key")}
    if path := given.get("token_file"):
        options |= {
            "token": lambda: Path(path).read_text().strip(),
            "allow_token_without_tls": True,
        }
    logging.basicConfig(level=logging.INFO)
    timeout = int(timeout_ms) / 1000
    options |= {"keyspace": keyspace, "timeout": timeout}
    return module.connect(endpoints, endpoints_only=not given.get("discover"), **options), timeout


def entry_json(entry):
    if entry is None:
        return None
    return {
        "key": entry.key.decode(),
        "value": entry.value.decode(),
        "revision": entry.revision,
        "create_revision": entry.create_revision,
        "version": entry.version,
        "lease": entry.lease_id,
        "expires_at_ms": entry.expires_at and round(entry.expires_at * 1000),
    }


def event_json(event):
    return {"type": event.kind, **entry_json(event.entry)}


def group_json(group):
    return {"events": list(map(event_json, group.events)), "resume_token": group.resume_token.hex()}


def state_json(prefix, state):
    value = b",".join(entry.key + b"=" + entry.value for entry in state).decode()
    return {"event": {"type": "state", "key": prefix, "value": value}}


def leader_json(leader):
    return {"leader": leader and {"value": leader.value.decode(), "token": leader.token}}


def error_json(error):
    code = re.sub(r"(?<!^)(?=[A-Z])", "_", type(error).__name__).upper()
    code = "LOCK_NOT_HELD" if isinstance(error, holdfast.LockLost) else code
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


def seconds(request, *names):
    return {name: (request.get(f"{name}_ms") or 0) / 1000 or None for name in names}


def ttls(request):
    return seconds(request, "ttl", "initial_ttl")


def put_options(request):
    return {
        **ttls(request),
        "lease": request.get("lease") or None,
        "keep_expiry": bool(request.get("keep_expiry")),
        **conditions(request),
    }


def limit(request):
    return seconds(request, "timeout")


def guarded(request):
    guard = request.get("guard")
    return {"guard": holdfast.Guard.parse(guard) if guard else None, **limit(request)}


def step(request):
    match request["op"]:
        case "get":
            return holdfast.Get(request["key"])
        case "put":
            return holdfast.Put(request["key"], request["value"], **put_options(request))
        case "delete":
            return holdfast.Delete(request["key"], **conditions(request))
        case "increment":
            return holdfast.Increment(request["key"], request["delta"], **ttls(request))
    raise ValueError(f"unknown step {request['op']!r}")


def compare(request):
    condition = request["if"]
    if condition.get("absent"):
        return holdfast.Compare(request["key"], exists=False)
    return holdfast.Compare(request["key"], **condition)


async def result(value):
    return await value if inspect.isawaitable(value) else value


async def run_step(tx, request):
    match request["op"]:
        case "get":
            value = await result(tx.get(request["key"]))
            return {} if value is None else {"text": value.decode()}
        case "scan":
            values = await result(tx.scan(request["prefix"]))
            return {"pairs": [[key.decode(), value.decode()] for key, value in values.items()]}
        case "increment":
            call = tx.increment(request["key"], request["delta"], **ttls(request))
            return {"value": await result(call)}
        case "put":
            tx.put(request["key"], request["value"], **put_options(request))
        case "delete":
            tx.delete(request["key"])
        case "delete_prefix":
            tx.delete_prefix(request["prefix"])
        case unknown:
            raise ValueError(f"unknown step {unknown!r}")
    return {}


async def items(iterable):
    if hasattr(iterable, "__aiter__"):
        async for item in iterable:
            yield item
    else:
        for item in iterable:
            yield item


class Aborted(Exception):
    """The request has been aborted, and needs no other response."""


class Driver:
    """With the synchronous client, its coroutines never suspend.

    Subclasses provide `write`, `adapt`, `op_abort` and `op_tasks`.
    """

    def __init__(self, db, timeout):
        self.db = db
        self.timeout = timeout
        self.handles = {}
        self.pending = set()
        """The requests without a response."""

    async def serve(self, request):
        """Returns the lines of the watch that the request has started, if any."""
        number, opened = request["id"], {}
        try:
            response = {"ok": await getattr(self, f"op_{request['op']}")(request, opened)}
        except holdfast.Error as error:
            response = failure_json(error)
        except Aborted:
            return None
        if opened.get("is_claimed") or self.claim(number):
            if "handle" in opened:
                self.handles[number] = opened["handle"]
            self.write({"id": number, **response})
            return opened.get("lines")
        return None

    async def grant(self, request, opened, acquire):
        """Returns the lock, leadership or permit that `acquire` waits for."""
        opened["handle"] = await acquire()
        return opened["handle"]

    def claim(self, number):
        """Returns True once for each request: to its result, or to `abort`."""
        try:
            self.pending.remove(number)
        except KeyError:
            return False
        return True

    def report_abort(self, number):
        if self.claim(number):
            error = {"code": "CANCELED", "message": "aborted", "outcome_unknown": True}
            self.write({"id": number, "error": error})

    async def forward(self, number, lines):
        source, translate = lines
        try:
            async for item in items(source):
                self.write({"watch": number, **translate(item)})
        except holdfast.Error as error:
            self.write({"watch": number, "error": error_json(error)})

    def wait(self, request):
        return limit(request)["timeout"] or self.timeout

    async def op_get(self, request, _):
        return {"entry": entry_json(await result(self.db.get(request["key"], **limit(request))))}

    async def op_put(self, request, _):
        options = put_options(request) | guarded(request)
        return result_json(await result(self.db.put(request["key"], request["value"], **options)))

    async def op_delete(self, request, _):
        options = conditions(request) | guarded(request)
        return result_json(await result(self.db.delete(request["key"], **options)))

    async def op_increment(self, request, _):
        options = ttls(request) | guarded(request)
        call = self.db.increment(request["key"], request["delta"], **options)
        return {"value": await result(call)}

    async def op_update(self, request, _):
        def append(old):
            nonlocal runs
            runs += 1
            return (old or b"") + request["append"].encode()

        runs, options = 0, seconds(request, "initial_ttl") | guarded(request)
        value = await result(self.db.update(request["key"], append, **options))
        return {"value": value.decode(), "runs": runs}

    async def op_transact(self, request, _):
        async def run_steps(tx):
            nonlocal runs
            runs += 1
            return [await run_step(tx, one) for one in request.get("steps") or ()]

        runs = 0
        results = await result(self.db.transact(self.adapt(run_steps), **guarded(request)))
        return {"results": results, "runs": runs}

    async def op_txn(self, request, _):
        call = self.db.txn(
            map(compare, request.get("compares") or ()),
            map(step, request.get("then") or ()),
            map(step, request.get("else") or ()),
            **guarded(request),
        )
        txn = await result(call)
        results = [result_json(one) for one in txn.results]
        branch = request.get("then" if txn.succeeded else "else") or ()
        for sent, one in zip(branch, results, strict=True):
            if sent["op"] == "delete" and not one["deleted"]:
                one["revision"] = 0
        return {"succeeded": txn.succeeded, "revision": txn.revision, "results": results}

    async def op_batch_get(self, request, _):
        entries = await result(self.db.batch_get(request["keys"], **limit(request)))
        return {"items": [{"ok": {"entry": entry_json(entry)}} for entry in entries]}

    async def op_batch_write(self, request, _):
        done = await result(self.db.batch_write(map(step, request["items"]), **limit(request)))
        return {
            "items": [failure_json(r.error) if r.error else {"ok": result_json(r)} for r in done]
        }

    async def op_scan(self, request, _):
        snapshot = bool(request.get("snapshot"))
        entries = self.db.scan(request["prefix"], snapshot=snapshot, **limit(request))
        return {"entries": [entry_json(entry) async for entry in items(entries)]}

    async def op_lease(self, request, opened):
        call = self.db.lease(request["key"], ttl=request["ttl_ms"] / 1000, **limit(request))
        lease = opened["handle"] = await result(call)
        return {"lease": lease.id}

    async def op_lock(self, request, opened):
        options = {"wait": self.wait(request), "value": request.get("value") or ""}
        call = partial(self.db.lock, request["name"], ttl=request["ttl_ms"] / 1000, **options)
        lock = await self.grant(request, opened, call)
        return {"token": lock.token, "guard": str(lock.guard)}

    async def op_inspect(self, request, _):
        state = await result(self.db.inspect_lock(request["name"], **limit(request)))
        value = state.value.decode()
        return {"held": state.held, "token": state.token, "value": value, "waiters": state.waiters}

    async def op_campaign(self, request, opened):
        election = self.db.election(request["name"], ttl=request["ttl_ms"] / 1000)
        call = partial(election.campaign, request["value"], wait=self.wait(request))
        leadership = await self.grant(request, opened, call)
        return {"token": leadership.token, "guard": str(leadership.guard)}

    async def op_leader(self, request, _):
        return leader_json(await result(self.db.election(request["name"]).leader(**limit(request))))

    async def op_observe(self, request, opened):
        leaders = await result(self.db.election(request["name"]).observe())
        opened.update(handle=leaders, lines=(leaders, leader_json))
        return {}

    async def op_acquire(self, request, opened):
        ttl = request["ttl_ms"] / 1000
        semaphore = self.db.semaphore(request["name"], request["permits"], ttl=ttl)
        call = partial(semaphore.acquire, wait=self.wait(request), value=request.get("value") or "")
        permit = await self.grant(request, opened, call)
        return {"token": permit.token, "slot": permit.slot, "guard": str(permit.guard)}

    async def op_holders(self, request, _):
        semaphore = self.db.semaphore(request["name"], request["permits"])
        state = await result(semaphore.inspect(**limit(request)))
        holders = [
            {"slot": one.slot, "token": one.token, "value": one.value.decode()}
            for one in state.holders
        ]
        return {"holders": holders, "waiters": state.waiters}

    async def op_held(self, request, _):
        held = self.handles.get(request["handle"])
        return {"held": held is not None and not held.lost.is_set()}

    async def op_release(self, request, _):
        if (held := self.handles.pop(request["handle"], None)) is None:
            return {"held": False}
        try:
            await result(held.release(**limit(request)))
        except (holdfast.LockLost, holdfast.LeaseLost):
            return {"held": False}
        return {"held": True}

    async def op_watch(self, request, opened):
        options = {"prefix" if request.get("prefix") else "key": request["key"], **limit(request)}
        if token := request.get("resume_token"):
            options["resume_token"] = bytes.fromhex(token)
        watch = opened["handle"] = await result(self.db.watch(**options))
        if request.get("grouped"):
            opened["lines"] = watch.groups(), group_json
        else:
            opened["lines"] = watch, lambda event: {"event": event_json(event)}
        return {}

    async def op_follow(self, request, opened):
        states = await result(self.db.follow(request["prefix"]))
        opened.update(handle=states, lines=(states, partial(state_json, request["prefix"])))
        return {}

    async def op_cancel(self, request, _):
        if (feed := self.handles.pop(request["handle"], None)) is not None:
            await result(feed.close())
        return {}
