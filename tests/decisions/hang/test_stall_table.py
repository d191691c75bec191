"""When each kind of stall is named and ended on default settings, in each phase, loop and size of job.

The jobs are an hour old, have a tracker, and have survived a pause of 9 s. A stall in the set-up begins the job.
"""

import itertools
import random

import pytest
from tests.support.decisions.hangs import Watch, row
from tests.support.decisions.stalls import LINE, NEVER, StallingJob

from zrun.core.ipc.heartbeat import Phase
from zrun.decisions.views.notifications import list_notifications
from zrun.spec.job import Watchdog

MINUTE = 60.0
KINDS = ("cycle", "kernel", "link", "first-collective", "locked", "idle", "server", "child", "busy", "blocked")
NEEDS_PEERS = {"cycle", "link", "first-collective"}
WORK = {"busy", "blocked"}
CELLS = [
    pytest.param(kind, phase, loop, ranks, id=f"{kind}-{phase.label}-{loop}-{ranks}")
    for kind, phase, loop, ranks in itertools.product(
        KINDS, (Phase.SETUP, Phase.STEP, Phase.EVAL, Phase.SAVE), ("plain", "trainer", "session"), (1, 2)
    )
    if ranks > 1 or kind not in NEEDS_PEERS
]


def aged(loop="plain", ranks=2, **options):
    job = StallingJob(loop, ranks, **options).train(30 * MINUTE)
    assert job.stall("idle", lasts_s=9.0).ended_s == NEVER
    return job.train(30 * MINUTE)


def job_in(phase, loop, ranks):
    return StallingJob(loop, ranks) if phase is Phase.SETUP else aged(loop, ranks)


def bare_s(job):
    """When torchrun would end the stall."""
    return job.bare_s if job.ranks > 1 else NEVER


def wanted_end_s(kind, phase, job):
    """Return the earliest and the latest time at which zrun should end the stall."""
    bare = bare_s(job)
    in_step = phase is Phase.STEP
    if kind == "cycle":
        return 30, 32
    if phase is Phase.SETUP and job.ranks == 1:
        return NEVER, NEVER
    if kind in WORK:
        if job.ranks == 1:
            return (30 * MINUTE, 31 * MINUTE) if in_step else (75 * MINUTE, 76 * MINUTE)
        return (bare, bare + 5) if in_step else (30 * MINUTE, 32 * MINUTE)
    awaits_own_queue = kind == "kernel" and job.ranks == 1
    if in_step and job.loop == "session" and kind in {"kernel", "link", "first-collective", "locked"}:
        return (170, 180) if awaits_own_queue else (30, 35)
    if in_step and job.loop == "session" and kind == "idle":  # a restart would lose next to nothing
        return 10 * MINUTE - 5, 10 * MINUTE + 10
    if kind in {"kernel", "link", "locked"} and phase is not Phase.SETUP:
        return 170, 180
    if in_step and kind in {"idle", "first-collective"}:  # what a restart would lose: 15 min since the last save
        return min(bare, 15 * MINUTE) - 5, min(bare, 15 * MINUTE) + 10
    return min(bare, 30 * MINUTE) - 1, min(bare, 30 * MINUTE) + 1


@pytest.mark.parametrize("loop", ["plain", "trainer", "session"])
def test_one_gpu_may_take_minutes_for_its_queue_even_if_a_restart_is_cheap(loop):
    assert StallingJob(loop, 1).train(20.0).stall("kernel", lasts_s=150.0).ended_s == NEVER
    assert 170 <= StallingJob(loop, 1).train(20.0).stall("kernel").ended_s <= 180


@pytest.mark.parametrize("loop", ["plain", "trainer", "session"])
@pytest.mark.parametrize(("ranks", "lasts_s"), [(1, 25 * MINUTE), (2, 9 * MINUTE)])
def test_a_long_queue_of_kernels_is_work(loop, ranks, lasts_s):
    outcome = StallingJob(loop, ranks).train(20.0).stall("queue", lasts_s=lasts_s)
    assert outcome.ended_s == NEVER
    assert "busy" in outcome.lines[0]


