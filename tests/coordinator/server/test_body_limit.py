"""A large body is refused, whether or not the request announces its size."""

import asyncio

import httpx2
import pytest
from fastapi import FastAPI, Request

from zrun.coordinator.api import errors
from zrun.coordinator.server.body_limit import LARGEST_BODY, limit_body

PIECE = b" " * 1024


def post(path, content):
    app = FastAPI()
    errors.install(app)
    app.add_middleware(limit_body)

    @app.post("/parsed")
    async def parsed(body: list[int]) -> None: ...

    @app.post("/raw")
    async def raw(request: Request) -> None:
        await request.body()

    async def send():
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://test") as client:
            return await client.post(path, content=content, headers={"content-type": "application/json"})

    return asyncio.run(send())


@pytest.mark.parametrize("path", ["/parsed", "/raw"])
def test_the_limit_is_exact(path):
    assert post(path, b"[]".ljust(LARGEST_BODY)).status_code == 200
    refused = post(path, b"[]".ljust(LARGEST_BODY + 1))
    assert refused.status_code == 413
    assert "1 MiB" in refused.json()["error"]


@pytest.mark.parametrize("path", ["/parsed", "/raw"])
def test_a_body_of_unknown_size_is_not_read_beyond_the_limit(path):
    sent = []

    class Pieces:
        def __aiter__(self):
            return self

        async def __anext__(self):
            if len(sent) * len(PIECE) > 2 * LARGEST_BODY:
                raise StopAsyncIteration
            sent.append(PIECE)
            return PIECE

    assert post(path, Pieces()).status_code == 413
    assert len(sent) == LARGEST_BODY // len(PIECE) + 1
