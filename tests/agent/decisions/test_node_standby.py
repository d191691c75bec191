"""When a node starts and drops standbys."""

from tests.support.agent.node_machine import Play, ending, exited, heartbeat, order

from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions.background import TRIES, UNSEEN_S
from zrun.agent.decisions.node import NodeMachine
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.wire.order import End, JobOrder, LaunchPlan, Peer
from zrun.wire.report import Doing


def warm_play() -> Play:
    play = Play()
    play.machine = NodeMachine("toy", "a", e.SpecChanged(setup=False, setup_s=None, exit_s=60.0, standby_bytes=2 << 30))
    return play


def step(play: Play, *completed: int) -> list[a.NodeAction]:
    return play.say(
        e.HeartbeatsRead({rank: heartbeat(rank, completed_step=done) for rank, done in enumerate(completed)})
    )


def prepared(out: list[a.NodeAction]) -> int:
    return sum(isinstance(action, a.PrepareStandbys) for action in out)


def running() -> Play:
    play = warm_play()
    play.say(order(1), e.ShimReady([]), e.Launched([0, 1]), e.RankSeen(0, 100), e.RankSeen(1, 101))
    step(play, 0, 0)
    return play


def test_standbys_are_made_once_every_rank_has_made_a_step() -> None:
    play = running()
    assert not prepared(step(play, 1, 0))
    assert prepared(step(play, 1, 1)) == 1
    assert not prepared(step(play, 2, 2))


def test_standbys_exist_only_while_the_memory_budget_has_room() -> None:
    play = running()
    play.say(e.HostMemoryChanged(standbys_fit=False))
    assert not prepared(step(play, 1, 1))
    assert prepared(play.say(e.HostMemoryChanged())) == 1
    assert play.say(e.HostMemoryChanged(standbys_fit=False)) == [], "they are using that room themselves"
    assert play.say(e.HostMemoryChanged(standbys_given_up=True)) == [a.DropStandbys("training needs their memory")]
    assert not prepared(step(play, 2, 2))


def test_a_launch_waits_until_the_memory_that_was_given_up_is_free() -> None:
    play = warm_play()
    waiting = play.say(e.HostMemoryChanged(freeing=True), order(1), e.ShimReady([]))
    assert not any(isinstance(action, a.StartTorchrun) for action in waiting)
    assert [type(action) for action in play.say(e.HostMemoryChanged())] == [a.StartTorchrun]


def test_standbys_start_later_for_a_script_without_visible_steps() -> None:
    play = running()
    assert not prepared(play.at(play.now + UNSEEN_S - 1))
    assert prepared(play.at(play.now + 2)) == 1


def test_without_standbys_in_the_job_file_none_are_made() -> None:
    assert not prepared(step(Play().running(), 1, 1))


def test_multi_node_jobs_have_standbys_too() -> None:
    play = warm_play()
    plan = LaunchPlan(
        attempt=1, node_rank=0, nnodes=2, nproc=2, master_addr="m", master_port=0, peers=[Peer("a"), Peer("b")]
    )
    play.say(e.OrderReceived(JobOrder(run=plan, attempt=1)), e.ShimReady([]), e.Launched([0, 1]))
    play.say(e.RankSeen(0, 100), e.RankSeen(1, 101))
    assert prepared(step(play, 0, 0) + step(play, 1, 1)) == 1


def hurried(out):
    return sum(isinstance(action, a.HurryStandbys) for action in out)


def test_standbys_hurry_from_the_fault_on_and_not_only_once_the_ranks_have_ended():
    play = running()
    step(play, 1, 1)
    assert hurried(play.say(ending(1, End.KILL, keep=True))) == 1
    assert not hurried(play.at(play.now + 1))


def test_standbys_take_no_time_from_the_save_at_a_preemption():
    play = running()
    step(play, 1, 1)
    assert not hurried(play.say(ending(1, End.SAVE)))


def test_a_lost_standby_is_replaced_but_not_forever() -> None:
    play = running()
    made = prepared(step(play, 1, 1))
    for number in range(20):
        out = play.say(e.StandbyLost(0, "wandb"))
        assert isinstance(out[0], a.DropStandbys)
        made += prepared(out) + prepared(step(play, number + 2, number + 2))
    assert made == TRIES


