"""Decisions that depend on scontrol's answer, with a fake scontrol. tests/clusters has the real one."""

import math
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
from tests.launch.supervisor.fake_scontrol import AWAY, GONE, scontrol

from zrun.cli.launcher import allocation
from zrun.core.errors import Exit
from zrun.core.run_dir import RunFolder
from zrun.formats import requeue_hold
from zrun.launch.job_file import JobFile
from zrun.launch.supervisor import batch_host, slurm_job
from zrun.spec.job import JobSpec

CANCELLED = "JobId=7 JobState=COMPLETING Reason=None Restarts=0"


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (CANCELLED, "stop"),
        (f"JobId=8 JobState=RUNNING\n{CANCELLED} PreemptTime=None Comment=a Reason=TimeLimit", "stop"),
        (f"{CANCELLED} PreemptTime=2026-01-01T00:00:00", "preempt"),
        (CANCELLED.replace("None", "TimeLimit"), "preempt"),
        (CANCELLED.replace("=0", "=1"), "preempt"),
        (CANCELLED.replace("COMPLETING", "RUNNING"), "preempt"),
        ("", "preempt"),
    ],
)
def test_only_scancel_stops_a_run(tmp_path, monkeypatch, answer, expected):
    scontrol(tmp_path, monkeypatch, (answer, 0))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm_job, "URGENT_S", 60.0)
    assert slurm_job.request_for_term() == expected


@pytest.mark.parametrize(
    ("answer", "fenced"),
    [(("JobId=7 JobState=TIMEOUT", 0), True), (GONE, True), ((CANCELLED, 0), False), (AWAY, False)],
)
def test_next_job_gives_up_the_old_nodes_only_if_slurm_ended_them(tmp_path, monkeypatch, make_run, answer, fenced):
    scontrol(tmp_path, monkeypatch, answer)
    folder = make_run("gpt2-0000aa", state="RUNNING")
    folder.slurm_job.write_text("7 0\n")
    choice = JobFile(
        folder.root.parent, JobSpec("gpt2", ["train.py"]), fresh=False, slurm=slurm_job.SlurmJob("8")
    ).choose()
    assert (choice.folder, choice.was_killed_by_slurm) == (folder, fenced)


@pytest.mark.parametrize(
    ("fault", "steps", "excluded"),
    [("hardware", [5, 5], ["n2"]), ("hardware", [5, 5, 5], []), ("hardware", [5, 6, 7], ["n3"]), ("crash", [5], [])],
)
def test_hardware_requeues_need_progress(monkeypatch, make_run, fault, steps, excluded):
    asked = []
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm_job, "requeue_without", lambda _, node: asked.append(node))
    attempts = [{"attempt": n, "last_step": step} for n, step in enumerate(steps, 1)]
    incidents = [{"attempt": n, "class": fault, "node": f"n{n}"} for n, _ in enumerate(steps, 1)]
    allocation.code_for_slurm(Exit.FAILED, make_run("a-0000aa", state="FAILED", attempts=attempts, incidents=incidents))
    assert asked == excluded


@pytest.mark.parametrize(
    ("answer", "seconds"),
    [
        (("JobId=7 RunTime=23:58:30 TimeLimit=1-00:00:00", 0), 90),
        (("JobId=7 RunTime=00:02:05 TimeLimit=00:02:00", 0), -5),
        (("JobId=7 RunTime=00:00:01 TimeLimit=UNLIMITED", 0), math.inf),
        (("JobId=7 RunTime=INVALID TimeLimit=00:02:00", 0), None),
        (AWAY, None),
    ],
)
def test_the_time_left_is_the_limit_less_the_run_time(tmp_path, monkeypatch, answer, seconds):
    scontrol(tmp_path, monkeypatch, answer)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm_job, "URGENT_S", 60.0)
    assert slurm_job.seconds_left() == seconds


