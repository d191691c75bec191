"""Under `observe`, a node fails only when a process has exited with an error, and kills nothing by itself."""

from tests.support.agent.node_machine import Play, exited, heartbeat

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions.node import NodeMachine
from zrun.agent.job.runner import limits_of
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.ipc.heartbeat import Flag
from zrun.spec.job import JobSpec, apply_observe
from zrun.wire.report import Doing


def observing():
    play = Play()
    play.machine = NodeMachine("toy", "a", limits_of(apply_observe(JobSpec("toy", [], observe=True)), setup=False))
    return play.running()


def test_an_exception_is_named_at_once_but_counts_only_when_its_process_has_exited():
    play = observing()
    play.say(e.RankEventRead(1, {"kind": "last-words", "final": True, "at": 999.0, "exception": "ValueError"}))
    play.at(1e5)
    assert (play.doing, play.kinds()) == (Doing.RUNNING, [])
    assert "rank 1 raised ValueError" in play.machine.state.record.warnings[0]
    play.say(exited(1, 1))
    assert (play.doing, play.kinds()) == (Doing.FAILED, [FailureKind.RAISED])


def test_neither_an_early_exit_nor_a_lingering_process_ends_the_attempt():
    play = observing()
    play.say(e.HeartbeatsRead({0: heartbeat(0, collectives_entered=1, coll_entered_at=10.0)}), exited(1, 0))
    actions = play.at(1e5)
    actions += play.say(e.HeartbeatsRead({0: heartbeat(0, flags=Flag.FINISHED)})) + play.at(1e6) + play.at(1e7)
    assert play.doing is Doing.RUNNING
    assert not any(isinstance(action, a.KillAll | a.SignalRanks | a.PrepareStandbys) for action in actions)
