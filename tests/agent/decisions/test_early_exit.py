"""When a rank that exits with code 0 before the others counts as a failure."""

from typing import Any

import pytest
from tests.support.agent.node_machine import Play, exited, heartbeat

from zrun.agent.decisions import events as e
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.wire.report import Doing


@pytest.mark.parametrize(("phase", "completed"), [(Phase.STEP, None), (Phase.EVAL, 3), (Phase.OWN, 3)])
def test_a_failure_outside_the_steps_names_the_last_completed_one(phase: Phase, completed: int | None) -> None:
    play = Play().running()
    play.say(e.HeartbeatsRead({0: heartbeat(0, phase=phase, step=3, completed_step=3)}), exited(0, 1))
    assert [failure.completed_step for failure in play.machine.state.failures()] == [completed]


@pytest.mark.parametrize(
    ("left", "stays"),
    [
        ({"flags": Flag.RECORDER | Flag.FINISHED}, {"flags": Flag.RECORDER, "step": 90}),
        ({"flags": Flag.RECORDER | Flag.FINISHED, "step": 0}, {"flags": Flag.RECORDER, "step": 0}),
        ({"flags": Flag.RECORDER}, {"flags": Flag.RECORDER}),
        ({"flags": Flag.REPLACED}, {"flags": Flag.REPLACED}),
        (
            {"flags": Flag.RECORDER | Flag.STOPS_AT_STEP | Flag.FINISHED},
            {"flags": Flag.RECORDER | Flag.STOPS_AT_STEP, "phase": Phase.EXIT},
        ),
    ],
    ids=["trains another model", "reads another shard", "left by os._exit", "another program", "last files"],
)
def test_an_exit_is_not_early_while_no_rank_is_in_a_collective(left: dict[str, Any], stays: dict[str, Any]) -> None:
    play = Play().running()
    play.say(e.HeartbeatsRead({0: heartbeat(0, **stays), 1: heartbeat(1, **left)}), exited(1, 0))
    play.at(play.now + 7200.0)
    assert (play.doing, play.kinds()) == (Doing.RUNNING, [])
    play.say(exited(0, 0), e.CleanupFinished([]))
    assert (play.doing, play.kinds()) == (Doing.FINISHED, [])


def test_an_announced_next_step_is_not_ahead_of_the_exited_rank() -> None:
    play = Play().running()
    ended, stays = {"step": 180, "completed_step": 180, "flags": Flag.FINISHED}, {"step": 181, "completed_step": 180}
    play.say(e.HeartbeatsRead({0: heartbeat(0, flags=Flag(0), **stays), 1: heartbeat(1, **ended)}), exited(1, 0))
    play.at(play.now + 20.0)
    assert play.kinds() == []


def test_an_exit_is_early_once_another_rank_stays_in_a_collective() -> None:
    play = Play().running()
    flags = Flag.RECORDER | Flag.FINISHED
    play.say(e.HeartbeatsRead({0: heartbeat(0, flags=Flag.RECORDER), 1: heartbeat(1, flags=flags)}), exited(1, 0))
    play.at(play.now + 100.0)
    inside = {"collectives_entered": 9, "collectives_finished": 8, "coll_entered_at": play.now}
    play.say(e.HeartbeatsRead({0: heartbeat(0, flags=Flag.RECORDER, **inside), 1: heartbeat(1, flags=flags)}))
    play.at(play.now + 4.0)
    assert play.kinds() == []
    play.at(play.now + 1.0)
    assert play.kinds() == [FailureKind.EARLY]
