"""When a process group that the script has started fails, hangs, or is the script's own business."""

import math

import pytest
from tests.support.agent.node_machine import Play, exited, heartbeat, order

from zrun.agent.decisions import events as e
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.report import Doing

WAITING = {"collectives_entered": 5, "collectives_finished": 4}
NO_STEP = {"step": 0, "completed_step": 0}


def script(flags=Flag.REPLACED, **more):
    return e.HeartbeatsRead({0: heartbeat(0, flags=flags, **(NO_STEP | more))})


def members(*beats, group=1):
    return e.MembersRead(group, {rank: heartbeat(rank, **beat) for rank, beat in enumerate(beats)})


def note(kind, **fields):
    return e.RankEventRead(0, {"kind": kind, "at": 999.0, **fields})


def raised(**fields):
    return note(RankEventKind.ERROR_REPORT, exception="ValueError", where="train.py:7", final=True, **fields)


def sent(name, sender=100):
    return note(RankEventKind.SIGNAL_SENT, pid=201, name=name, sender=sender)


def ended(rank, code=None, signal=None):
    return e.MemberExited(e.RankExited(rank, 200 + rank, code, signal, 1000.0, []))


def pids(play):
    return [worker.pid for worker in play.machine.state.record.ranks.values()]


def failures(play):
    return [(failure.pid, failure.kind) for failure in play.machine.state.failures()]


@pytest.fixture
def play():
    play = Play()
    play.say(order(1), e.ShimReady([]), e.Launched([0]), e.RankSeen(0, 100), script())
    play.say(e.MemberJoined(1, "port", 2, 0, 200))
    assert pids(play) == [100]
    play.say(e.MemberJoined(1, "port", 2, 1, 201), members({}, {}))
    assert pids(play) == [200, 201]
    return play


@pytest.mark.parametrize(
    "events",
    [
        [ended(1, signal="SIGKILL")],
        [ended(1, signal="SIGSEGV"), sent("SIGTERM"), ended(0, signal="SIGTERM")],
        [sent("SIGUSR1"), ended(1, signal="SIGTERM")],
        [sent("SIGTERM"), ended(1, signal="SIGKILL")],
        [ended(1), ended(1, signal="SIGKILL")],
        [note(RankEventKind.COMMAND_STARTED), ended(1, signal="SIGSEGV")],
    ],
    ids=["kill", "crash", "after a message", "seen late", "status comes late", "crash beside a command"],
)
def test_a_killed_rank_fails_a_script_that_succeeds(play, events):
    play.say(*events, exited(0, 0))
    assert (play.doing, failures(play)) == (Doing.FAILED, [(201, FailureKind.SIGNALED)])


@pytest.mark.parametrize(
    "before",
    [
        sent("SIGKILL"),
        sent("SIGKILL", sender=200),
        sent("SIGKILL", sender=201),
        note(RankEventKind.SIGNAL_SENT, pid=0, name="SIGKILL", sender=100),
        note(RankEventKind.COMMAND_STARTED),
        note(RankEventKind.LEFT_GROUP, sender=201),
        members(NO_STEP, NO_STEP),
        members({}, {"flags": Flag.FINISHED}),
        e.SpecChanged(setup=False, setup_s=None, exit_s=math.inf),
    ],
    ids=["script", "peer", "itself", "killpg", "command", "has left", "no training", "finished", "observed"],
)
def test_other_kills_are_left_to_the_script(play, before):
    play.say(before, ended(1, signal="SIGKILL"), ended(0, 0), exited(0, 0), e.CleanupFinished([]))
    assert (play.doing, failures(play)) == (Doing.FINISHED, [])


def test_a_later_command_does_not_make_a_fault_of_an_earlier_ones_kill(play):
    play.say(note(RankEventKind.COMMAND_STARTED), ended(1, signal="SIGKILL"))
    play.say(note(RankEventKind.COMMAND_STARTED, at=1003.0))
    assert failures(play) == []