@pytest.mark.parametrize(("kind", "phase", "loop", "ranks"), CELLS)
def test_a_stall_is_named_within_a_minute_and_ends_on_time(kind, phase, loop, ranks):
    job = job_in(phase, loop, ranks)
    outcome = job.stall(kind, phase)
    earliest_s, latest_s = wanted_end_s(kind, phase, job)
    assert earliest_s <= outcome.ended_s <= latest_s
    assert min(outcome.named_s, outcome.ended_s) <= MINUTE
    if kind == "cycle":
        assert job.job.incidents[-1].suspected.provable
        return

    assert outcome.announced_s == pytest.approx(outcome.ended_s, abs=2)
    assert LINE in outcome.lines[0]
    if kind in WORK:
        [line] = outcome.lines
        assert ("is busy" if kind == "busy" else "is blocked") in line
    else:
        assert outcome.ended_s <= bare_s(job) + 1
        assert f"`zrun restart {job.job.job}`" in outcome.lines[0]
        assert not any("`zrun restart" in line for line in outcome.lines[1:]), "a repeat gives only what has changed"
        assert ("NCCL_P2P_DISABLE" in outcome.lines[0]) is (kind == "first-collective")


@pytest.mark.parametrize(("kind", "phase", "loop", "ranks"), CELLS)
def test_the_healthy_counterpart_goes_on(kind, phase, loop, ranks):
    job = job_in(phase, loop, ranks)
    earliest_s, _ = wanted_end_s(kind, phase, job)
    outcome = job.stall(kind, phase, lasts_s=min(0.95 * earliest_s, 3 * 60 * MINUTE))
    assert outcome.ended_s == NEVER
    assert job.job.open_incident is None
    assert not {"patience", "busy"} & job.job.timers.keys()


def test_an_idle_stall_is_repeated_at_growing_intervals():
    lines = aged("trainer").stall("idle", Phase.SAVE).lines
    ages = [line.split("no progress for ")[-1].split(";")[0].split()[0] for line in lines]
    assert ages == ["45s", "2m", "5m", "12m"]


@pytest.mark.parametrize("kind", ["busy", "printing", "blocked"])
def test_a_long_save_gets_one_line_and_no_incident_and_the_next_gets_no_line(kind):
    job = aged()
    first = job.stall(kind, Phase.SAVE, lasts_s=25 * MINUTE)
    assert (first.ended_s, first.incidents, len(first.lines)) == (NEVER, 0, 1)
    assert [message for message in list_notifications(job.job, job.play.now) if message.on == "hang"] == []
    assert job.train(MINUTE).stall(kind, Phase.SAVE, lasts_s=25 * MINUTE).lines == []


def test_earlier_work_in_a_phase_does_not_delay_the_naming_of_an_idle_rank_but_earns_its_wait():
    job = aged()
    job.stall("busy", Phase.SAVE, lasts_s=5 * MINUTE)
    outcome = job.stall("idle", Phase.SAVE)
    assert outcome.named_s <= MINUTE
    assert 10 * MINUTE < outcome.ended_s <= 15 * MINUTE


@pytest.mark.parametrize(
    ("kind", "phase"),
    [("kernel", Phase.STEP), ("locked", Phase.STEP), ("kernel", Phase.EVAL), ("first-collective", Phase.SETUP)],
)
def test_earlier_work_lengthens_no_wait_for_a_kernel_or_a_lock(kind, phase):
    job = job_in(phase, "plain", 2)
    job.stall("busy", phase, lasts_s=8 * MINUTE)
    outcome = (job if phase is Phase.SETUP else job.train(30 * MINUTE)).stall(kind, phase)
    assert outcome.named_s <= MINUTE
    assert outcome.ended_s == pytest.approx(job_in(phase, "plain", 2).stall(kind, phase).ended_s, abs=2)


def test_work_that_zrun_has_ended_lengthens_no_wait_for_a_kernel():
    job = aged()
    assert job.stall("busy").ended_s < NEVER
    assert job.restart().train(60 * MINUTE).stall("kernel").ended_s <= 3 * MINUTE


def test_a_pause_that_was_partly_idle_lengthens_the_wait_for_a_kernel():
    job = aged()
    job.stall("idle", lasts_s=3 * MINUTE, works_s=MINUTE)
    assert job.train(30 * MINUTE).stall("kernel").ended_s == pytest.approx(9 * MINUTE, rel=0.06)


@pytest.mark.parametrize(("kind", "is_certain"), [("blocked", True), ("driver", False)])
def test_only_evidence_puts_a_blocked_rank_in_a_file_system(kind, is_certain):
    job = aged()
    outcome = job.stall(kind)
    assert outcome.ended_s == pytest.approx(job.bare_s, abs=5)
    assert ("blocked in a file system" in outcome.lines[0]) is is_certain
    assert ("GPU's driver" in outcome.lines[0]) is not is_certain


