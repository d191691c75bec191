"""How long the kill waits for the script's own cleanup, in virtual time."""

import pytest
from tests.support.agent.node_machine import Play, ending, exited, heartbeat, killed

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions.exits.blocks import WRITE_PAUSE_S
from zrun.agent.decisions.exits.last_writes import IDLE_CLEANUP_S, PEER_ERROR_S
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.blocks import BlockStatus
from zrun.wire.order import End, Ending, JobOrder, LaunchPlan, Peer
from zrun.wire.report import Doing

FAULT = Ending(End.KILL, 2.0, "why", keep=True)
CTRL_C = Ending(End.SAVE, 120.0, "why", signal="INT", signalled=True)
IN_COLLECTIVE = {"collectives_entered": 9, "collectives_finished": 8}
AWAITS = {"flags": Flag.AWAITS_PEERS}
TICK_S = 0.25
FOR_EVER_S = 320


def error(rank, *kinds, final=False):
    report = {"kind": RankEventKind.ERROR_REPORT, "final": final, "exception": "ValueError", "at": 1000.0, "step": 3}
    return [e.RankEventRead(rank, note) for note in (report, *({"kind": kind} for kind in kinds))]


def ordered(how=FAULT, blocks=None):
    return e.OrderReceived(JobOrder(ending=how, attempt=1, blocks=blocks))


def in_blocks(*ranks):
    play = Play().running()
    for rank in ranks:
        play.say(*error(rank, RankEventKind.LEAVING))
    assert not killed(play.say(ordered()))
    return play


def on_two_nodes():
    plan = LaunchPlan(1, 0, 2, 2, "m", 29500, [Peer("a"), Peer("b")])
    play = Play()
    play.say(e.OrderReceived(JobOrder(run=plan, attempt=1)), e.ShimReady([]), e.SharedDirChecked(1, None))
    play.say(e.Launched([0, 1]), e.RankSeen(0, 100), e.RankSeen(1, 101))
    play.say(e.HeartbeatsRead({0: heartbeat(0), 1: heartbeat(1)}))
    assert play.doing == Doing.RUNNING
    return play


def seconds_to_kill(play, beats=({}, {}), *, within_s=FOR_EVER_S, stalled=False, **work):
    """Let the ranks go on with these heartbeats and this work. Return None if they outlive `within_s`."""
    began = play.now
    pids = {kind: frozenset(100 + rank for rank in ranks) for kind, ranks in work.items()}
    measured = e.WorkMeasured(**pids, is_storage_stalled=stalled)
    while play.now < began + within_s:
        play.now += TICK_S - 0.2
        read = {rank: heartbeat(rank, watcher_ran_at=play.now, **fields) for rank, fields in enumerate(beats)}
        if killed(play.say(e.HeartbeatsRead(read), measured)):
            return play.now - began
    return None


def about(seconds):
    return pytest.approx(seconds, abs=2 * TICK_S + 0.01)


def warning(play):
    return play.machine.state.record.block_watch.cut


def test_the_error_is_reported_while_the_block_runs_and_the_kill_follows_the_ranks_exit():
    play = in_blocks(0)
    assert seconds_to_kill(play, within_s=20) is None
    assert (play.doing, play.machine.state.failures()[0].exception) == (Doing.FAILED, "ValueError")
    assert not killed(play.say(*error(0, final=True)))
    assert killed(play.say(exited(0, 1)))
    assert warning(play) == ""


