"""A submitted run in each state of its Slurm job, with a fake Slurm. tests/clusters has the real one."""

import json
import os
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.client.fake_slurm import fake_slurm

from zrun.cli.launcher import slurm as follower
from zrun.cli.main import main
from zrun.client import Job, slurm_queue, slurm_record
from zrun.client.slurm_queue import QUERY_S
from zrun.core.errors import Exit, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.launch.skim import read_name
from zrun.launch.supervisor.files import hold_lock

__all__ = ["fake_slurm"]
SUBMIT = ["launch", "--on", "slurm", "--detach", "job.yaml"]


@pytest.fixture
def run(fake_slurm, tmp_path, monkeypatch):
    """The run of Slurm job 7."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("job.yaml").write_text("name: gpt2\nrun: train.py\n")
    assert main(SUBMIT) == 0
    return RunFolder(Job.find("7").run_dir)


def begin(run, state, *, fault="crash", **changes):
    slurm_record.write(run, slurm_record.read(run) | {"restarts": 0} | changes)
    run.verdict_file.write_text(
        json.dumps({"state": state, "attempts": [{"attempt": 1}], "incidents": [{"class": fault}]})
    )


def shown_state():
    status = Job.find().status().raw
    return status.get("condition") or status["state"]


@pytest.mark.parametrize(
    ("run_state", "slurm_state", "restarts", "expected"),
    [
        ("PREEMPTED", "RUNNING", 0, "PENDING"),
        ("PREEMPTED", "COMPLETING", 1, "PENDING"),
        ("PREEMPTED", "REQUEUE_HOLD", 1, "PENDING"),
        ("PREEMPTED", "EXPEDITING", 1, "PENDING"),
        ("PREEMPTED", "CONFIGURING", 1, "PENDING"),
        ("PREEMPTED", "TIMEOUT", 0, "PREEMPTED"),
        ("PREEMPTED", None, 0, "UNKNOWN"),
        ("RUNNING", "SUSPENDED", 0, "SUSPENDED"),
        ("RUNNING", "STOPPED", 0, "SUSPENDED"),
        ("RUNNING", "RUNNING", 0, "UNKNOWN"),
        ("RUNNING", "PENDING", 1, "PENDING"),
        ("RUNNING", "NODE_FAIL", 0, "INTERRUPTED"),
        ("RUNNING", None, 0, "UNKNOWN"),
        ("FAILED", "RUNNING", 0, "FAILED"),
        ("FAILED", "PENDING", 1, "PENDING"),
        ("STOPPED", None, 0, "STOPPED"),
        ("SUCCEEDED", "PENDING", 1, "SUCCEEDED"),
    ],
)
def test_a_run_is_live_while_its_slurm_job_may_continue_it(run, fake_slurm, run_state, slurm_state, restarts, expected):
    begin(run, run_state)
    fake_slurm.jobs["7"] |= {"JobState": slurm_state, "Restarts": restarts}
    fake_slurm.answers = slurm_state is not None
    assert shown_state() == expected
    assert Job.find().status().live == (expected in {"PENDING", "UNKNOWN", "SUSPENDED"})


@pytest.mark.parametrize(
    ("slurm_state", "expected"),
    [("SUSPENDED", "if it lost its memory"), ("RUNNING", "if it lost its memory"), ("PENDING", "next allocation")],
)
def test_only_a_waiting_job_is_told_of_its_next_allocation(run, fake_slurm, capsys, slurm_state, expected):
    begin(run, "RUNNING")
    run.verdict_file.write_text(json.dumps({"state": "RUNNING", "resume_point": {"source": "zrun", "step": 5}}))
    fake_slurm.jobs["7"]["JobState"] = slurm_state
    assert main(["status"]) == 0
    assert expected in capsys.readouterr().out


def test_a_viewer_names_a_suspension_as_the_cause_of_silence(run, fake_slurm, capsys):
    begin(run, "RUNNING")
    fake_slurm.jobs["7"]["JobState"] = "SUSPENDED"
    viewer = follower.Viewer(follower.Target(run.job, "gpt2", run), owns_job=False, outside_allocation=True)
    assert viewer._poller.poll_status(0.0) is None
    assert "Slurm job 7: SUSPENDED" in capsys.readouterr().err


def test_a_signal_that_follows_a_stop_is_not_announced_as_a_preemption(run, capsys):
    begin(run, "STOPPING")
    slurm_queue.prevent_requeue(run)
    viewer = follower.Viewer(follower.Target(run.job, "gpt2", run), owns_job=True)
    viewer._stopper._request(("preempt", {}), "SIGTERM: {}")
    assert "SIGTERM: stopping" in capsys.readouterr().err


@pytest.mark.parametrize("old_state", ["STOPPED", "FAILED"])
def test_a_resumed_run_is_live_before_its_coordinator_has_replaced_the_old_verdict(run, fake_slurm, old_state):
    begin(run, old_state)
    (run.root / "resume.json").write_text("{}")
    fake_slurm.jobs["7"]["JobState"] = "RUNNING"
    assert shown_state() == "PENDING"
    assert Job.find().status().live


def test_a_hardware_fault_is_no_end_while_the_job_may_be_requeued(run, fake_slurm):
    begin(run, "FAILED", fault="hardware")
    fake_slurm.jobs["7"]["JobState"] = "RUNNING"
    assert shown_state() == "PENDING"


def test_the_batch_script_itself_sees_the_runs_own_state(run, fake_slurm, monkeypatch):
    begin(run, "PREEMPTED")
    fake_slurm.jobs["7"]["JobState"] = "RUNNING"
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_CLUSTER_NAME", "here")
    assert main(["wait", "--timeout", "1s"]) == Exit.PREEMPTED


@pytest.mark.parametrize("run_state", ["", "PREEMPTED", "STOPPED"])
def test_a_stop_after_scancel_removes_the_token_and_a_resume_makes_a_new_one(run, fake_slurm, capsys, run_state):
    if run_state:
        begin(run, run_state)
    fake_slurm.jobs["7"]["JobState"] = "CANCELLED"
    assert main(["stop"]) == 0
    assert f"already {run_state or 'STOPPED'}" in capsys.readouterr().err
    assert not run.token.exists()
    assert main([*SUBMIT, f"--resume={run.job}"]) == 0
    assert run.token.read_text()


@pytest.mark.parametrize("slurm_state", ["RUNNING", None])
def test_a_stop_leaves_the_token_unless_slurm_reports_the_end(run, fake_slurm, slurm_state):
    begin(run, "FAILED")
    fake_slurm.jobs["7"]["JobState"] = slurm_state
    fake_slurm.answers = slurm_state is not None
    assert main(["stop"]) == 0
    assert run.token.exists()


def test_a_stop_leaves_the_token_to_a_living_supervisor(run, fake_slurm):
    begin(run, "STOPPED")
    fake_slurm.jobs["7"]["JobState"] = "CANCELLED"
    with os.fdopen(hold_lock(run)):
        assert main(["stop"]) == 0
    assert run.token.exists()


def test_a_later_job_with_the_same_id_is_left_alone(run, fake_slurm):
    begin(run, "PREEMPTED")
    fake_slurm.jobs["7"]["AllocNode:Sid"] = "login:200"
    assert not Job.find().stop()
    assert fake_slurm.jobs["7"]["JobState"] == "PENDING"


def test_a_run_of_another_cluster_moves_here_only_by_its_id(run, fake_slurm):
    begin(run, "PREEMPTED", cluster="elsewhere")
    assert (main(["stop"]), main(SUBMIT)) == (Exit.UNREACHABLE, Exit.UNREACHABLE)
    assert fake_slurm.jobs["7"]["JobState"] == "PENDING"

    assert main([*SUBMIT, f"--resume={run.job}"]) == 0
    assert Job.find(run.job).slurm_id == "8"


@pytest.mark.parametrize(("changes", "expected"), [({}, "CANCELLED"), ({"submission": None}, "RUNNING")])
def test_a_stop_cancels_no_allocation_that_may_hold_other_work(run, fake_slurm, changes, expected):
    begin(run, "PREEMPTED", **changes)
    fake_slurm.jobs["7"] |= {"JobState": "RUNNING", "Restarts": "1"}
    assert Job.find().stop()
    assert (shown_state(), fake_slurm.jobs["7"]["JobState"]) == ("STOPPED", expected)


@pytest.mark.parametrize(("has_log", "expected"), [(False, "STOPPED"), (True, "FAILED")])
def test_a_forgotten_job_is_judged_by_its_log_and_asked_for_no_more(run, fake_slurm, tmp_path, has_log, expected):
    log = tmp_path / "gpt2-7.log"
    slurm_record.write(run, slurm_record.read(run) | {"log": str(log)})
    if has_log:
        log.touch()
    fake_slurm.jobs.clear()
    assert shown_state() == expected

    fake_slurm.queries = 0
    assert (shown_state(), fake_slurm.queries) == (expected, 0)


def test_a_cancelled_submission_does_not_hide_the_run_before_it(run, fake_slurm):
    begin(run, "PREEMPTED")
    fake_slurm.jobs.clear()
    assert (main([*SUBMIT, "--fresh"]), main(["stop"]), main(SUBMIT)) == (0, 0, 0)
    assert Job.find("9").id == run.job


def test_no_other_launch_takes_a_queued_run(run, fake_slurm, capsys):
    begin(run, "PREEMPTED")
    assert main(["launch", "job.yaml"]) == Exit.WRONG_USE
    assert main([*SUBMIT, f"--resume={run.job}", "--", "--lr=2"]) == Exit.WRONG_USE
    assert main(["rm", "--unfinished", run.job]) == Exit.WRONG_USE
    assert main([*SUBMIT, "--set", "slurm.time=8h"]) == 0
    assert "keeps the slurm of its submission" in capsys.readouterr().err
    assert len(fake_slurm.scripts) == 1


def test_an_edit_makes_no_second_job_that_would_save_into_the_same_folder(run, fake_slurm, tmp_path):
    job = f"name: shared\ncheckpoint: {{dir: {tmp_path}/saves}}\nrun: train.py"
    Path("job.yaml").write_text(job)
    assert main(SUBMIT) == 0
    Path("job.yaml").write_text(f"{job} --lr=2")
    assert main(SUBMIT) == Exit.WRONG_USE


def test_resume_keeps_a_change_that_was_stopped_in_the_queue(run, fake_slurm):
    begin(run, "PREEMPTED")
    fake_slurm.jobs.clear()
    assert (main([*SUBMIT, "--set", "slurm.time=8h"]), main(["stop"]), main(["resume", "--detach"])) == (0, 0, 0)
    assert "--time=0-08:00:00" in fake_slurm.scripts[2]


def test_the_launch_of_an_array_reads_each_earlier_run_once(run, monkeypatch):
    array = [*SUBMIT, "--set", "slurm.options=--array=1-9:2,20%2"]
    assert main(array) == 0
    read = []
    monkeypatch.setattr("zrun.launch.skim.read_name", lambda folder: read.append(folder) or read_name(folder))
    assert main(array) == 0
    assert len(read) == len(set(read)) == 7


def test_resume_submits_no_batch_script_of_the_users(run, fake_slurm, capsys):
    begin(run, "STOPPED", submission=None)
    fake_slurm.jobs.clear()
    assert main(["resume"]) == Exit.WRONG_USE
    assert f"add --resume={run.job}" in capsys.readouterr().err


def test_polling_backs_off_while_the_job_is_queued(run, fake_slurm, monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(slurm_queue, "time", clock)
    monkeypatch.setattr(slurm_queue, "QUERY_S", QUERY_S)
    asked_at = {}
    for second in range(900):
        clock.now = second
        slurm_queue.look_up(run)
        asked_at.setdefault(fake_slurm.queries, second)
    pauses = [later - earlier for earlier, later in pairwise(asked_at.values())]
    assert (pauses[0], pauses[-1]) == (2, 60)


@pytest.mark.parametrize("passing", [None, "SUSPENDED", "SIGNALING"])
def test_a_job_is_followed_while_it_is_suspended_or_slurm_does_not_answer(run, fake_slurm, monkeypatch, passing):
    states = iter([passing, "TIMEOUT"])

    def move_on(_seconds):
        fake_slurm.jobs["7"]["JobState"] = state = next(states)
        fake_slurm.answers = state is not None

    monkeypatch.setattr(follower, "time", SimpleNamespace(sleep=move_on, strftime=str))
    with pytest.raises(ZrunError, match="job 7: TIMEOUT"):
        follower.follow([run], detach=False, as_json=False)


def test_a_follower_returns_only_when_the_batch_script_has_ended(run, fake_slurm, monkeypatch):
    begin(run, "SUCCEEDED")
    job = fake_slurm.jobs["7"]
    job["JobState"] = "RUNNING"
    states = iter(["COMPLETING", "COMPLETED"])
    clock = SimpleNamespace(sleep=lambda _: job.update(JobState=next(states)), strftime=str)
    monkeypatch.setattr(follower, "time", clock)
    monkeypatch.setattr(follower, "Viewer", lambda *_, **__: SimpleNamespace(run=lambda: 0))
    assert (follower.follow([run], detach=False, as_json=False), job["JobState"]) == (0, "COMPLETED")


def test_a_job_that_slurm_has_forgotten_is_followed_no_more(run, fake_slurm):
    fake_slurm.jobs.clear()
    with pytest.raises(ZrunError, match="job 7: ended"):
        follower.follow([run], detach=False, as_json=False)


def test_sbatchs_variables_count_as_its_options_do(run, fake_slurm, monkeypatch, capsys):
    monkeypatch.setenv("SBATCH_TIMELIMIT", "2:00:00")
    monkeypatch.setenv("SBATCH_MEM_PER_GPU", "64G")
    monkeypatch.setenv("SBATCH_GPUS", "8")
    capsys.readouterr()
    assert main([*SUBMIT, "--fresh"]) == 0
    assert "--mem=" not in fake_slurm.scripts[-1], "sbatch takes one of the two"
    assert "requested" not in capsys.readouterr().err

    monkeypatch.setenv("SBATCH_TIMELIMIT", "15")
    assert main([*SUBMIT, "--fresh"]) == Exit.WRONG_USE
    assert "no time for training" in capsys.readouterr().err