def test_a_save_that_works_and_then_waits_is_suspected_only_the_first_time():
    job = aged()
    assert job.stall("idle", Phase.SAVE, lasts_s=5 * MINUTE, works_s=2 * MINUTE).incidents == 1
    second = job.train(MINUTE).stall("idle", Phase.SAVE, lasts_s=5 * MINUTE, works_s=2 * MINUTE)
    assert (second.incidents, second.lines) == (0, [])


def test_a_save_that_has_worked_beyond_the_timeout_may_still_pause():
    assert aged().stall("idle", Phase.SAVE, lasts_s=20 * MINUTE, works_s=12 * MINUTE).ended_s == NEVER


def test_a_save_that_hangs_after_some_work_ends_at_the_timeout():
    assert aged().stall("idle", Phase.SAVE, works_s=2 * MINUTE).ended_s == pytest.approx(10 * MINUTE, abs=1)


@pytest.mark.parametrize("kind", ["idle", "server"])
def test_a_huge_timeout_does_not_disarm_the_watchdog(kind):
    job = aged("trainer", timeout_s=180_000_000.0, saves=False)
    assert job.stall(kind).ended_s == pytest.approx(30 * MINUTE, abs=1)


def test_a_wait_gets_the_timeout_of_its_own_group_and_not_that_of_a_side_group():
    job = aged()
    job.detector.group_timeouts = {1: (3720.0, 600.0), 2: (3721.0, 1800.0)}
    job.detector.collective_wait_limit = StallingJob(timeout_s=1800.0).detector.collective_wait_limit
    assert job.stall("idle", Phase.EVAL).ended_s == pytest.approx(10 * MINUTE, abs=1)


@pytest.mark.parametrize("kind", ["kernel", "link", "locked"])
def test_a_job_that_would_start_over_gets_the_timeout_of_its_group(kind):
    assert aged(saves=False).stall(kind).ended_s == pytest.approx(10 * MINUTE, abs=2)


@pytest.mark.parametrize(("kind", "ranks"), [("kernel", 2), ("kernel", 1), ("idle", 1), ("busy", 1)])
def test_a_stall_that_returns_at_its_step_gets_as_long_as_without_zrun(kind, ranks):
    job = aged("trainer", ranks)
    step = job.step
    assert job.stall(kind).ended_s < bare_s(job)
    job.restart().train(0.4 * (step - job.step))
    assert job.step == step
    outcome = job.stall(kind)
    assert outcome.ended_s == pytest.approx(bare_s(job), abs=2)
    assert ("zrun will not end the attempt" in outcome.lines[0]) is (ranks == 1)


@pytest.mark.parametrize(("kind", "pause_s"), [("kernel", 150.0), ("idle", 500.0)])
def test_a_survived_pause_earns_three_times_its_length(kind, pause_s):
    job = aged()
    assert job.stall(kind, lasts_s=pause_s).ended_s == NEVER
    assert job.train(30 * MINUTE).stall(kind).ended_s == pytest.approx(3 * pause_s, rel=0.06)


def test_pauses_that_zrun_has_ended_earn_three_times_their_length_up_to_ten_minutes():
    job = aged("session")
    ends = []
    for number in range(5):
        job.line = f"train.py:{number}"
        ends.append(job.stall("link").ended_s)
        job.restart().train(10 * MINUTE)
    assert ends == pytest.approx([33, 98, 295, 600, 600], rel=0.1)


def ends_at_one_place(job, kind, count=4):
    ends = []
    for _ in range(count):
        ends.append(job.stall(kind).ended_s)
        job.restart().train(70 * MINUTE)
    return ends


@pytest.mark.parametrize(
    ("loop", "ranks", "timeout_s", "minutes"),
    [
        ("session", 1, None, [10, 30, 90, 90]),
        ("trainer", 2, 7200.0, [15, 30, 90, 90]),
        ("trainer", 2, 2400.0, [15, 30, 40, 40]),
        ("session", 2, None, [10, 10, 10, 10]),
    ],
)
def test_a_stall_that_returns_at_its_place_gets_30_and_then_90_minutes(loop, ranks, timeout_s, minutes):
    ends = ends_at_one_place(aged(loop, ranks, timeout_s=timeout_s), "idle")
    assert ends == pytest.approx([MINUTE * wanted for wanted in minutes], rel=0.06)


