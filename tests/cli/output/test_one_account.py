"""The console, status, top, dashboard data, notifications, events and verdict tell the same facts.

The real job machine plays each fault, and every view is rendered from its state.
"""

import json
import re
import time
import traceback
from dataclasses import replace

import pytest
from msgspec import structs
from tests.decisions.playbook import (
    After,
    Playbook,
    asks,
    committed,
    ended,
    fails,
    goes_on,
    heard,
    killed,
    raised,
    running,
    silent,
    spec_of,
    started,
    submitted,
    suspects,
    verified,
)
from tests.support.cli.views import as_json, render
from tests.support.decisions.hardware import BATCH, ECC, all_report, error, fail, with_spares
from tests.support.decisions.heartbeats import row

from zrun.cli.launcher.follow import Viewer
from zrun.client.lookup import Target
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.rows import RowFlag
from zrun.core.resume_advice import OBSERVED
from zrun.core.states import FaultClass
from zrun.decisions.events import AttemptStarted
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.notifications import list_notifications
from zrun.decisions.views.status import job_view
from zrun.spec.job import Restart, Torchrun

OOM = "CUDA out of memory. Tried to allocate 2.00 GiB. " + "Of the allocated memory much is reserved. " * 12
STOPPED = "rank 1 stopped by a signal (phase step, step 61)"
REFUSED = "zrun does not resume this loop: main.noise differs"
HOST_OOM = "DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 GB. " + "Error code 12. " * 30


def resume(play, step=50):
    return all_report(play, "running").given(started(play.job.attempt, step))


def twice(play, failure):
    return fail(resume(fail(play, failure)), failure)


def lose_node(play):
    return all_report(play.given(silent("b"), After(2)), "idle")


def lose_node_twice(play):
    for _ in range(2):
        lose_node(resume(play)).given(heard("b", "idle", play.job.attempt), After(60))
    return play


def hang(play):
    return all_report(
        play.given(structs.replace(suspects(1, provable=True), roll_call=STOPPED), After(4)), "idle"
    ).given(After(10))


def preempt(play):
    play.given(heard("b", "running", 1, leaving_in_s=30.0), heard("a", "idle", 1))
    return play.given(heard("b", "idle", 1, leaving_in_s=30.0))


FAULTS = {
    FaultClass.CRASH: ("killed by SIGKILL", lambda: fail(with_spares(), killed(1))),
    FaultClass.HANG: ("stopped by a signal", lambda: hang(with_spares())),
    FaultClass.NODE: ("lost contact with b", lambda: lose_node(with_spares())),
    FaultClass.MEMBERSHIP: ("lost contact with b", lambda: lose_node_twice(with_spares(""))),
    FaultClass.PREEMPTION: ("b leaves within 30 s", lambda: preempt(with_spares())),
    FaultClass.OOM: ("out of memory", lambda: fail(with_spares(), error("b", OOM))),
    FaultClass.POISON: ("bad sample", lambda: twice(with_spares(""), error("b"))),
    FaultClass.DISK: ("No space left", lambda: fail(with_spares(), error("b", "No space left on device"))),
    FaultClass.HARDWARE: ("uncorrectable ECC", lambda: fail(with_spares(), error("b", ECC))),
    FaultClass.OUTAGE: ("Stale file", lambda: fail(with_spares(), error("b", "Stale file handle", outage="storage"))),
    FaultClass.REFUSAL: (REFUSED, lambda: fail(with_spares(), error("b", REFUSED, code=ErrorCode.LOOP_REFUSED))),
}


@pytest.mark.parametrize("fault", [one for one in FaultClass if one not in {FaultClass.SETUP, FaultClass.EXIT}])
def test_all_views_agree_on_a_fault_that_the_job_survives(fault, capsys):
    cause, play_fault = FAULTS[fault]
    play = resume(play_fault())
    assert (play.job.state, play.job.incidents[-1].fault) == ("RUNNING", fault)
    views = render(play, capsys)
    assert [name for name, text in views.items() if cause not in text] == []
    assert [name for name, text in views.items() if "step 50" not in text] == ["incidents"]
    lost = play.job.incidents[-1].steps_lost
    assert f"{lost} steps lost" in views["incidents"].splitlines()[-2]
    assert f"{lost} steps lost" in views["top"]
    assert f"'steps_lost': {lost}" in views["webhook"].splitlines()[-1]
    assert "NodeHeard" not in views["events"]
    for name in ("console", "events"):
        assert views[name].count(cause) <= len(play.job.incidents), views[name]
    if fault is FaultClass.POISON:
        assert [name for name, text in views.items() if BATCH not in text or "skipped" not in text] == ["incidents"]
        assert [name for name, text in views.items() if "poison" in text] == ["dashboard"]  # whose data is JSON