def test_standbys_that_are_too_large_are_dropped_with_a_notice() -> None:
    play = running()
    step(play, 1, 1)
    assert play.say(e.StandbyReady(0, 1 << 30)) == []
    assert [type(action) for action in play.say(e.StandbyReady(1, 3 << 30))] == [a.DropStandbys]
    assert not prepared(step(play, 2, 2))
    assert "3072 MiB, more than standby.max_memory (2048 MiB)" in play.machine.state.record.warnings[0]


def test_the_next_attempt_makes_new_ones() -> None:
    play = running()
    step(play, 1, 1)
    play.say(exited(1, signal="SIGKILL"), ending(1, End.KILL), e.CleanupFinished([]))
    play.say(order(2), e.Launched([0, 1]), e.RankSeen(0, 102), e.RankSeen(1, 103))
    assert prepared(step(play, 0, 0) + step(play, 1, 1)) == 1


def test_after_the_shims_death_they_are_made_again() -> None:
    play = running()
    step(play, 1, 1)
    play.say(e.ShimLost(), e.ShimReady([]))
    play.say(order(2), e.Launched([0, 1]), e.RankSeen(0, 102), e.RankSeen(1, 103))
    assert prepared(step(play, 0, 0) + step(play, 1, 1)) == 1


def spare(attempt: int = 1) -> e.OrderReceived:
    plan = LaunchPlan(attempt=attempt, node_rank=0, nnodes=1, nproc=2, master_addr="", master_port=0, peers=[])
    return e.OrderReceived(JobOrder(attempt=attempt, spare=plan))


def kinds(out: list[a.NodeAction]) -> list[type]:
    return [type(action) for action in out]


def test_a_spare_starts_standbys_once_and_promotes_them_when_it_gets_a_node_rank() -> None:
    play = warm_play()
    assert kinds(play.say(spare(), spare())) == [a.EnsureShim]
    assert kinds(play.say(e.ShimReady([]), e.StandbyReady(0, 1 << 30), spare(2))) == [a.PrepareSpare]
    assert play.doing == Doing.IDLE
    assert kinds(play.say(order(3))) == [a.StartTorchrun]
    play.say(e.Launched([0, 1]), e.RankSeen(0, 100), e.RankSeen(1, 101))
    assert prepared(step(play, 0, 0) + step(play, 1, 1)) == 1


def test_a_former_spare_ends_its_standbys_but_losing_a_node_rank_does_not() -> None:
    play = warm_play()
    play.say(spare(), e.ShimReady([]))
    assert kinds(play.say(e.OrderReceived(JobOrder(attempt=1)))) == [a.DropStandbys]
    assert kinds(play.say(spare())) == [a.PrepareSpare]
    play.say(order(2))
    assert a.DropStandbys not in kinds(play.say(ending(2, End.KILL), e.CleanupFinished([])))
    assert play.doing == Doing.IDLE
    assert a.PrepareSpare not in kinds(play.say(spare(2)))
    assert kinds(play.say(e.OrderReceived(JobOrder(attempt=2, release=True)), spare(2))) == [a.Release]


def test_a_spare_starts_no_standbys_before_setup_or_when_they_are_disabled() -> None:
    play = warm_play()
    play.machine.state.setup = True
    assert play.say(spare()) == []
    assert Play().say(spare()) == []


def test_a_spare_replaces_lost_standbys_and_shims_a_limited_number_of_times() -> None:
    play = warm_play()
    play.say(spare(), e.ShimReady([]))
    assert kinds(play.say(e.StandbyLost(1, ""))) == [a.DropStandbys, a.PrepareSpare]
    assert kinds(play.say(e.ShimLost())) == [a.EnsureShim]
    refused = Failure(-1, "a", FailureKind.LAUNCH, 1.0, message="no process can be made")
    asked = [action for _ in range(20) for action in play.say(e.LaunchRefused(refused))]
    assert len(asked) == TRIES - 4
    assert (play.doing, play.kinds()) == (Doing.IDLE, [])


def test_a_spare_whose_shim_could_not_be_started_asks_again_for_its_ranks() -> None:
    play = warm_play()
    refused = Failure(-1, "a", FailureKind.LAUNCH, 1.0, message="no process can be made")
    play.say(spare(), *[e.LaunchRefused(refused)] * TRIES)
    assert kinds(play.say(order(2))) == [a.EnsureShim]
