"""Unedited scripts behave as under plain torchrun, and a restart loses none of their work."""

import json
import re
import subprocess
import sys

import pytest
import torch
from tests.e2e.conftest import SCRIPTS
from tests.support.e2e.environment import RUN_SPECIFIC, STATED
from tests.support.e2e.standbys import agent_log, wait_for_standbys

pytestmark = pytest.mark.extended
UNEDITED = SCRIPTS / "unedited"


def outputs(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in (folder / "out").rglob("*") if path.is_file()}


def test_weights_files_and_environment_equal_torchruns(make_job, tmp_path):
    command = [str(UNEDITED / "run_all.py"), "surroundings", "classifier", "adversarial", "sharded"]
    job = make_job(" ".join(command), restart="max_restarts: 0")
    assert job.run() == 0, job.story()
    assert job.verdict["resume_risks"] == []
    assert "was disabled" not in job.output()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    subprocess.run([*torchrun, "--local-addr=127.0.0.1", *command], cwd=tmp_path, env=job.env, check=True, timeout=200)
    ours, theirs = outputs(job.folder), outputs(tmp_path)
    assert len(theirs) == 12
    assert {name for name, _ in ours.items() ^ theirs.items()} == set()
    for rank in (0, 1):
        ours, theirs = (json.loads((folder / f"env.{rank}").read_text()) for folder in (job.folder, tmp_path))
        different = {name for name, _ in ours.items() ^ theirs.items() if not name.startswith("ZRUN_")}
        assert different <= RUN_SPECIFIC | STATED


@pytest.mark.long
def test_restart_args_resume_a_script_in_a_standby_with_its_seeds_and_logs_intact(make_job):
    job = make_job(
        str(UNEDITED / "resume_flag.py"),
        restart="args: [--resume], max_restarts: 3",
        standby=True,
        extra="watchdog: {step: 5m}\n",
    )
    (job.folder / "hold").touch()
    job.start()
    wait_for_standbys(job, [0, 1])
    (job.folder / "hold").unlink()
    assert job.finish() == 0, job.story()
    assert '"launcher": "standbys' in agent_log(job)
    assert [risk["code"] for risk in job.verdict["resume_risks"]] == ["weights-differ"], "it saves only its step"
    for rank in (0, 1):
        assert (job.folder / f"steps.{rank}").read_text().split() == [str(step) for step in range(1, 16)]
        assert (job.folder / f"stable.0.{rank}").read_text() == (job.folder / f"stable.1.{rank}").read_text()


@pytest.mark.parametrize("strict", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_restart_from_scratch_is_reported_and_the_checkpoint_survives(make_job, strict):
    job = make_job(str(UNEDITED / "resume_flag.py"))
    job.change("checkpoint: {", f"checkpoint: {{strict: {json.dumps(strict)}, ")
    assert (job.run() != 0) is strict, job.story()
    (risk,) = job.verdict["resume_risks"]
    assert risk["code"] == "checkpoint-not-resumed"
    assert str(job.folder / "last.pt") in risk["what"]
    assert torch.load((job.folder if strict else job.run_dir / "preserved/attempt-1") / "last.pt") == {"step": 10}


@pytest.mark.long
def test_training_in_child_processes_is_not_ended_as_a_hang(make_job):
    limits = "watchdog: {setup: 15s, patience: 1s}\n"
    job = make_job(f"{UNEDITED / 'spawns.py'} spawn 20", nproc=1, extra=limits, restart="max_restarts: 0")
    assert job.run() == 0, job.story()
    assert "only crashes are watched" in job.output()


@pytest.mark.long
@pytest.mark.cold
def test_preempted_workers_save_and_resume_as_ranks(make_job):
    job = make_job(str(UNEDITED / "spawns_and_saves.py"), nproc=1)
    launch = job.start()
    job.until("the workers train", (job.folder / "steps.log").exists)
    job.until("the first step is reported", lambda: "began at step 1" in job.output())
    status = job.zrun("status").stdout
    assert re.findall(r"^ +([01]) +\S+ +ok +\d+ ", status, re.MULTILINE) == ["0", "1"], status
    launch.terminate()
    assert job.finish() == 105, job.story()
    saved = torch.load(job.folder / "last.pt")["step"]
    assert job.verdict["script_checkpoint"]["step"] == saved
    assert job.run() == 0, job.story()
    assert (job.folder / "steps.log").read_text().split() == [str(step) for step in range(1, saved + 4)]
    assert job.verdict["attempts"][1]["resumed_step"] == saved
    assert job.verdict["resume_risks"] == []
