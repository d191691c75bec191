"""Data from many agents is processed in batches; data from few is processed immediately."""

import asyncio
import time

from zrun.coordinator.server.batching import BATCH_BUDGET_S, LARGE, MIN_CONNECTIONS, Batcher


class Counted:
    """What was taken, with "|" wherever all that was there had been."""

    def __init__(self, connections: int) -> None:
        self.connections = connections
        self.taken: list[bytes] = []
        self.over = asyncio.Event()
        self.rounds = Batcher(lambda: self.connections, self._end)

    def _end(self) -> None:
        self.taken.append(b"|")
        self.over.set()

    def say(self, *texts: bytes) -> None:
        for text in texts:
            self.rounds.put(self.taken.append, text)


def test_with_few_connections_nothing_waits() -> None:
    one = Counted(MIN_CONNECTIONS - 1)
    one.say(b"a", b"b")
    assert one.taken == [b"a", b"|", b"b", b"|"]


def test_with_many_connections_pending_frames_are_batched_in_order() -> None:
    async def run() -> None:
        one = Counted(MIN_CONNECTIONS)
        one.say(b"a", b"b")
        one.connections = 1  # others have left: what came first stays first
        one.say(b"c")
        assert one.taken == []
        await asyncio.wait_for(one.over.wait(), 10)
        assert one.taken == [b"a", b"b", b"c", b"|"]

    asyncio.run(run())


def test_busy_connections_do_not_starve_other_tasks() -> None:
    async def run() -> None:
        one = Counted(MIN_CONNECTIONS)
        texts = [bytes([n]) for n in range(4)]

        def slowly(text: bytes) -> None:
            time.sleep(2 * BATCH_BUDGET_S)
            one.taken.append(text)

        for text in texts:
            one.rounds.put(slowly, text)
        async with asyncio.timeout(10):
            while len(one.taken) < 2 * len(texts):
                one.over.clear()
                await one.over.wait()
        assert one.taken == [said for text in texts for said in (text, b"|")]

    asyncio.run(run())


def test_an_error_on_one_connection_does_not_block_the_others() -> None:
    async def run() -> None:
        one, told = Counted(MIN_CONNECTIONS), []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, context: told.append(context["exception"]))

        def fails(_data: bytes) -> None:
            raise RuntimeError("closing")

        one.rounds.put(fails, b"a")
        one.say(b"b")
        await asyncio.wait_for(one.over.wait(), 10)
        assert one.taken == [b"b", b"|"]
        assert [str(error) for error in told] == ["closing"]

    asyncio.run(run())


def test_a_flood_is_not_kept_in_memory() -> None:
    async def run() -> None:
        one = Counted(MIN_CONNECTIONS)
        flood = b"x" * (LARGE + 1)
        one.say(b"a", flood)
        assert one.taken == [b"a", flood, b"|"]

    asyncio.run(run())
