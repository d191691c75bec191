"""Which run `zrun launch` uses. The command is real, and a stand-in for the viewer plays the job."""

import json
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.client.fake_slurm import fake_slurm
from tests.support.input_record import record_sources

from zrun.cli.commands.running import launch as launch_command
from zrun.cli.main import main
from zrun.core import env
from zrun.core.errors import Exit
from zrun.core.strings.credentials import PREFIX
from zrun.formats import other_runs
from zrun.launch.start import credentials, embedded
from zrun.spec.job import spec_from_dict

__all__ = ["fake_slurm"]


class Project:
    def __init__(self, capsys):
        self.capsys = capsys
        self.gives_way_to = None
        for script in ("train.py", "other.py"):
            Path(script).write_text("rate = os.environ['LR']")
        for settings in ("a.yaml", "b.yaml"):
            Path(settings).touch()
        self.edit("train.py")

    def edit(self, run, more=""):
        Path("job.yaml").write_text(f"name: sweep\nrun: {run}\n{more}")

    def launch(self, options="", *, state="PREEMPTED", output=None):
        self.state = state
        self.output = output
        self.folder = None
        self.code = main(["launch", "job.yaml", *shlex.split(options)])
        self.said = self.capsys.readouterr().err
        return self.folder

    def view(self, target, **_):
        self.folder = target.folder
        return self

    def run(self):
        if self.gives_way_to:
            other_runs.write_match(self.folder, self.gives_way_to.job)
            self.gives_way_to = None
            return Exit.FAILED

        self.folder.verdict_file.write_text(json.dumps({"state": self.state, "attempts": [{"attempt": 1}]}))
        if self.output:
            Path(self.output).mkdir(parents=True, exist_ok=True)
        record_sources(self.folder, json.loads(self.folder.spec_json.read_text())["run"], self.output)
        return 0


@pytest.fixture
def project(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    project = Project(capsys)
    monkeypatch.setattr(launch_command, "Viewer", project.view)
    monkeypatch.setattr(embedded, "make_starter", lambda _folder, release_lock, _host: release_lock())
    return project


@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        ("-- --lr 0.1", "-- --lr 0.2", "`--lr 0.2` in place of `--lr 0.1`"),
        ("", "-- --help", "with `--help`"),
        ("-e LR=0.1", "-e LR=0.2", "`LR=0.2` in place of `LR=0.1`"),
        ("--set env.LR=0.1", "", "without `LR=0.1`"),
        ("--set seed=1", "--set seed=2", "`seed=2` in place of `seed=1`"),
        ("", "--set run=other.py", "`other.py` in place of `train.py`"),
    ],
)
def test_each_member_of_a_sweep_has_its_own_run(project, first, second, difference):
    run = project.launch(first)
    assert project.launch(second, state="SUCCEEDED") not in (run, None)
    assert difference in project.said
    assert f"--resume={run.job}" in project.said
    assert project.launch(first) == run
    assert "differs" not in project.said


@pytest.mark.parametrize(("run", "output"), [("train.py --lr $LR", None), ("train.py", "out")])
def test_a_sweep_may_use_the_shells_variables(project, monkeypatch, run, output):
    project.edit(run)
    used = []
    for rate in ("0.1", "0.2", "0.1"):
        monkeypatch.setenv("LR", rate)
        used.append(project.launch(output=output))
    assert used[0] == used[2] != used[1]


def test_a_run_that_has_never_begun_is_not_said_to_keep_saved_values(project):
    run = project.launch("-- --lr 0.1")
    run.verdict_file.unlink()
    assert project.launch("-- --lr 0.2") == run
    assert "`--lr 0.2` in place of `--lr 0.1`" in project.said
    assert "saved value" not in project.said


def test_after_an_edit_each_member_still_resumes_its_run(project):
    members = {options: project.launch(options) for options in ("-- --fold 1", "-- --fold 2")}
    project.edit("train.py --lr 0.5", "env: {MODE: fast}")
    for options, run in members.items():
        assert project.launch(options) == run
        assert "with `--lr 0.5`, with `MODE=fast`" in project.said
        assert "learning rate" in project.said