def test_all_views_agree_on_a_failed_setup(capsys):
    play = Playbook()
    failure = Failure(-1, "a", FailureKind.SETUP, 1.0, message="pip exited with code 1")
    fails(play.given(submitted(play.spec), heard("a"), heard("a", "setup", 1)), 1, failure)
    views = render(play, capsys)
    assert [name for name, text in views.items() if "pip exited with code 1" not in text] == ["console"]
    assert "RECOVERING" not in views["console"]  # it prints the verdict instead
    assert views["verdict"].count("pip exited") == 1
    assert "'step'" not in views["webhook"]
    assert "step 0" not in views["top"]


def test_a_live_hang_has_one_rank_line_and_collective_everywhere(capsys):
    call = "1 of 2 ranks in all_reduce #166; rank 1 missing (phase step, step 61)"
    suspicion = structs.replace(suspects(1), roll_call=call, collective="all_reduce #166")
    play = running().given(suspicion, After(1), structs.replace(suspicion, where="train.py:12"), After(28.9))
    play.now += 0.5  # long enough for a notification, and the patience has not fired yet
    waiting = row(0, 61, collectives_entered=219)
    rows = [replace(waiting, flags=waiting.flags | RowFlag.IN_COLLECTIVE), row(1, 61)]
    views = render(play, capsys, rows, {0: [GroupPosition(0, 166, "all_reduce", 4, is_inside_collective=True)]})
    for name in ("console", "status", "incidents", "top", "dashboard", "webhook", "events"):
        assert "train.py:12" in views[name], name
        assert "all_reduce #166" in views[name] or name == "incidents", name  # that list has one line for each
        assert "#219" not in views[name], name
    for name in ("status", "top"):
        assert "ETA" not in views[name]
        states = [line.split() for line in views[name].splitlines() if line.split()[:2] in (["0", "a"], ["1", "a"])]
        assert [cells[2] == "hung" for cells in states] == [False, True]
    assert views["console"].count("suspected") == 1
    assert "watchdog.patience" in views["console"]
    assert "watchdog.patience" in " ".join(play.given(After(5)).job.incidents[0].verdict.because)


def test_a_proved_hang_is_announced_with_the_line_that_its_stacks_give_later(capsys):
    stopped = Failure(1, "a", FailureKind.ENDED_BY_US, 1.0, where="train.py:37")
    play = running().given(verified(1, 60), suspects(1, provable=True), After(3.5))
    assert "waiting for the workers" in play.job.reason
    fails(play, 1, stopped, step=60)
    (line,) = [line for line in render(play, capsys)["console"].splitlines() if "RECOVERING" in line]
    assert "at train.py:37" in line


def test_a_fault_that_has_failed_the_job_is_not_survived_after_a_resume(capsys):
    play = goes_on(fails(running().given(verified(1, 20)), 1, killed(0, step=21), step=20), 2, 10).given(
        verified(2, 60)
    )
    play = goes_on(fails(play, 2, raised(1), step=60).given(After(100)), 3, 50)
    assert fails(play, 3, raised(1), step=60).job.state == "FAILED"
    goes_on(play.given(asks("resume")), 4, 50).given(verified(4, 100), heard("a", "finished", 4))
    rows = dict(line.split(maxsplit=1) for line in render(play, capsys)["verdict"].splitlines())
    assert play.job.state == "SUCCEEDED"
    assert rows["survived"] == "rank 0 was killed by SIGKILL"
    assert rows["faults"].startswith("rank 1 raised ValueError")


def test_a_rank_that_advances_waits_for_nothing(capsys):
    """Its last sample has caught it inside a collective, as many do."""
    sampled = row(0, 61)
    views = render(running(), capsys, [replace(sampled, flags=sampled.flags | RowFlag.IN_COLLECTIVE), row(1, 61)])
    assert [name for name in ("status", "top") if "all_reduce" in views[name]] == []