@pytest.mark.parametrize(("terminal", "expected"), [(False, "7.0"), (True, "")])
def test_a_step_is_interactive_only_if_it_has_the_terminal(terminal, expected):
    master, slave = os.openpty()
    attach = f"open({os.ttyname(slave)!r}, 'r+b', 0); " * terminal  # a session's first terminal becomes its own
    code = f"{attach}from zrun.launch.supervisor.slurm_job import step; print(step())"
    variables = os.environ | {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_PTY_PORT": "4000"}
    shown = subprocess.check_output([sys.executable, "-c", code], env=variables, start_new_session=True, text=True)
    os.close(master), os.close(slave)
    assert shown.strip() == expected


@pytest.mark.parametrize(
    ("changes", "requeued"),
    [
        ({}, ["7"]),
        ({"ArrayJobId": "5"}, ["5_2"]),
        ({"BatchHost": "n3"}, []),
        ({"JobState": "COMPLETING"}, []),
        ({"JobState": "COMPLETING", "ResizeTime": "noon", "ExitCode": "0:9"}, ["7"]),
        ({"JobState": "COMPLETING", "ResizeTime": "noon", "ExitCode": "0:0"}, []),
        ({"JobState": "COMPLETING", "ExitCode": "0:9"}, []),
        ({"Restarts": "1"}, []),
        ({"NodeList": "unreadable"}, []),
    ],
)
def test_a_node_requeues_only_a_job_from_which_slurm_has_removed_the_batch_host(
    monkeypatch, tmp_path, changes, requeued
):
    commands = []

    def run(*command):
        commands.append(command)
        return SimpleNamespace(stdout="n2\nn3\n" if command[-1] == "n[2-3]" else "")

    facts = {"JobState": "RUNNING", "Restarts": "0", "BatchHost": "n1", "NodeList": "n[2-3]"}
    monkeypatch.setattr(batch_host, "describe", lambda _: facts | changes)
    monkeypatch.setattr(batch_host, "run", run)
    batch_host.requeue_if_lost(slurm_job.SlurmJob("7", array_task="2"), RunFolder(tmp_path), was_signalled=True)
    assert [command[2] for command in commands if command[1] == "requeue"] == requeued


@pytest.mark.parametrize("end", ["released", "expired", "signalled"])
def test_the_requeue_waits_until_no_surviving_node_holds_it(monkeypatch, tmp_path, end):
    commands = []

    def run(*command):
        commands.append(command[1])
        return SimpleNamespace(stdout="n2\nn3\n")

    facts = {"JobState": "RUNNING", "Restarts": "0", "BatchHost": "n1", "NodeList": "n[2-3]"}
    monkeypatch.setattr(batch_host, "describe", lambda _: facts)
    monkeypatch.setattr(batch_host, "run", run)
    folder = RunFolder(tmp_path)
    for node in ("n1", "n3"):
        folder.node(node).mkdir()
        requeue_hold.renew(folder, node)
    batch_host.requeue_if_lost(slurm_job.SlurmJob("7"), folder)
    assert "requeue" not in commands
    assert requeue_hold.renew(folder, "n3"), "the agent learns of the requeue"

    if end == "released":
        requeue_hold.release(folder, "n3")
    elif end == "expired":
        os.utime(folder.node("n3") / "requeue-hold", (0, 0))
    batch_host.requeue_if_lost(slurm_job.SlurmJob("7"), folder, was_signalled=end == "signalled")
    assert commands[-1] == "requeue"


@pytest.mark.parametrize(
    ("state", "config", "expected"),
    [
        ("COMPLETING", "KillWait    = 45 sec", 45),
        ("RUNNING TimeLimit=01:00:00 RunTime=00:59:00", "KillWait = 45 sec", 105),
        ("RUNNING TimeLimit=01:00:00 RunTime=01:05:00", "KillWait = 45 sec", None),
        ("RUNNING TimeLimit=UNLIMITED", "KillWait = 45 sec", None),
        ("COMPLETING", "", None),
    ],
)
def test_the_kill_comes_kill_wait_after_the_end_of_the_job(tmp_path, monkeypatch, state, config, expected):
    scontrol(tmp_path, monkeypatch, (f"JobId=7 JobState={state}", 0), (config, 0))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm_job, "URGENT_S", 60.0)
    monkeypatch.setattr(slurm_job, "time", SimpleNamespace(monotonic=lambda: 0.0))
    assert slurm_job.seconds_until_kill() == expected
