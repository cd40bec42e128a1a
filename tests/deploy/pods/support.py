"""The arguments of a test, and how it runs commands, waits and fails."""

import os
import shlex
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

HOLDFAST, WORK, LOGS = (Path(argument) for argument in sys.argv[1:4])
HOLDFASTD = HOLDFAST.with_name("holdfastd")
RELEASED_HOLDFAST = Path(os.environ["RELEASED_BINARY"] or HOLDFAST).resolve()
REPOSITORY = Path(__file__).resolve().parents[3]

WAIT_SECONDS_MAX = 180
COMMAND_SECONDS_MAX = 240

Json = dict[str, Any]
T = TypeVar("T")


class Failure(Exception):
    """A check or a command failed."""


class Skipped(Exception):
    """A case cannot run here."""


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def equal(actual: object, expected: object) -> None:
    expect(actual == expected, f"expected {expected!r}, got {actual!r}")


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the output of a command that must succeed."""
    words = [str(word) for word in command]
    done = subprocess.run(
        words, input=stdin, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False
    )
    if done.returncode != 0:
        output = f"{done.stdout[-2000:]}{done.stderr}"
        raise Failure(f"{output}\nexit code {done.returncode} of {shlex.join(words)}")
    return done.stdout


def refused(message: str, action: Callable[..., object], *arguments: object) -> None:
    """Checks that the action fails, and that its error contains the message."""
    try:
        action(*arguments)
    except Failure as failure:
        output = str(failure).rsplit("\nexit code ", 1)[0]
        expect(message in output, f"{message!r} is missing from: {failure}")
    else:
        raise Failure(f"{arguments} succeeded; expected the error {message!r}")


def eventually(
    what: str, attempt: Callable[[], T], pause: float = 0.2, seconds_max: int = WAIT_SECONDS_MAX
) -> T:
    """Repeats the attempt until it neither fails nor returns a false value."""
    deadline = time.monotonic() + seconds_max
    last: object = None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
            last = result
        except Failure as failure:
            last = failure
        time.sleep(pause)
    raise Failure(f"waited {seconds_max} s for {what}; last result: {last}")


def version() -> str:
    return run(HOLDFASTD, "--version").split()[1]


def run_cases(cases: Sequence[Callable[[], None]]) -> None:
    """Runs the cases that CASES selects, and fails if one of them does."""
    names = [case.__name__ for case in cases]
    selected = [name for name in os.environ["CASES"].split(",") if name] or names
    expect(set(selected) <= set(names), f"CASES must be some of: {', '.join(names)}")
    failed = []
    for case in (cases[names.index(name)] for name in selected):
        print(case.__name__)
        started = time.monotonic()
        try:
            case()
            print(f"  ok ({time.monotonic() - started:.1f} s)")
        except Skipped as reason:
            print(f"  SKIPPED: {reason}")
        except Exception:
            traceback.print_exc()
            failed.append(case.__name__)
    if failed:
        sys.exit(f"failed: {','.join(failed)}")