@pytest.mark.parametrize(("last_seen", "is_fault"), [(999, False), (997, True)])
def test_a_kill_may_be_a_commands_for_as_long_as_that_runs(play, last_seen, is_fault):
    play.say(note(RankEventKind.COMMAND_STARTED, at=990.0))
    play.say(*(e.CommandSeen(1, unix) for unix in range(991, last_seen + 1)), ended(1, signal="SIGKILL"))
    assert bool(failures(play)) is is_fault


@pytest.mark.parametrize("sees_signal", [True, False])
def test_a_rank_that_continues_after_a_pause_can_hang_and_crash(play, sees_signal):
    play.say(members(WAITING, {"watcher_ran_at": play.now}), sent("SIGSTOP"))
    play.at(play.now + 60)
    assert play.machine.state.record.reported_group.is_idle
    play.say(sent("SIGCONT") if sees_signal else members(WAITING, {"watcher_ran_at": play.now}))
    assert not play.machine.state.record.reported_group.is_idle
    play.say(ended(1, signal="SIGSEGV"))
    assert failures(play) == [(201, FailureKind.SIGNALED)]


def test_a_rank_that_kills_itself_is_a_fault_once_a_peer_misses_it(play):
    play.say(sent("SIGKILL", sender=201), ended(1, signal="SIGKILL"), raised(sender=200))
    assert (201, FailureKind.SIGNALED) in failures(play)


def test_a_ranks_error_counts_only_if_the_script_fails(play):
    play.say(raised(sender=201), ended(1, 1), sent("SIGTERM"), ended(0, signal="SIGTERM"))
    assert failures(play) == []
    play.say(exited(0, 1))
    assert failures(play) == [(201, FailureKind.RAISED)]


def test_zruns_own_conclusion_in_the_script_stands(play):
    play.say(raised(sender=201), ended(1, 1), raised(code="resume-refused"))
    assert failures(play) == [(100, FailureKind.RAISED)]


def test_an_old_error_is_a_warning_and_explains_no_later_failure(play):
    play.say(raised(sender=201), ended(1, 1), ended(0, 0))
    play.at(play.now + 6)
    assert "rank 1 raised ValueError at train.py:7" in play.machine.state.record.warnings[0]
    play.say(raised())
    assert failures(play) == [(100, FailureKind.RAISED)]


def test_ranks_that_wait_for_a_failed_one_fail_a_script_that_waits_for_them(play):
    play.say(raised(sender=201), ended(1, 1), members(WAITING, {}))
    play.at(play.now + 31)
    assert failures(play) == []
    play.say(script(Flag.AWAITS_CHILDREN))
    assert failures(play) == [(201, FailureKind.RAISED)]


@pytest.mark.parametrize(
    ("events", "is_idle"),
    [
        ([members(NO_STEP, NO_STEP | WAITING), script(Flag.AWAITS_CHILDREN)], True),
        ([members(NO_STEP | WAITING, NO_STEP | WAITING)], False),
        ([members({}, WAITING)], False),
        ([members({}, {"flags": Flag.IN_LOADER})], False),
        ([], True),
        ([script(Flag.AWAITS_CHILDREN)], False),
        ([members(WAITING, {}), sent("SIGSTOP")], True),
    ],
    ids=["server", "early deadlock", "late rank", "loader", "awaits orders", "script waits too", "paused"],
)
def test_an_idle_group_is_told_from_one_that_may_hang(play, events, is_idle):
    play.say(*events)
    assert play.machine.state.record.reported_group.is_idle is is_idle


def test_the_training_is_reported_and_not_a_server_beside_it(play):
    play.say(e.MemberJoined(2, "other", 1, 0, 300), members(NO_STEP, group=2))
    assert pids(play) == [200, 201]
    play.say(script(completed_step=1))
    assert pids(play) == [100]


def test_trained_ranks_may_rest_while_the_script_waits_for_a_later_group(play):
    play.say(e.MemberJoined(2, "other", 1, 0, 300), members(NO_STEP, group=2), script(Flag.AWAITS_CHILDREN))
    assert pids(play) == [200, 201]
    assert play.machine.state.record.reported_group.is_idle
    play.say(e.MemberExited(e.RankExited(0, 300, 0, None, 1000.0, [])))
    assert not play.machine.state.record.reported_group.is_idle