def test_a_short_pause_is_recorded_but_not_announced(capsys):
    play = running().given(suspects(1), After(3), suspects(1, cleared=True, blind_s=5.5), heard("a", "finished", 1))
    views = render(play, capsys)
    assert "false alarm" in views["incidents"]
    for word in ("suspected", "hang", "progress again"):
        assert word not in views["console"] + views["status"] + views["verdict"] + views["webhook"]


def test_a_restart_is_notified_at_its_first_step_and_not_while_the_script_loads(capsys):
    play = fails(running().given(verified(1, 24)), 1, killed(1, step=25), step=24)
    play.given(heard("a", "running", 2), After(5), AttemptStarted(2, 0, None), After(60))
    views = render(play, capsys)
    assert views["webhook"] == ""
    assert "steps lost" not in views["incidents"]
    (message,) = list_notifications(play.given(started(2, 20)).job, play.now)
    assert "restarted at step 20" in message.text
    assert (message.facts["steps_lost"], round(message.facts["recovered_s"])) == (4, 65)


def test_a_script_that_resumes_unseen_has_no_step_and_no_loss(capsys):
    play = goes_on(fails(running().given(verified(1, 24)), 1, killed(1, step=25), step=24), 2, None)
    (message,) = list_notifications(play.job, play.now)
    assert "restarted after rank 1" in message.text
    assert message.facts.keys().isdisjoint({"step", "steps_lost"})
    assert "restore unknown, first step unknown, repeated steps unknown" in render(play, capsys)["incidents"]


def test_the_parts_of_a_cost_add_up():
    play = running().given(After(120), verified(1, 61), ended("a", 1, killed(1, step=62), age_s=0.5))
    play.given(heard("a", "failed", 1, step=61), After(2), heard("a", "idle", 1, step=61), heard("a", "running", 2))
    play.given(After(30), structs.replace(started(2, 50), restore_s=4.0, first_step_s=6.0))
    (incident,) = job_view(play.job, play.now, {})["incidents"]
    expected = {"detection_s": 0.5, "teardown_s": 2, "waiting_s": 0, "setup_s": 20, "restore_s": 4, "first_step_s": 6}
    assert incident["cost"] == pytest.approx({**expected, "repeated_s": 11 * 2.0}, abs=0.1)
    assert sum(expected.values()) == pytest.approx(incident["detected_s"] + incident["recovered_s"], abs=0.1)


def test_running_out_of_memory_is_told_once_with_advice_on_memory(capsys):
    play = running().given(committed(1, 50), verified(1, 60))
    for attempt, batch in enumerate([BATCH, BATCH, "e0-s000062-0"], 1):
        failure = raised(0, "RuntimeError", message=HOST_OOM, batch=batch)
        play.given(heard("a", "running", attempt), started(attempt, 50), ended("a", attempt, failure))
        fails(play, attempt, failure, replace(failure, rank=1), step=60).given(After(60))
    views = render(play, capsys)
    assert [one.fault for one in play.job.incidents] == ["oom"] * 3
    assert views["console"].count("tried to allocate") == 2  # the third ends the job, and is in the verdict
    assert f"batch {BATCH} is skipped" in views["console"]
    assert views["verdict"].count("tried to allocate") == 1
    for name in ("verdict", "status", "webhook", "dashboard"):
        assert "not just one batch needs too much memory" in views[name], name
        assert "give the job more memory" in views[name], name
        assert views[name].count("zrun resume") == views[name].count("to continue after that, run `zrun resume"), name


@pytest.mark.parametrize(
    ("failure", "advice"),
    [
        (raised(1, "RuntimeError"), "fix the error at train.py:10"),
        (error("a", OOM, 1), "use less GPU memory"),
        (killed(1), "zrun resume"),
    ],
)
def test_the_advice_fits_the_cause(failure, advice, capsys):
    play = running().given(verified(1, 60))
    while not play.job.has_ended:
        goes_on(fails(play, play.job.attempt, failure, step=60).given(After(100)), play.job.attempt, 50)
    assert render(play, capsys)["verdict"].splitlines()[-1].split(maxsplit=1)[1].startswith(advice)


