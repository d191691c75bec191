"""A rejected agent exits with the reason; one that was accepted before keeps retrying."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import structlog
from websockets.asyncio.server import ServerConnection, serve
from websockets.frames import CloseCode
from websockets.http11 import Request, Response

from zrun.agent.config import AgentConfig
from zrun.agent.node_agent import Agent
from zrun.core.errors import Exit
from zrun.wire.frames import encode
from zrun.wire.order import Ack, Leave


class Door:
    """Of a coordinator: `answer` is what it says to whoever knocks, None lets in."""

    def __init__(self, answer: int | None) -> None:
        self.answer = answer
        self.objection = ""
        """To the node that came, once it has said which one it is."""
        self.address = ""
        self.turned_away: asyncio.Queue[int] = asyncio.Queue()
        self.let_in: asyncio.Queue[ServerConnection] = asyncio.Queue()

    def asked(self, socket: ServerConnection, _: Request) -> Response | None:
        if self.answer is None:
            return None
        self.turned_away.put_nowait(self.answer)
        return socket.respond(self.answer, "no")

    async def talk(self, socket: ServerConnection) -> None:
        await socket.recv()
        if self.objection:
            self.turned_away.put_nowait(CloseCode.POLICY_VIOLATION)
            await socket.close(CloseCode.POLICY_VIOLATION, self.objection)
            return
        await socket.send(encode(Ack("", 0)))
        await socket.recv()
        self.let_in.put_nowait(socket)
        await socket.wait_closed()


@asynccontextmanager
async def door(answer: int | None) -> AsyncIterator[Door]:
    made = Door(answer)
    async with serve(made.talk, "127.0.0.1", 0, process_request=made.asked) as server:
        made.address = f"http://127.0.0.1:{next(iter(server.sockets)).getsockname()[1]}"
        yield made


@pytest.fixture
def agent(tmp_path: Path) -> Callable[[str], Agent]:
    def make(url: str) -> Agent:
        (tmp_path / "token").write_text("wrong\n")
        log: Any = structlog.wrap_logger(structlog.PrintLogger())
        return Agent(AgentConfig(url=url, token_file=tmp_path / "token", node="a"), log)

    return make


@pytest.mark.parametrize("answer", [401, 403, 429])
def test_an_agent_whose_token_is_not_accepted_ends_as_not_allowed(
    agent: Callable[[str], Agent], capsys: pytest.CaptureFixture[str], answer: int
) -> None:
    async def story() -> None:
        async with door(answer) as one:
            assert await asyncio.wait_for(agent(one.address).run(), 20) == Exit.NOT_ALLOWED

    asyncio.run(story())
    assert "does not accept this token" in capsys.readouterr().out


def test_an_agent_with_a_join_token_that_another_node_used_ends_with_the_reason(
    agent: Callable[[str], Agent], capsys: pytest.CaptureFixture[str]
) -> None:
    async def story() -> None:
        async with door(None) as one:
            one.objection = "this join token was used by node 'c'"
            assert await agent(one.address).run() == Exit.NOT_ALLOWED

    asyncio.run(asyncio.wait_for(story(), 20))
    assert "was used by node 'c'" in capsys.readouterr().out


def test_a_rejected_agent_with_ranks_retries_with_backoff(
    agent: Callable[[str], Agent],
) -> None:
    async def story() -> None:
        async with door(None) as one:
            task = asyncio.create_task(agent(one.address).run())
            socket = await one.let_in.get()
            one.objection = "this join token was used by node 'c'"
            await socket.close()
            await asyncio.gather(one.turned_away.get(), asyncio.sleep(2.0))
            assert one.turned_away.qsize() <= 5, "the tries after the first"
            one.objection = ""
            await (await one.let_in.get()).send(encode(Leave()))
            assert await task == Exit.DONE

    asyncio.run(asyncio.wait_for(story(), 20))


def test_a_running_agent_logs_once_why_a_restarted_coordinator_refuses_it(
    agent: Callable[[str], Agent], capsys: pytest.CaptureFixture[str]
) -> None:
    async def story() -> None:
        async with door(None) as one:
            task = asyncio.create_task(agent(one.address).run())
            socket = await one.let_in.get()
            one.objection = "install the same zrun on both"
            await socket.close(CloseCode.SERVICE_RESTART)
            for _ in range(3):
                await one.turned_away.get()
            one.objection = ""
            await (await one.let_in.get()).send(encode(Leave()))
            assert await task == Exit.DONE

    asyncio.run(asyncio.wait_for(story(), 20))
    assert capsys.readouterr().out.count("install the same zrun on both") == 1


def test_of_several_coordinators_all_are_asked_before_an_agent_gives_up(agent: Callable[[str], Agent]) -> None:
    async def story() -> None:
        async with door(401) as one, door(None) as other:
            task = asyncio.create_task(agent(f"{one.address},{other.address}").run())
            await (await other.let_in.get()).send(encode(Leave()))
            assert await task == Exit.DONE
            assert one.turned_away.qsize() == 1

    asyncio.run(asyncio.wait_for(story(), 20))


def test_a_previously_admitted_agent_keeps_retrying_for_its_ranks(agent: Callable[[str], Agent]) -> None:
    async def story() -> None:
        async with door(None) as one:
            task = asyncio.create_task(agent(one.address).run())
            socket = await one.let_in.get()
            one.answer = 401
            await socket.close()
            for _ in range(3):
                await one.turned_away.get()
            one.answer = None
            await (await one.let_in.get()).send(encode(Leave()))
            assert await task == Exit.DONE

    asyncio.run(asyncio.wait_for(story(), 20))


def test_an_agent_reconnects_after_its_report_fails(
    agent: Callable[[str], Agent], capsys: pytest.CaptureFixture[str]
) -> None:
    async def story() -> None:
        async with door(None) as one:
            made = agent(one.address)
            report = made._client._report

            def fails() -> Any:
                made._client._report = report
                raise KeyError("a bug")

            made._client._report = fails
            task = asyncio.create_task(made.run())
            await (await one.let_in.get()).send(encode(Leave()))
            assert await task == Exit.DONE

    asyncio.run(asyncio.wait_for(story(), 20))
    assert "internal error" in capsys.readouterr().out