@pytest.mark.parametrize(
    ("ranks", "beats", "work", "limit_s", "words"),
    [
        ([0], (AWAITS, IN_COLLECTIVE), {"computing": [0]}, 2, "rank 0: it had waited 2 s"),
        ([0], ({}, {}), {"computing": [1]}, 30, "rank 0: it had been idle for 30 s"),
        ([0], (IN_COLLECTIVE, {}), {}, 30, "idle"),  # the collective was pending before the error
        ([0, 1], (AWAITS, {}), {}, 30, "ranks 0-1: it had been idle"),
        ([0, 1], (AWAITS, AWAITS), {"computing": [0, 1]}, 30, "idle"),
        ([0, 1], (AWAITS, {}), {"computing": [1]}, 300, "it had run for 5 min"),
        ([0], ({}, {}), {"moving_data": [0]}, 300, "it had run for 5 min"),
    ],
)
def test_each_limit_ends_the_blocks_and_says_so(ranks, beats, work, limit_s, words):
    play = in_blocks(*ranks)
    assert seconds_to_kill(play, beats, **work) == about(limit_s)
    assert words in warning(play)


def test_the_wait_for_a_rank_counts_from_its_death():
    play = in_blocks(0, 1)
    assert seconds_to_kill(play, (AWAITS, {}), within_s=20) is None
    play.say(exited(1, signal="SIGKILL"))
    assert seconds_to_kill(play, (AWAITS,)) == about(1.25)


def test_a_block_that_waits_in_vain_does_not_end_one_that_goes_on():
    play = on_two_nodes()
    play.say(*error(0, RankEventKind.LEAVING), *error(1, RankEventKind.LEAVING), ordered())
    assert seconds_to_kill(play, (AWAITS, {}), within_s=20) is None


@pytest.mark.parametrize(("ranks", "writer", "pause_s"), [([0, 1], 1, WRITE_PAUSE_S), ([0], 1, 1.5), ([0], 0, 1.5)])
def test_no_limit_applies_while_any_rank_writes(ranks, writer, pause_s):
    play = in_blocks(*ranks)
    assert seconds_to_kill(play, (AWAITS, {}), writing=[writer]) is None
    assert seconds_to_kill(play, (AWAITS, {})) == about(pause_s)


@pytest.mark.parametrize(
    ("flags", "work", "limit_s"),
    [
        (Flag.IN_SAVE_CALL, {}, None),
        (Flag(0), {"stalled": True}, None),
        (Flag.IN_SAVE_CALL, {"computing": [0]}, 300),  # as on a GPU that hangs
        (Flag.AWAITS_PEERS, {"stalled": True}, 2),
    ],
)
def test_a_block_that_sleeps_in_a_save_or_beside_stalled_storage_is_blocked(flags, work, limit_s):
    assert seconds_to_kill(in_blocks(0), ({"flags": flags}, {}), **work) == (limit_s and about(limit_s))


@pytest.mark.parametrize(
    ("beats", "logger", "limit_s"),
    [
        pytest.param((AWAITS, IN_COLLECTIVE), 1, 2, id="in the training's collective"),
        pytest.param((AWAITS, IN_COLLECTIVE), 0, 2, id="in the cleanup's collective"),
        pytest.param((AWAITS, IN_COLLECTIVE | {"flags": Flag.SAVING}), 1, None, id="in a tracked save"),
        pytest.param(({"flags": Flag.AWAITS_PEERS | Flag.IN_SAVE_CALL}, IN_COLLECTIVE), 0, None, id="in a save's call"),
        pytest.param(({}, IN_COLLECTIVE), 0, None, id="a cleanup that may be waiting for the child"),
        pytest.param((AWAITS, {}), 1, None, id="a rank that may be waiting for the child"),
    ],
)
def test_an_old_childs_slow_writes_are_no_save_while_its_rank_awaits_peers(beats, logger, limit_s):
    work = {"writing": [logger], "logging": [logger], "moving_data": [logger]}
    assert seconds_to_kill(in_blocks(0), beats, **work) == (limit_s and about(limit_s))


def test_the_writes_of_a_rank_that_trains_on_are_no_save():
    play = in_blocks(0)
    assert seconds_to_kill(play, (AWAITS, {}), within_s=10, writing=[1]) is None
    assert seconds_to_kill(play, (AWAITS, {"completed_step": 5}), writing=[1]) == about(0)