@pytest.mark.parametrize(
    ("before", "output", "after", "resumes"),
    [
        ("train.py --lr 0.1 --out lr-0.1", "lr-0.1", "train.py --lr 0.2 --out ./lr-0.1/", True),
        ("train.py --workers 2", "out", "train.py --workers 4", True),
        ("train.py --out high", "high", "train.py --out low", False),
        ("train.py --lr 0.1", "out/lr0.1", "train.py --lr 0.2", False),
        ("train.py --config a.yaml", None, "train.py --config b.yaml", False),
        ("train.py", None, "other.py", False),
    ],
)
def test_an_edit_resumes_unless_it_replaces_a_file_of_the_training(project, before, output, after, resumes):
    project.edit(before)
    run = project.launch(output=output)
    project.edit(after)
    assert (project.launch() == run) == resumes
    project.edit(before)
    assert project.launch() == run


def test_a_renamed_script_resumes(project):
    run = project.launch()
    Path("train.py").rename("new.py")
    project.edit("new.py")
    assert project.launch() == run


@pytest.mark.parametrize(
    "options",
    ["-e CUDA_LAUNCH_BLOCKING=1", "--set nproc_per_node=2", "--allow-changed total_steps -- --steps 9"],
)
def test_what_selects_no_training_resumes(project, options):
    assert project.launch() == project.launch(options)


def test_what_a_scheduler_changes_resumes(project, monkeypatch):
    project.edit("train.py --out out-$PBS_JOBID")
    monkeypatch.setenv("PBS_JOBID", "7")
    run = project.launch(output="out-7")
    monkeypatch.setenv("PBS_JOBID", "8")
    assert project.launch() == run


def test_a_run_of_an_earlier_release_resumes_with_other_arguments(project):
    run = project.launch("-- --tag a")
    (run.root / "job-file.json").unlink()
    assert project.launch("-- --tag b") == run
    assert "`--tag b` in place of `--tag a`" in project.said


