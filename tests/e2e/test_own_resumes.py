"""A script that resumes with an option is handed its own checkpoint, and the weights that it loads are checked."""

import json

import pytest
import torch
from tests.e2e.conftest import SCRIPTS

from zrun.core.hooks.table import FEATURES
from zrun.formats.script_saves import history
from zrun.formats.script_saves.ledger import Ledger

pytestmark = pytest.mark.extended


def undisturbed_weights():
    """The script's arithmetic in one process. DDP averages the gradients of the two ranks."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters())
    for step in range(1, 19):
        for rank in (0, 1):
            (model(torch.full((2, 4), float(step + rank))).square().mean() / 2).backward()
        optimizer.step()
        optimizer.zero_grad()
    return repr([parameter.tolist() for parameter in model.parameters()])


def test_a_save_is_finished_or_set_aside_and_the_script_resumes_verified(make_job):
    job = make_job(f"{SCRIPTS / 'unedited/resume_option.py'} --faults")
    job.start()
    job.wait_for_state("RECOVERING", within_s=120)
    (job.folder / "go on").touch()
    assert job.finish() == 0, job.story()
    attempts = job.verdict["attempts"]
    assert [(one["first_step"], one["resume_verified"]) for one in attempts] == [(1, None), (11, True), (11, True)]
    assert "attempt 3 resumed at step 10, weights and optimizer verified; data not checked" in job.output()
    assert job.verdict["resume_risks"] == []
    aside = job.run_dir / "preserved/attempt-2/unfinished-step-15"
    assert [path.name for path in aside.glob("*/checkpoint-15/*")] == ["model.pt"]
    assert (job.folder / "weights").read_text() == undisturbed_weights()


@pytest.mark.long
def test_a_resume_that_loses_weights_ends_the_job_without_a_retry(make_job, tmp_path):
    script = (SCRIPTS / "unedited/resume_option.py").read_text()
    loads_weights = 'model.load_state_dict(torch.load(Path(args.resume, "model.pt")))'
    (tmp_path / "train.py").write_text(script.replace(loads_weights, "pass"))
    job = make_job(f"{tmp_path / 'train.py'} --faults")
    (job.folder / "go on").touch()
    assert job.run() == 100, job.story()
    assert len(job.verdict["attempts"]) == 2
    assert "2 of 2 tensors (weight, bias) differ" in job.verdict["reason"]
    assert [risk["code"] for risk in job.verdict["resume_risks"]] == ["weights-not-restored"]


@pytest.mark.long
def test_a_bug_after_the_last_step_fails_twice_and_its_fix_repeats_no_step(make_job, tmp_path):
    script = (SCRIPTS / "unedited/resume_option.py").read_text().replace("step % 5", "step % 6")
    ending = 'if rank == 0:\n    torch.save(model.state_dict(), "model.pt")\n    Path("reports/done").touch()\n'
    (tmp_path / "train.py").write_text(script + ending)
    job = make_job(str(tmp_path / "train.py"))
    assert job.run() == 100, job.story()
    assert "the same failure twice" in job.verdict["reason"]
    assert job.verdict["hint"].startswith("fix the error at ")
    assert (job.verdict["resume_point"]["source"], job.verdict["resume_point"]["step"]) == ("script", 18)
    (job.folder / "reports").mkdir()
    (job.folder / "weights").unlink()
    job.in_background("resume", job.run_dir.name)
    assert job.finish() == 0, job.story()
    assert [one["first_step"] for one in job.verdict["attempts"]] == [1, None, None]
    assert job.verdict["resume_risks"] == []
    assert (job.folder / "weights").read_text() == undisturbed_weights()


@pytest.mark.long
def test_each_rank_verifies_its_own_shards(make_job):
    job = make_job(str(SCRIPTS / "unedited/resume_shards.py"))
    assert job.run() == 0, job.story()
    assert "resumed at step 5, verified" in job.output()
    assert job.verdict["resume_risks"] == []


@pytest.mark.long
@pytest.mark.parametrize("training", ["experts", "averaged"])
def test_weights_that_a_framework_loses_are_restored(make_job, training):
    engines = ", ".join(name for name in FEATURES if name.endswith("-engine"))  # they would not need the checkpoint
    job = make_job(f"{SCRIPTS / 'unedited/lost_weights.py'} {training}", nproc=1, extra=f"disable_hooks: [{engines}]\n")
    assert job.run(timeout=300) == 0, job.story()
    steps = (job.folder / "steps").read_text().splitlines()
    assert steps[6:8] == steps[4:6]
    assert "zrun restored" in job.output()
    lightning = training == "averaged"  # its checkpoint lacks the generators
    assert f"resumed at step 4, {'not exact' if lightning else 'verified'}" in job.output()
    assert [risk["code"] for risk in job.verdict["resume_risks"]] == ["inexact-resume"] * lightning


@pytest.mark.long
def test_a_load_after_a_warm_up_is_a_resume(make_job):
    job = make_job(str(SCRIPTS / "unedited/warms_up.py"))
    job.start()
    job.until("the warm-up counts as the attempt's start", lambda: "attempt 2 began at step 1" in job.output())
    (job.folder / "go on").touch()
    assert job.finish() == 0, job.story()
    # The steps are so fast that the job may end before the console's notice is due.
    assert '"how": "by setting its --from_resume (untried)"' in (job.run_dir / "events.jsonl").read_text()
    assert job.verdict["resume_risks"] == []
    second = job.verdict["attempts"][1]
    assert (second["resumed_step"], second["resume_verified"]) == (3 + 10, True)
    assert job.verdict["incidents"][0]["steps_lost"] in (2, 3)
    assert (job.folder / "weights").read_text() == undisturbed_weights()


@pytest.mark.long
@pytest.mark.parametrize("writer", ["thread", "process"])
def test_a_resume_from_an_async_save_continues_its_steps_and_is_verified(make_job, writer):
    job = make_job(f"{SCRIPTS / 'unedited/async_saves.py'} {writer}")
    assert job.run() == 0, job.story()
    starts = [(attempt["first_step"], attempt["resume_verified"]) for attempt in job.verdict["attempts"]]
    assert starts == [(1, None), (21, True)], job.story()
    assert job.verdict["resume_risks"] == []


@pytest.mark.long
@pytest.mark.parametrize("writer", ["fork", "pool", "early"])
def test_the_save_of_a_child_process_has_a_step_and_is_handed_back(make_job, writer):
    job = make_job(f"{SCRIPTS / 'unedited/child_saves.py'} {writer}", nproc=1)
    assert job.run() == 0, job.story()
    assert [attempt["first_step"] for attempt in job.verdict["attempts"]] == [1, 21, 41], job.story()
    # The steps are so fast that the job may end before the console's notice is due.
    events = map(json.loads, (job.run_dir / "events.jsonl").read_text().splitlines())
    saves = {
        (event["save"]["step"], event["save"]["resumable"]) for event in events if event.get("event") == "ScriptSaved"
    }
    assert (50, True) in saves <= {(step, True) for step in (10, 20, 30, 40, 50)}
    assert job.verdict["resume_risks"] == []
    assert "cache-" not in job.output()


@pytest.mark.long
def test_a_child_process_keeps_the_checkpoint_that_a_restart_has_not_loaded(make_job):
    job = make_job(f"{SCRIPTS / 'unedited/child_saves.py'} fork", nproc=1, restart="max_restarts: 1")
    job.run("--set", "checkpoint.resume=never")
    assert [path.name for path in job.folder.glob("runs/*/preserved/**/*.pt")] == ["step-20.pt"], job.story()


@pytest.mark.long
@pytest.mark.parametrize("child", ["converter", "evaluator", "exporter"])
def test_old_weights_that_a_child_saves_are_not_the_resume_point(make_job, child):
    job = make_job(f"{SCRIPTS / 'unedited/old_weights.py'} {child}", nproc=1)
    # The exporter's saves lack Adam's moments, a loss that the job must accept by asking for restarts.
    options = ["--set", "restart.max_restarts=1"] if child == "exporter" else []
    assert job.run(*options) == 0, job.story()
    assert [attempt["first_step"] for attempt in job.verdict["attempts"]] == [1, 21], job.story()
    assert "loading step-20.pt" in job.output()


@pytest.mark.long
@pytest.mark.parametrize("short_rank", [0, 1])
def test_ranks_with_uneven_data_under_join_count_and_resume_alike(make_job, short_rank):
    job = make_job(f"{SCRIPTS / 'unedited/joined.py'} {short_rank} 12")
    assert job.run() == 0, job.story()
    assert [(incident["class"], incident["paths"]) for incident in job.verdict["incidents"]] == [("crash", [])]
    starts = [(attempt["first_step"], attempt["resume_verified"]) for attempt in job.verdict["attempts"]]
    assert starts == [(1, None), (201, True)], job.story()
    assert (job.verdict["step"], job.verdict["resume_risks"]) == (400, [])


@pytest.mark.long
@pytest.mark.parametrize("arguments", ["13 model", "3 model optimizer"])
def test_a_save_of_the_rank_does_not_hide_the_later_saves_of_its_child(make_job, arguments):
    job = make_job(f"{SCRIPTS / 'unedited/rank_and_child_save.py'} {arguments}", nproc=1)
    assert job.run() == 0, job.story()
    assert [attempt["first_step"] for attempt in job.verdict["attempts"]] == [1, 21], job.story()

    (node_dir,) = job.folder.glob("runs/*/node-*/")
    steps = {path.name: file.step for path, file in history.existing_saved_files(Ledger(node_dir, 1, 0).read()).items()}
    assert (steps["model-10.pt"], steps["model-20.pt"]) == (10, 20)
