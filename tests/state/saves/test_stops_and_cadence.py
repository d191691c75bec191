"""The rank's side of the stop protocol, and checkpoint schedules."""

import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from zrun.core.ipc.heartbeat import Flag, StopKind, create_heartbeat
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.restart.saves.cadence import EverySeconds, EverySteps
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.stops import StopHandler, StopNotice


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        self.now += 1.0
        return self.now


@pytest.fixture
def page(tmp_path: Path) -> tuple[StopHandler, HeartbeatReader]:
    path = tmp_path / "deck.0"
    create_heartbeat(path, 0, 1, time.time())
    rank = RankContext(0, 1, 1, RankSettings(), heartbeat=HeartbeatWriter(path))
    return StopHandler(rank, Clock()), HeartbeatReader(path)


def test_a_request_ahead_is_acknowledged_and_one_behind_is_not(page: tuple[StopHandler, HeartbeatReader]) -> None:
    stops, agent = page
    stops.on_step_start(1)
    assert agent.read().acknowledged_request_number == 0
    agent.write_order(StopKind.STOP, 1, 4, 0, 2000.0)
    stops.on_step_start(5)
    assert agent.read().acknowledged_request_number == 0
    assert stops.on_step_end(5) is StopKind.NONE
    agent.write_order(StopKind.STOP, 2, 6, 0, 2000.0)
    stops.on_step_start(6)
    assert agent.read().acknowledged_request_number == 2
    assert stops.requested()


@pytest.fixture
def handled() -> Iterator[list[int]]:
    """The signals that the script's handler of SIGTERM has got."""
    got: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: got.append(number))
    yield got
    signal.signal(signal.SIGTERM, before)


def test_a_schedulers_sigterm_reaches_the_handler_once_and_only_after_the_save(page, handled) -> None:
    stops, agent = page
    stops._rank.raise_flag(Flag.STOPS_AT_STEP)
    stops.on_step_start(1)
    signal.raise_signal(signal.SIGTERM)
    assert (handled, Flag.TERM_SEEN in agent.read().flags) == ([], True)
    agent.write_order(StopKind.STOP, 1, 1, 1, 2000.0, signal=signal.SIGTERM)
    stops.leave(has_handler=stops.script_handles_stop())
    assert handled == [signal.SIGTERM]


def test_the_stop_for_ctrl_c_raises_keyboard_interrupt(page, request):
    stops, agent = page
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, previous))
    agent.write_order(StopKind.STOP, 1, 1, 1, 2000.0, signal=signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        stops.leave(has_handler=stops.script_handles_stop())
    assert Flag.HANDED_OVER in agent.read().flags


@pytest.mark.parametrize("number", [0, signal.SIGUSR2])
def test_a_stop_without_a_signal_that_the_script_handles_ends_the_script(page, handled, number) -> None:
    stops, agent = page
    agent.write_order(StopKind.STOP, 1, 1, 1, 2000.0, signal=number)
    with pytest.raises(SystemExit, match="0"):
        stops.leave(has_handler=stops.script_handles_stop())
    stops.leave(has_handler=True)  # another rank's handler may still need this rank
    assert handled == []


def test_a_script_can_read_the_stop_deadline_and_which_node_leaves(page: tuple[StopHandler, HeartbeatReader]) -> None:
    stops, agent = page
    assert stops.notice() is None
    agent.write_order(StopKind.STOP, 1, 4, 0, 2000.0, "node-b leaves in 15 s: maintenance 漢")
    assert stops.notice() == StopNotice(2000.0, "node-b leaves in 15 s: maintenance 漢")
    agent.write_order(StopKind.SAVE, 2, 4, 0, 2000.0, "漢" * 1000)
    assert stops.notice() is None
    agent.write_order(StopKind.STOP, 3, 4, 0, 2000.0, "漢" * 1000)
    notice = stops.notice()
    assert notice is not None
    assert set(notice.why) == {"漢"}


def test_a_confirmed_stop_is_obeyed_at_its_step_only(page: tuple[StopHandler, HeartbeatReader]) -> None:
    stops, agent = page
    agent.write_order(StopKind.STOP, 3, 8, 3, 2000.0)
    assert stops.on_step_end(7) is StopKind.NONE
    assert stops.on_step_end(8) is StopKind.STOP


def test_a_save_is_obeyed_once(page: tuple[StopHandler, HeartbeatReader]) -> None:
    stops, agent = page
    agent.write_order(StopKind.SAVE, 3, 8, 3, 2000.0)
    assert stops.on_step_end(8) is StopKind.SAVE
    assert stops.on_step_end(8) is StopKind.NONE
    agent.write_order(StopKind.STOP, 4, 8, 4, 2000.0)
    assert stops.on_step_end(8) is StopKind.STOP


def test_a_request_that_is_never_confirmed_is_given_up_at_its_deadline(
    page: tuple[StopHandler, HeartbeatReader],
) -> None:
    stops, agent = page
    agent.write_order(StopKind.STOP, 3, 8, 0, 1003.0)
    assert stops.on_step_end(8) is StopKind.NONE
    assert agent.read().acknowledged_request_number == 3


def test_a_withdrawn_request_ends_the_wait(page: tuple[StopHandler, HeartbeatReader]) -> None:
    stops, agent = page
    agent.write_order(StopKind.STOP, 3, 8, 0, 1e12)
    real = stops._rank.stop_request
    calls = 0

    def then_withdrawn() -> Any:
        nonlocal calls
        calls += 1
        if calls == 3:
            agent.write_order(StopKind.NONE, 4, 0, 0, 0.0)
        return real()

    stops._rank.stop_request = then_withdrawn  # type: ignore[method-assign]
    assert stops.on_step_end(8) is StopKind.NONE


def test_every_n_steps() -> None:
    assert [n for n in range(1, 10) if EverySteps(3).due(n)] == [3, 6, 9]
    assert not any(EverySteps(None).due(n) for n in range(1, 10))


@pytest.mark.parametrize("step_s", [0.01, 1.0, 50.0, 700.0])
def test_a_cadence_in_seconds_needs_few_collectives(step_s: float) -> None:
    now = 0.0
    meetings = 0

    def broadcast_from_rank_zero(value: Any) -> Any:
        nonlocal meetings
        meetings += 1
        return value

    cadence = EverySeconds(600.0, broadcast_from_rank_zero, lambda: now)
    saves: list[float] = []
    step = 0
    while now < 6000.0:
        step += 1
        now += step_s
        if cadence.due(step):
            saves.append(now)
            cadence.saved()
    gaps = [b - a for a, b in zip([0.0, *saves], saves, strict=False)]
    assert gaps
    assert all(600.0 <= gap <= 600.0 + 2 * step_s + 0.1 for gap in gaps)
    assert meetings <= 25 * (len(saves) + 1)


def test_ranks_whose_clocks_differ_save_at_the_same_steps() -> None:
    """Rank 1 is asked with rank 0's answers, as a broadcast does."""
    answers: list[Any] = []
    clocks = [0.0, 0.0]

    def first(value: Any) -> Any:
        answers.append(value)
        return value

    ranks = [EverySeconds(5.0, first, lambda: clocks[0]), EverySeconds(5.0, lambda _: answers.pop(), lambda: clocks[1])]
    for step in range(1, 200):
        clocks[0] += 0.5
        clocks[1] += 0.61
        due = [rank.due(step) for rank in ranks]
        assert due[0] == due[1]
        if due[0]:
            for rank in ranks:
                rank.saved()