@pytest.mark.parametrize(("failed_ranks", "suffix"), [([1], " [on rank 1]"), ([0, 1], ""), (range(64), "")])
def test_a_checkpoint_exception_is_headlined_by_its_real_error(failed_ranks, suffix, capsys):
    from torch.distributed.checkpoint.api import CheckpointException

    from zrun.watch.errors.report import describe

    cause = (RuntimeError("Missing key: head.bias.\nIts second line"), traceback.extract_stack()[-20:])
    report = describe(CheckpointException("read", dict.fromkeys(failed_ranks, cause)))
    failures = [raised(rank, report["exception"], message=report["message"]) for rank in (0, 1)]
    views = render(fails(running(spec_of(restart=Restart(policy="never"))), 1, *failures), capsys)
    for name in ("console", "verdict", "status", "webhook", "dashboard"):
        assert f"CheckpointException: RuntimeError: Missing key: head.bias.{suffix}" in views[name], name
    assert "dict_keys" not in views["console"] + views["verdict"] + views["status"]


@pytest.mark.parametrize(
    "failure",
    [
        raised(1, "OSError", message="[Errno 28] No space left on device"),
        raised(1, message="a long message " * 30),
        raised(1, message="a line\n" * 100),
    ],
    ids=["full-disk", "long-error", "many-lines"],
)
def test_each_suggested_command_names_the_job(failure, capsys):
    play = running(spec_of(restart=Restart(policy="never"))).given(verified(1, 60))
    text = " ".join(" ".join(render(fails(play, 1, failure, step=60), capsys).values()).split())
    assert set(re.findall(r"`zrun (?:resume|incidents|status) ?([^`]*)`", text)) == {play.job.job}


def test_a_rank_that_has_finished_is_neither_a_cause_nor_a_result_of_another_ranks_error(capsys):
    finished = Failure(1, "a", FailureKind.EARLY, 0.5, exit_code=0)
    play = running(spec_of(restart=Restart(policy="never"))).given(verified(1, 60))
    verdict = render(fails(play, 1, finished, raised(0), step=60), capsys)["verdict"]
    assert "rank 0 raised ValueError" in verdict
    assert "rank 1" not in verdict


@pytest.mark.parametrize("spec", [{"observe": True}, {"restart": Restart(policy="never")}])
def test_a_job_that_will_not_restart_is_not_called_recovering(spec, capsys):
    views = render(fails(running(spec_of(**spec)), 1, killed(1)), capsys)
    assert "STOPPING: rank 1 was killed by SIGKILL" in views["console"]
    assert "RECOVERING" not in views["console"] + views["events"]


@pytest.mark.parametrize("error", ["ModuleNotFoundError", "ValueError"])
def test_a_script_that_cannot_start_is_not_called_recovering(error, capsys):
    play = Playbook()
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1))
    views = render(fails(play, 1, *(raised(rank, error, step=0, phase="setup") for rank in (0, 1))), capsys)
    assert "decided   not retried" in views["verdict"]
    assert "RECOVERING" not in views["console"]


@pytest.mark.parametrize(("failure", "recoveries"), [(raised(1), 1), (killed(1), 2)], ids=["fails", "restarts"])
def test_a_second_fault_without_progress_is_called_a_recovery_only_if_it_is_one(failure, recoveries, capsys):
    play = goes_on(fails(running().given(verified(1, 60)), 1, failure, step=60), 2, 50)
    console = render(fails(play, 2, failure, step=60), capsys)["console"]
    assert (play.job.restarts + (not play.job.has_ended), console.count("RECOVERING: rank 1")) == (
        recoveries,
        recoveries,
    )


@pytest.mark.parametrize(("steps", "wait_s", "shown"), [(60, 0, True), (0, 4.9, False), (0, 5.1, True)])
def test_a_cause_is_held_back_only_briefly_and_never_after_progress(steps, wait_s, shown, capsys):
    play = running().given(verified(1, steps), ended("a", 1, killed(1, step=steps + 1)))
    play.given(heard("a", "failed", 1, step=steps))
    console = render(play.given(After(wait_s)), capsys)["console"]
    assert ("RECOVERING: rank 1" in console, "waiting for the workers" in console) == (shown, wait_s > 5)