def test_work_at_one_line_is_one_place_whichever_function_its_stack_shows():
    job = aged("plain", 1)
    ends = []
    for number in range(3):
        job.call = f"library.function_{number}"
        ends += ends_at_one_place(job, "busy", count=1)
    assert ends == pytest.approx([30 * MINUTE, 30 * MINUTE, 90 * MINUTE], rel=0.06)


def test_another_library_function_below_the_same_line_is_another_place():
    job = aged("session", 1)
    ends_at_one_place(job, "idle", count=1)
    job.call = "library.other"
    assert job.stall("idle").ended_s == pytest.approx(10 * MINUTE, abs=10)


@pytest.mark.parametrize("kind", ["kernel", "locked", "batch"])
def test_a_kernel_a_lock_or_a_batch_gets_no_more_time_at_its_place(kind):
    ends = ends_at_one_place(aged("session", timeout_s=7200.0), kind)
    assert ends == pytest.approx([600] * 4 if kind == "batch" else [33, 98, 295, 600], rel=0.1)


@pytest.mark.parametrize(("loop", "ranks"), [("session", 2), ("trainer", 2), ("trainer", 1), ("plain", 1)])
def test_a_worker_that_deadlocks_on_the_same_batch_gets_no_longer_than_the_first_time(loop, ranks):
    job = aged(loop, ranks)
    step = job.step
    first_s = job.stall("locked").ended_s
    job.restart().train(0.4 * (step - job.step))
    job.step = step
    assert job.stall("locked").ended_s <= max(first_s + 1, 47 * (loop == "session"))


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_sessions_requests_get_the_time_of_a_wait_on_purpose(ranks):
    job = aged("session", ranks)
    assert job.stall("requests").ended_s == pytest.approx(min(bare_s(job), 30 * MINUTE), abs=2)


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_session_whose_server_pauses_for_a_minute_at_random_steps_is_never_restarted(ranks):
    job = aged("session", ranks)
    chance = random.Random(0)
    for _ in range(20):
        assert job.stall("idle", lasts_s=MINUTE).ended_s == NEVER
        job.train(chance.uniform(5.0, 600.0))


@pytest.mark.parametrize(
    ("watchdog", "kind", "phase", "ended_s"),
    [
        (Watchdog(patience_s=20.0), "busy", Phase.STEP, 22),
        (Watchdog(patience_s=20.0), "idle", Phase.SAVE, 30 * MINUTE + 20),
        (Watchdog(patience_s=900.0), "kernel", Phase.STEP, 902),
        (Watchdog(save_s=3600.0), "idle", Phase.SAVE, 3600),
        (Watchdog(explicit_defaults=["save"]), "idle", Phase.SAVE, 30 * MINUTE),
        (Watchdog(save_s=3600.0), "kernel", Phase.SAVE, 3600),
        (Watchdog(step_s=1200.0), "kernel", Phase.STEP, 1200),
        (Watchdog(collective_s=400.0), "kernel", Phase.STEP, 400),
        (Watchdog(on_hang="notify"), "kernel", Phase.STEP, NEVER),
    ],
)
def test_what_the_user_has_set_decides(watchdog, kind, phase, ended_s):
    outcome = StallingJob(watchdog=watchdog).train(60 * MINUTE).stall(kind, phase)
    assert outcome.ended_s == pytest.approx(ended_s, rel=0.06)
    assert min(outcome.named_s, outcome.ended_s) <= MINUTE


def test_a_wait_for_the_members_of_a_new_process_group_is_ended():
    assert StallingJob(ranks=1).stall("joins", Phase.SETUP).ended_s == pytest.approx(30 * MINUTE, abs=2)


@pytest.mark.parametrize(("phase", "timeout_s"), [(Phase.STEP, 1800.0), (Phase.EXIT, None)])
def test_a_wait_in_zruns_own_exchange_after_the_training_has_no_timeout_without_zrun(phase, timeout_s):
    found = Watch(ranks=2).named([row(0, 50.0, phase=Phase.SAVE), row(1, 50.0, phase=phase, is_in_meeting=True)])
    assert (found.ranks, found.stall.bare_timeout_s) == ([0], timeout_s)


def test_a_set_up_limit_that_the_user_has_set_ends_a_stall_for_which_no_rank_waits():
    outcome = StallingJob(ranks=1, watchdog=Watchdog(setup_s=120.0)).stall("idle", Phase.SETUP)
    assert outcome.ended_s == pytest.approx(12 * MINUTE, abs=2)
