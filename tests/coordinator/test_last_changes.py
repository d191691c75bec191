"""An open dashboard learns of its job's end, although the coordinator is dismissed at once."""

import asyncio
import signal
from unittest.mock import Mock

import pytest

from zrun.coordinator import leader
from zrun.coordinator.api.stream import ChangeFeed


def test_a_stream_gets_the_change_that_comes_just_before_the_close() -> None:
    async def scene() -> list[list[tuple[int, str]]]:
        changes = ChangeFeed()
        changes.mark_changed("a-0001")
        batches = []
        async for batch in changes.changed():
            batches.append(batch)
            if len(batches) == 1:
                changes.mark_changed("a-0001")
                changes.close()
        return batches

    assert asyncio.run(scene()) == [[(1, "a-0001")], [(2, "a-0001")]]


@pytest.mark.parametrize(
    ("is_embedded", "has_ended", "is_watched", "stays"),
    [(True, True, True, True), (True, True, False, False), (True, False, True, False), (False, True, True, False)],
)
def test_only_the_dashboard_of_a_finished_launch_delays_the_exit(
    monkeypatch: pytest.MonkeyPatch, *, is_embedded: bool, has_ended: bool, is_watched: bool, stays: bool
) -> None:
    monkeypatch.setattr(leader, "LAST_REQUESTS_S", 0.0)

    async def scene() -> bool:
        stopped = asyncio.Event()
        coordinator = Mock(change_feed=ChangeFeed(), _stop=lambda _code: stopped.set())
        coordinator.config.embedded = "run" if is_embedded else None
        coordinator.cluster.unfinished_jobs = {} if has_ended else {"a-0001": Mock()}
        stream = coordinator.change_feed.changed(idle_s=1.0)
        if is_watched:
            await anext(stream)

        leader.Coordinator.on_signal(coordinator, signal.SIGINT)
        has_stayed = not stopped.is_set()
        await stopped.wait()
        await stream.aclose()
        return has_stayed

    assert asyncio.run(scene()) == stays