@pytest.mark.parametrize("stage", ["RECOVERING", "STARTING"])
def test_a_line_that_was_held_back_has_the_time_at_which_its_stage_began(stage, capsys, monkeypatch):
    play = running().given(ended("a", 1, killed(1, step=1)), heard("a", "failed", 1, step=0))
    if stage == "STARTING":
        play.given(heard("a", "idle", 1), After(10), heard("a", "running", 2))
    viewer, status = Viewer(Target(play.job.job, "", None), owns_job=True), as_json(job_view(play.job, play.now, {}))
    noon = time.mktime((2026, 1, 1, 12, 0, 0, 0, 0, -1))
    for now in (0.0, 6.0):
        monkeypatch.setattr(time, "time", lambda now=now: noon + now)
        viewer._show(decode_status(status), now)
        lines = capsys.readouterr().err.splitlines()
        assert bool(lines) == bool(now)
    assert {line.split(": ")[1] for line in lines if line.startswith("zrun: ")} == {f"12:00:00 {stage}"}


@pytest.mark.parametrize("max_restarts", [0, 5])
def test_a_cause_is_printed_once_if_a_second_rank_fails_before_the_first_poll(max_restarts, capsys):
    play = running(spec_of(restart=Restart(max_restarts=max_restarts))).given(verified(1, 60), ended("a", 1, raised(0)))
    viewer = Viewer(Target(play.job.job, "", None), owns_job=True)
    for event in (ended("a", 1, raised(0), raised(1)), After(2)):
        viewer._show(decode_status(as_json(job_view(play.given(event).job, play.now, {}))), play.now)
    assert capsys.readouterr().err.count("bad sample") == 1


def test_a_hang_is_printed_once_although_its_source_line_comes_later(capsys):
    play = running().given(verified(1, 60), structs.replace(suspects(1, provable=True), where=None), After(4))
    fails(play, 1, Failure(1, "a", FailureKind.HUNG, 1.0, where="train.py:12"), step=60)
    assert render(play, capsys)["console"].count("RECOVERING: rank 1 was stopped") == 1


def test_a_hang_says_how_long_it_lasted_and_not_only_when_it_was_noticed(capsys):
    stall = structs.replace(suspects(1, blind_s=2.0), roll_call="no progress for 2.0 s", own_code=True, timeout_s=1800)
    play = running().given(verified(1, 60), stall, After(610))
    views = render(resume(all_report(play, "idle")), capsys)
    assert [name for name, text in views.items() if "ended after 10m 02s" not in text] == []


@pytest.mark.parametrize("work", [None, verified(1, 3), committed(1, 0)])
def test_a_resume_is_offered_only_if_there_is_something_to_resume(work, capsys):
    play = Playbook(spec_of(torchrun=Torchrun(), restart=Restart(max_restarts=0)))
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1), *([started(1), work] if work else []))
    advice = render(fails(play, 1, raised(1, step=0)), capsys)["verdict"].splitlines()[-1]
    assert ("run the same command" in advice, "--resume" in advice) == (True, work == committed(1, 0))


@pytest.mark.parametrize("torchrun", [Torchrun(), None])
@pytest.mark.parametrize("request_", ["stop", "preempt"])
@pytest.mark.parametrize("session", [False, True])
def test_a_run_that_was_only_observed_is_resumed_only_from_a_sessions_checkpoint(torchrun, request_, session, capsys):
    play = running(spec_of(observe=True, torchrun=torchrun)).given(verified(1, 60), *[committed(1, 50)] * session)
    views = render(play.given(asks(request_), heard("a", "idle", 1)), capsys)
    advice = views["verdict"].splitlines()[-1]
    assert ("--resume" in advice or "zrun resume" in advice) == session
    assert [OBSERVED in views[name] for name in ("verdict", "status", "dashboard")] == [not session] * 3


@pytest.mark.parametrize("observe", [False, True])
@pytest.mark.parametrize("request_", ["stop", "preempt"])
def test_a_resume_under_observe_warns_before_the_first_step_that_nothing_is_restored(request_, observe, capsys):
    play = running(spec_of(observe=observe)).given(verified(1, 60), asks(request_), heard("a", "idle", 1))
    assert "restores nothing" not in render(play, capsys)["console"]
    play.given(asks("resume"), heard("a", "idle", 1), heard("a", "running", 2))
    assert play.job.attempt == 2
    assert render(play, capsys)["console"].count("warning: --observe restores nothing") == observe


