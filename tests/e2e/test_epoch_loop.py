"""The epoch-loop example survives faults, and ends as the script without zrun does under torchrun."""

import json
import re

import pytest
from tests.e2e.conftest import ROOT
from tests.support.e2e.torchrun import torchrun

EXAMPLE = ROOT / "examples" / "epochs"
STOP_AND_KILL = """
import time

def fault(run):
    place = (os.environ["ZRUN_ATTEMPT"], dist.get_rank(), run.step)
    if place == ("1", 0, 20):
        open(__file__ + ".waiting", "w").close()
        while not run.stop_requested:
            time.sleep(0.01)
    if place == ("2", 1, 62):
        os.kill(os.getpid(), 9)
"""
FAULTS = """
import time

def fault(place, run):
    attempt = (os.environ["ZRUN_ATTEMPT"], dist.get_rank(), place)
    if attempt == ("1", 1, "step 21"):
        os.kill(os.getpid(), 9)
    if attempt in {("2", 0, "epoch 2"), ("3", 1, "step 70")}:
        raise ValueError(place)
    if attempt == ("4", 0, "step 83"):
        open(__file__ + ".waiting", "w").close()
        while not run.stop_requested:
            time.sleep(0.01)
"""


@pytest.mark.long
def test_example_matches_the_unedited_script_after_faults_and_a_preemption(make_job, tmp_path):
    source = (EXAMPLE / "train.py").read_text()
    unedited, added = re.subn(r".*# added\n", "", source)
    unedited, changed = re.subn(r" in .*# was: (.*)", r" in \1:", unedited)
    assert added + changed == 5
    assert "zrun" not in unedited
    (tmp_path / "unedited.py").write_text(unedited)
    expected = torchrun(2, tmp_path / "unedited.py").splitlines()

    job = make_job("train.py")
    source = source.replace("EPOCHS = 6\n", f"EPOCHS = 6\n{FAULTS}")
    source = source.replace("(loss / ", "fault(f'step {run.step}', run); (loss / ")
    (job.folder / "train.py").write_text(
        source.replace("scheduler.step()", "scheduler.step(); fault(f'epoch {epoch}', run)")
    )
    settings = (EXAMPLE / "job.yaml").read_text().replace("1 epoch", "1 epoch, memory_every: 1 steps")
    (job.folder / "job.yaml").write_text(settings + "standby: {enabled: false}\nrestart: {backoff: {crash: 0s}}\n")
    viewer = job.start()
    job.until("step 83", lambda: list(job.folder.rglob("train.py.waiting")), 150, 0.2)
    viewer.terminate()
    assert job.finish() == 105, job.story()
    assert job.run() == 0, job.story()
    printed = [line["msg"] for attempt in range(1, 6) for line in job.log_lines(attempt, 0)]
    assert {line for line in printed if line.startswith(("epoch ", "weights "))} == set(expected)
    verdict = job.verdict
    assert [incident["step"] for incident in verdict["incidents"]] == [21, 48, 70]
    assert verdict["incidents"][2]["batch"].startswith("e4-s000070-")
    assert verdict["attempts"][1]["resumed_from"]["tier"] == "memory"
    stopped = verdict["attempts"][4]["resumed_from"]["step"]
    assert {one["step"] for one in verdict["checkpoints"] if one["step"] % 16} == {stopped}
    assert verdict["resume_risks"] == []


def preempt_incomplete_edit(make_job, killed_attempt):
    job = make_job("train.py")
    source = (EXAMPLE / "train.py").read_text().replace(", ema=ema", "").replace("global_step = run.updates", "")
    source = source.replace("  update_average(", "  dist.get_rank() or update_average(")
    source = source.replace("EPOCHS = 6\n", f"EPOCHS = 6\n{STOP_AND_KILL}")
    source = source.replace('("2", 1, 62)', f'("{killed_attempt}", 1, 62)')
    source = source.replace("(loss / ", "fault(run); ((1 + global_step) * loss / ")
    source = source.replace("    global_step = 0\n", "    global_step = 0\n    print('seed', torch.seed() % 2**31)\n")
    (job.folder / "train.py").write_text(source)
    settings = "name: epochs\nnproc_per_node: 2\nrun: train.py\nstandby: {enabled: false}\n"
    (job.folder / "job.yaml").write_text(
        settings + "checkpoint: {strict: true, every: 1 epoch, memory_every: 16 steps}"
    )

    viewer = job.start()
    job.until("step 20", lambda: list(job.folder.rglob("train.py.waiting")), 150, 0.2)
    viewer.terminate()
    assert job.finish() == 105, job.story()
    return job


@pytest.mark.long
def test_a_forgotten_average_is_lost_only_on_request(make_job):
    job = preempt_incomplete_edit(make_job, killed_attempt=3)
    assert job.run() == 100, job.story()
    assert job.verdict["reason"].startswith("not resumed: a resume from step")
    assert job.run("--resume") == 100, job.story()
    assert re.search("SIGKILL.*: not retried: a resume from step 48 would lose ema", job.verdict["reason"])
    assert job.run("--resume") == 0, job.story()


@pytest.mark.long
def test_an_incomplete_edit_is_reported_and_ends_no_strict_job(make_job):
    job = preempt_incomplete_edit(make_job, killed_attempt=2)
    (risk,) = job.verdict["resume_risks"]
    assert "add ema=ema" in risk["hint"]
    assert job.verdict["resume_point"]["missing"] == ["a module or tensors of the loop"]

    assert job.run("--set", "checkpoint.transient=ema") == 0, job.story()
    risks = job.verdict["resume_risks"]
    updates = job.verdict["attempts"][1]["resumed_from"]["step"] // 2
    assert risks[1]["what"] == f"the counter global_step was {updates} at the save, and is 0 after the resume"
    assert {risk["code"] for risk in risks} == {"variable-not-saved", "counter-not-restored", "backward-loss-differs"}
    assert [attempt["resume_checks"].get("state") for attempt in job.verdict["attempts"][1:]] == [False, False]
    assert ", verified" not in job.output()
    seed = json.loads((job.run_dir / "seed.json").read_text())["seed"]
    assert f"seed {seed}" in [line["msg"] for line in job.log_lines(1, 0)]
