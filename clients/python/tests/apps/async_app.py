"""A FastAPI application on `holdfast.aio`, with a lock and watched configuration."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator

from fastapi import FastAPI, HTTPException
from journal import record, thread_names

import holdfast.aio

db = holdfast.aio.connect(os.environ["ENDPOINTS"])


def activities() -> list[str]:
    return [task.get_name() for task in asyncio.all_tasks()] + thread_names()


async def follow_configuration() -> None:
    async with db.follow("config/") as states:
        async for state in states:
            record("configuration", value=state[0].value.decode(), activities=activities())


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with db:
        follower = asyncio.create_task(follow_configuration())
        yield
        follower.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await follower
    record("exit", activities=activities())


app = FastAPI(lifespan=lifespan)


async def count(name: str, ttl: float) -> int:
    async with db.lock(name, ttl=ttl) as lock:
        record("enter", lock=name, token=lock.token)
        try:
            entry = await db.get("count")
            number = int(entry.value) + 1 if entry else 1
            await db.put("count", str(number), guard=lock)
            return number
        finally:
            record("leave", lock=name, token=lock.token)


@app.post("/count")
async def handle(lock: str, ttl: float, timeout: float) -> int:
    """The timeout cancels the request wherever it is: waiting, working or releasing."""
    try:
        return await asyncio.wait_for(count(lock, ttl), timeout)
    except asyncio.TimeoutError:
        raise HTTPException(504) from None
    except (holdfast.Unavailable, holdfast.OutcomeUnknown, holdfast.LockLost) as error:
        raise HTTPException(503, str(error)) from None