def test_a_save_in_a_thread_that_outlasts_the_block_is_not_cut():
    play = in_blocks(0)
    play.say(*error(0, final=True))
    assert seconds_to_kill(play, writing=[0]) is None
    assert seconds_to_kill(play) == about(1.5)


def test_without_a_block_the_writes_at_an_exit_have_a_limit():
    play = Play().running()
    play.say(*error(0, final=True), ordered())
    assert seconds_to_kill(play, writing=[0]) == about(300)


def test_an_error_that_the_block_handles_itself_does_not_end_it():
    play = in_blocks(0)
    assert not killed(play.say(*error(0, RankEventKind.CAUGHT)))
    assert seconds_to_kill(play) == about(30)


@pytest.mark.parametrize(("kinds", "is_block"), [([], True), ([RankEventKind.CAUGHT], False)])
def test_an_except_clause_from_which_the_script_goes_on_delays_nothing(kinds, is_block):
    play = Play().running()
    assert killed(play.say(*error(0, *kinds), exited(1, signal="SIGKILL"), ordered())) != is_block


def test_the_communicators_are_aborted_only_after_the_blocks():
    play = Play().running()
    on_gpus = {rank: heartbeat(rank, flags=Flag.DEVICE_COLLECTIVES, watcher_ran_at=100.0) for rank in (0, 1)}
    assert play.say(e.HeartbeatsRead(on_gpus), *error(0, RankEventKind.LEAVING), ordered()) == []
    assert [type(action) for action in play.at(play.now + 31)] == [a.AbortCommunicators]


@pytest.mark.parametrize("outcome", ["block", "no block", "nothing"])
def test_a_rank_in_a_collective_gets_a_moment_to_notice_that_its_peer_is_gone(outcome):
    play = Play().running()
    waiting = e.HeartbeatsRead({0: heartbeat(0, **IN_COLLECTIVE)})
    assert not killed(play.say(waiting, *error(1, final=True), ordered(), exited(1, 1)))
    assert play.machine.deadline() == pytest.approx(play.now + PEER_ERROR_S)
    if outcome == "no block":
        assert not killed(play.say(*error(0, final=True))), "its exit handlers have not run"
        assert killed(play.say(e.HeartbeatsRead({0: heartbeat(0, flags=Flag.EXIT_HANDLERS_DONE)})))
    else:
        play.say(*(error(0, RankEventKind.LEAVING) if outcome == "block" else []))
        assert killed(play.at(play.now + PEER_ERROR_S + 0.01)) == (outcome == "nothing")


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_rank_that_raises_at_an_exit_on_another_node_runs_its_exit_handlers(is_stuck):
    play = on_two_nodes()
    waiting = e.HeartbeatsRead({0: heartbeat(0, **IN_COLLECTIVE)})
    assert not killed(play.say(waiting, ordered(blocks=BlockStatus(exits=True))))
    assert not killed(play.say(*error(0, final=True), ordered()))
    if is_stuck:
        assert seconds_to_kill(play) == about(IDLE_CLEANUP_S)
    else:
        assert killed(play.say(e.HeartbeatsRead({0: heartbeat(0, flags=Flag.EXIT_HANDLERS_DONE)})))


@pytest.mark.parametrize("has_block", [False, True])
def test_a_save_on_another_node_keeps_these_ranks_alive(has_block):
    elsewhere = BlockStatus(in_block=True, saves=True)
    play = on_two_nodes()
    play.say(*(error(0, RankEventKind.LEAVING) if has_block else []), ordered(blocks=elsewhere))
    assert seconds_to_kill(play, (AWAITS, {})) is None
    assert killed(play.say(ordered()))
    assert bool(warning(play)) == has_block


