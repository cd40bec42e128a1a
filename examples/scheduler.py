"""The job scheduler of docs/tutorial.md in Python. It cooperates with those in Rust and Go.

`scheduler.py schedule NAME` adds jobs to a queue while it is the leader. `scheduler.py work NAME`
runs them while it holds a lock. Both run until they are stopped or replaced.
"""

import itertools
import os
import sys
import time

import holdfast

LOCAL_CLUSTER = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"
INTERVAL = "{cron}/interval"
QUEUE = "{cron}/queue/"
REPORT = "{cron}/report"

TTL = 5
INTERVAL_DEFAULT = 10
JOB_TIME = 0.5
# Repeating a job is harmless here, so the program also continues after an unknown outcome.
TEMPORARY = (holdfast.Unavailable, holdfast.Overloaded, holdfast.OutcomeUnknown)


def main() -> None:
    if len(sys.argv) != 3 or sys.argv[1] not in ("schedule", "work"):
        sys.exit("usage: scheduler.py schedule NAME | scheduler.py work NAME")
    role, name = sys.argv[1:]
    with holdfast.connect(os.environ.get("HOLDFAST_ENDPOINTS") or LOCAL_CLUSTER) as db:
        log(name, "standing by")
        try:
            (schedule if role == "schedule" else work)(db, name)
        except holdfast.LockLost:
            log(name, "replaced, the write was rejected")


def schedule(db: holdfast.Client, name: str) -> None:
    """Waits to be elected, then adds jobs to the queue until a write is rejected."""
    election = db.election("scheduler", ttl=TTL)
    with election.campaign(name) as leadership, db.follow(INTERVAL) as states:
        log(name, f"elected with token {leadership.token}")
        interval = INTERVAL_DEFAULT
        for number in itertools.count(1):
            while (state := states.poll(timeout=interval)) is not None:
                interval = parse_interval(state)
                log(name, f"interval is {interval}s")
            enqueue(db, name, leadership.guard, number)


def parse_interval(state: list[holdfast.Entry]) -> int:
    seconds = int(state[0].value) if state and state[0].value.isdigit() else 0
    return seconds or INTERVAL_DEFAULT


def enqueue(db: holdfast.Client, name: str, guard: holdfast.Guard, number: int) -> None:
    """Adds a job to the queue, whose keys sort in the order in which they were added."""
    job = f"{name}-{number}"
    try:
        db.put(f"{QUEUE}{guard.token:020}-{number:020}", job, guard=guard)
        log(name, f"queued job {job}")
    except holdfast.WrongCluster:
        raise
    except TEMPORARY as error:
        log(name, f"job {job} may be skipped: {error}")


def work(db: holdfast.Client, name: str) -> None:
    """Waits for the lock, then runs jobs until a write is rejected."""
    with db.lock("report", ttl=TTL, value=name) as lock:
        log(name, f"locked with token {lock.token}")
        while True:
            try:
                run_job(db, name, lock.guard)
            except holdfast.WrongCluster:
                raise
            except TEMPORARY as error:
                log(name, f"retrying: {error}")


def run_job(db: holdfast.Client, name: str, guard: holdfast.Guard) -> None:
    """Runs the oldest job, and stores its result."""
    # The watch starts before the scan, so a job that is added between the two is not missed.
    with db.watch(prefix=QUEUE) as changes:
        while not (entry := next(db.scan(QUEUE, limit=1), None)):
            next(changes)
    job = entry.value.decode()
    time.sleep(JOB_TIME)
    report = holdfast.Put(REPORT, f"job {job} by {name}")
    db.txn(success=[report, holdfast.Delete(entry.key)], guard=guard)
    log(name, f"finished job {job}")


def log(name: str, message: str) -> None:
    print(f"{name}: {message}", flush=True)


if __name__ == "__main__":
    main()