def test_a_requeued_sweep_goes_on_where_it_was(project, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    first = project.launch("-- 1", state="SUCCEEDED")
    second = project.launch("-- 2")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert (project.launch("-- 1"), project.code) == (None, 0)
    assert (project.launch(f"--resume={first.job} -- 1"), project.code) == (None, 0)
    assert project.launch("-- 2", state="SUCCEEDED") == second
    assert project.launch("-- 3") not in (first, second, None)


def test_a_requeued_job_resumes_despite_a_random_tag(project, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    run = project.launch("-- --tag a")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert project.launch("-- --tag b") == run


@pytest.mark.parametrize(("written_s_ago", "expected"), [(600, "first"), (5, "second")])
def test_a_requeue_takes_an_edit_only_from_its_own_batch_script(
    project, fake_slurm, monkeypatch, written_s_ago, expected
):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_CLUSTER_NAME", "here")
    project.edit("train.py first")
    run = project.launch()

    project.edit("train.py second")
    fake_slurm.jobs["7"] = {"JobId": "7", "RunTime": "00:00:30"}
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    now = Path("job.yaml").stat().st_ctime + written_s_ago
    monkeypatch.setattr("zrun.launch.slurm_runs.time", SimpleNamespace(time=lambda: now))
    assert project.launch() == run
    assert json.loads(run.spec_json.read_text())["run"] == ["train.py", expected]


def test_resume_continues_a_stopped_run_or_the_one_that_it_names(project):
    run = project.launch("-- --resume", state="STOPPED")
    assert main(["launch", "--resume", "job.yaml", "--", "--resume"]) == 0
    assert project.folder == run
    assert json.loads(run.spec_json.read_text())["run"] == ["train.py", "--resume"]

    for options in ("--resume -- --lr 2", "--resume --fresh", "--resume=sweep-000000"):
        assert (project.launch(options), project.code) == (None, Exit.WRONG_USE)
    assert project.launch(f"--resume={run.job} -- --lr 2") == run


def test_a_new_run_gives_way_to_the_run_of_its_training(project):
    run = project.launch(output="out")
    assert other_runs.take_offer(project.launch("-- 1")) == [other_runs.OtherRun(run.job, is_edited=False)]
    assert other_runs.take_offer(project.launch("--fresh -- 2")) == []

    before = set(Path("runs").iterdir())
    project.gives_way_to = run
    assert project.launch("-- --logging_steps 5") == run
    assert set(Path("runs").iterdir()) == before


def test_credentials_are_neither_printed_nor_recorded(project):
    run = project.launch("-e MY_TOKEN=first-private -- --api-key first-private --lr 1")
    project.launch("-e MY_TOKEN=second-private -- --api-key second-private --lr 2")
    assert "another value of MY_TOKEN" in project.said
    assert "-private" not in project.said + (run.root / "job-file.json").read_text()


def test_a_submission_to_slurm_prints_the_differences_at_once(project, fake_slurm):
    run = project.launch()
    project.launch("--on slurm --detach -- --fold 2")
    assert f"with `--fold 2`; starting a new run (--resume={run.job}" in project.said
    project.edit("train.py --lr 2")
    project.launch("--on slurm --detach")
    assert f"differs from the last one of {run.job}: with `--lr 2`" in project.said


def test_resume_by_name_takes_the_newest_run_with_the_same_command(project):
    project.launch("-- --lr 0.1", state="STOPPED")
    own = project.launch("-- --lr 0.1", state="FAILED")
    other = project.launch("-- --lr 0.2", state="STOPPED")
    assert project.launch("--resume=sweep -- --lr 0.1", state="STOPPED") == own

    assert (project.launch("--resume=sweep -- --lr 0.3"), project.code) == (None, Exit.WRONG_USE)
    assert all(run.job in project.said for run in (own, other))


def test_resume_by_name_takes_the_only_run_and_starts_none(project):
    assert (project.launch("--resume=sweep"), project.code) == (None, Exit.WRONG_USE)
    assert "sweep has no run" in project.said
    run = project.launch("-- --lr 0.1", state="STOPPED")
    assert project.launch("--resume=sweep -- --lr 0.2") == run
    assert "`--lr 0.2` in place of `--lr 0.1`" in project.said


WITH_CREDENTIALS = """
name: sweep
# --hub_token old-private
run: >
  train.py {word} --hub_token
  {token}-private --password 'a b-private'
env:
  WANDB_API_KEY: key-private
  DB_PASSWORD: "with \\"escapes\\"-private"
restart: {{args: [--api-key, listed-private]}}
"""


@pytest.mark.parametrize(
    ("edit", "has_state", "expected", "said"),
    [
        (("first", "one"), False, ("first", "one"), ""),
        (("second", "two"), True, ("first", "one"), "as it was then"),
        (("second", "one"), False, ("first", "one"), "as it was then"),
        (("second", "two"), False, ("second", "two"), "as it is now"),
    ],
)
def test_the_copy_for_a_requeue_has_no_credential(
    project, fake_slurm, monkeypatch, tmp_path, edit, has_state, expected, said
):
    def leave_shell():
        env.set_or_unset({name: None for name in env.snapshot() if name.startswith(PREFIX)})

    def launch(word, token):
        Path("job.yaml").write_text(WITH_CREDENTIALS.format(word=word, token=token))
        try:
            run = project.launch()
            spec = credentials.supply(spec_from_dict(json.loads(run.spec_json.read_text())))
        finally:
            leave_shell()
        assert [path.name for path in run.root.rglob("*") if path.is_file() and b"-private" in path.read_bytes()] == []
        return run, spec

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_CLUSTER_NAME", "here")
    monkeypatch.setattr("zrun.launch.slurm_runs._may_be_generated", lambda _: False)
    run, first_spec = launch("first", "one")
    assert (run.root / "slurm-job-file.json").exists()

    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    if not has_state:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "of-a-new-container"))
    requeued, spec = launch(*edit)
    assert requeued == run
    assert spec.run == ["train.py", expected[0], "--hub_token", f"{expected[1]}-private", "--password", "a b-private"]
    assert (spec.env, spec.restart.args) == (first_spec.env, first_spec.restart.args)
    assert said in project.said if said else "has changed" not in project.said