@pytest.mark.parametrize(("all_in_blocks", "limit_s"), [(True, None), (False, 2)])
def test_a_wait_for_another_node_lasts_only_while_its_ranks_are_in_their_blocks(all_in_blocks, limit_s):
    play = on_two_nodes()
    status = BlockStatus(in_block=True, all_in_blocks=all_in_blocks, works=True)
    play.say(*error(0, RankEventKind.LEAVING), *error(1, RankEventKind.LEAVING), ordered(blocks=status))
    assert seconds_to_kill(play, (AWAITS, AWAITS), within_s=20) == (limit_s and about(limit_s))


@pytest.mark.parametrize(("save_s", "writing", "limit_s"), [(120.0, [0], 120), (120.0, [], 0), (0.0, [0], 0)])
def test_a_stop_meanwhile_spares_only_a_save_and_only_for_its_grace_period(save_s, writing, limit_s):
    play = in_blocks(0)
    seconds_to_kill(play, within_s=1, writing=writing)
    at_once = killed(play.say(ordered(Ending(End.KILL, 2.0, "why", save_s=save_s))))
    assert (0 if at_once else seconds_to_kill(play, writing=writing)) == about(limit_s)


@pytest.mark.parametrize("flags", [Flag.HANDED_OVER, Flag(0)], ids=["after zrun's save", "without one"])
def test_after_ctrl_c_an_export_outlasts_the_grace_period(flags):
    play = Play().running()
    beats = ({"flags": flags}, {"flags": flags})
    seconds_to_kill(play, beats, within_s=1)
    play.say(ordered(CTRL_C))
    assert seconds_to_kill(play, beats, writing=[0]) is None
    assert seconds_to_kill(play, beats, computing=[0]) == about(WRITE_PAUSE_S + 0.75)
    assert "stop_grace was over" in warning(play)


AT_TERMINAL = Ending(End.SAVE, 120.0, "why", signal="INT", signalled=True, spares_work=True)


def interrupted(flags, how):
    play = Play().running()
    beats = ({"flags": flags}, {"flags": flags})
    seconds_to_kill(play, beats, within_s=1)
    play.say(ordered(how))
    return play, beats


@pytest.mark.parametrize("flags", [Flag.HANDED_OVER, Flag(0)], ids=["after zrun's save", "without one"])
@pytest.mark.parametrize("work", ["computing", "moving_data", "printing"])
def test_after_ctrl_c_at_a_terminal_the_grace_period_counts_from_the_last_work(flags, work):
    play, beats = interrupted(flags, AT_TERMINAL)
    for _ in range(4):
        assert seconds_to_kill(play, beats, within_s=100) is None
        assert seconds_to_kill(play, beats, within_s=1, **{work: [0]}) is None
    assert seconds_to_kill(play, beats) == about(120.75)


@pytest.mark.parametrize(("how", "work"), [(AT_TERMINAL, {}), (CTRL_C, {"printing": [0], "computing": [0]})])
def test_an_idle_script_and_a_launchers_ranks_keep_their_grace_period(how, work):
    play, beats = interrupted(Flag.HANDED_OVER, how)
    assert seconds_to_kill(play, beats, **work) == about(120)


@pytest.mark.parametrize("request_order", [Ending(End.KILL, 2.0, "why"), CTRL_C], ids=["Ctrl-C", "a stop"])
def test_a_further_request_ends_a_script_that_keeps_working(request_order):
    play, beats = interrupted(Flag.HANDED_OVER, AT_TERMINAL)
    assert seconds_to_kill(play, beats, computing=[0]) is None
    assert killed(play.say(ordered(request_order))) or seconds_to_kill(play, beats, within_s=2, computing=[0])


@pytest.mark.parametrize("stop", [ending(1, End.SAVE, 120.0), ordered(Ending(End.SAVE, 120.0, "why", signalled=True))])
def test_a_stop_and_a_preemption_keep_their_grace_period(stop):
    play = Play().running()
    beats = ({"flags": Flag.HANDED_OVER}, {"flags": Flag.HANDED_OVER})
    seconds_to_kill(play, beats, within_s=1)
    play.say(stop)
    assert seconds_to_kill(play, beats, writing=[0]) == about(120)