@pytest.mark.parametrize(
    ("then", "unresolved"),
    [
        ((asks("stop"), heard("a", "idle", 1)), True),
        ((asks("preempt"), heard("a", "idle", 1)), True),
        ((asks("restart"), heard("a", "idle", 1), heard("a", "running", 2), heard("a", "finished", 2)), True),
        ((suspects(1, cleared=True, blind_s=22.5), After(1), asks("stop"), heard("a", "idle", 1)), False),
        ((heard("a", "finished", 1),), False),
    ],
    ids=["stopped", "preempted", "restarted", "continued", "finished"],
)
def test_a_stall_is_called_a_pause_only_if_the_ranks_went_on(then, unresolved, capsys):
    play = running().given(verified(1, 60), suspects(1), After(20), *then)
    assert play.job.has_ended
    views = render(play, capsys)
    for name in ("status", "incidents", "verdict"):
        assert ("suspected hang: rank 1 stalled" in views[name], "pause" in views[name]) == (
            unresolved,
            not unresolved,
        ), name


@pytest.mark.parametrize("fails_too", [False, True])
def test_a_rank_that_zrun_ended_for_a_stop_has_not_failed(fails_too, capsys):
    ends = [Failure(rank, "a", FailureKind.ENDED_BY_US, 1.0, exit_code=143) for rank in (0, 1)]
    play = running().given(verified(1, 60), asks("stop"), ended("a", 1, ends[0], raised(1) if fails_too else ends[1]))
    rows = [row(rank, 61, flags=RowFlag.FAILED) for rank in (0, 1)]
    views = render(play.given(heard("a", "idle", 1)), capsys, rows)
    states = [line.split()[2] for line in views["status"].splitlines() if line.split()[1:2] == ["a"]]
    assert states == ["ended", "failed" if fails_too else "ended"]
    page = json.loads(views["dashboard"])["now"]
    assert [one["state"] == "failed" for one in page["rows"]] == [False, fails_too]
    assert [one["rank"] for one in page["ranks"]["unwell"]] == [1] * fails_too


def test_a_job_that_is_over_promises_neither_restarts_nor_steps(capsys):
    play = fails(running().given(verified(1, 60)), 1, raised(1), step=60)
    assert "restarts left" in render(play, capsys)["status"]
    play.given(After(10), heard("a", "running", 2), asks("stop"), heard("a", "idle", 2))
    status = render(play, capsys)["status"]
    assert "attempt 2: stopped, no step, " in status
    assert "restarts left" not in status


def test_the_step_after_the_last_one_is_not_counted(capsys):
    play = running().given(verified(1, 50))
    assert "steps 1-50" in render(play, capsys, [row(0, 51), row(1, 51)])["status"]
    assert "steps 1-50" in render(fails(play, 1, killed(1, step=51), step=50), capsys)["verdict"]


@pytest.mark.parametrize(
    "then",
    [(), (heard("a", "running", 2, term_seen=True),), (ended("a", 2, killed(0)),), (heard("a", "finished", 2),)],
    ids=["nothing", "preempted", "crashes", "finishes"],
)
@pytest.mark.parametrize("attached_late", [False, True])
def test_the_resume_is_printed_once_however_soon_the_job_moves_on(then, attached_late, capsys):
    play = fails(running().given(verified(1, 60)), 1, killed(1), step=60).given(After(10), heard("a", "running", 2))
    viewer = Viewer(Target(play.job.job, "", None), owns_job=True)
    if not attached_late:
        viewer._show(decode_status(as_json(job_view(play.job, play.now, {}))), play.now)
    play.given(started(2, 50), *then)
    for _ in range(2):
        viewer._show(decode_status(as_json(job_view(play.job, play.now, {}))), play.now)
    assert (play.job.state == "RUNNING") == (not then)
    expected = 0 if attached_late and then else 1
    assert capsys.readouterr().err.count("RUNNING: attempt 2 resumed at step 50") == expected
