"""How `zrun launch` validates a job and chooses between a new and a resumed run. Starts no training."""

import dataclasses
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.core import written

from zrun.cli.main import main
from zrun.client import lookup
from zrun.core.errors import UsageError, ZrunError
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint.manifest import Manifest
from zrun.launch import runs
from zrun.launch.choice.records import RunChoice
from zrun.launch.job_file import JobFile
from zrun.launch.start.checkpoint_dir import check_checkpoints
from zrun.launch.supervisor import start
from zrun.launch.supervisor.files import hold_lock
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.spec.job import Checkpoint, Data, JobSpec, spec_from_dict, spec_to_dict

MakeRun = Callable[..., RunFolder]
Captured = pytest.CaptureFixture[str]


@pytest.fixture
def job_file(tmp_path: Path) -> Path:
    (tmp_path / "train.py").write_text("print('hello')\n")
    path = tmp_path / "job.yaml"
    path.write_text("name: gpt2\nrun: train.py --lr 1\nnproc_per_node: 2\n")
    return path


@contextmanager
def lock(folder: RunFolder) -> Iterator[None]:
    handle = hold_lock(folder)
    try:
        yield
    finally:
        os.close(handle)


def choose(folder: RunFolder, *, fresh: bool = False, slurm: SlurmJob | None = None) -> RunChoice:
    return JobFile(folder.root.parent, JobSpec("gpt2", ["train.py"]), fresh=fresh, slurm=slurm).choose()


@pytest.mark.parametrize("state", ["SUCCEEDED", "FAILED", "STOPPED"])
def test_after_a_run_that_is_over_a_new_one_begins_and_names_the_old_one(make_run: MakeRun, state: str) -> None:
    choice = choose(make_run("gpt2-0000aa", state=state))
    assert choice.folder is None
    assert f"gpt2-0000aa, is {state}" in choice.message
    assert ("zrun resume gpt2-0000aa" in choice.message) == (state != "SUCCEEDED"), "resume refuses what has succeeded"


def test_a_folder_of_runs_that_may_not_be_read_is_named_with_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: Path) -> Iterator[Path]:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(Path, "iterdir", refuse)
    with pytest.raises(UsageError, match=f"the runs in {tmp_path} cannot be read: Permission denied") as caught:
        runs.find_runs(tmp_path, "gpt2")
    assert "--run-dir" in str(caught.value.hint)


@pytest.mark.parametrize("state", ["PREEMPTED", "RUNNING", ""])
def test_a_preempted_or_interrupted_run_is_continued(make_run: MakeRun, state: str) -> None:
    folder = make_run("gpt2-0000aa", state=state)
    assert choose(folder).folder == folder
    assert choose(folder, fresh=True).folder is None


def test_a_live_run_is_refused_whether_supervised_or_only_answering(
    make_run: MakeRun, coordinator: Callable[..., Any]
) -> None:
    folder = make_run("gpt2-0000aa", state="RUNNING")
    with lock(folder), pytest.raises(UsageError, match="gpt2-0000aa is live"):
        choose(folder)
    fake = coordinator(folder)
    with pytest.raises(UsageError, match="gpt2-0000aa is live"):
        choose(folder)
    fake.stop()
    assert choose(folder).folder == folder


def test_the_newest_run_is_resumed_and_a_requeued_job_resumes_its_own_run(make_run: MakeRun) -> None:
    old, new = make_run("gpt2-0000aa", state="PREEMPTED"), make_run("gpt2-0000bb", state="PREEMPTED")
    make_run("llama-0000cc", state="PREEMPTED")
    os.utime(old.spec_json, (1, 1))
    old.slurm_job.write_text("42\n")
    assert choose(new).folder == new
    assert choose(new, slurm=SlurmJob("42")).folder == old
    assert choose(new, slurm=SlurmJob("43")).folder == new


@pytest.mark.parametrize("state", ["RUNNING", "STOPPED", "PREEMPTED", "FAILED"])
def test_a_requeued_job_continues_its_run_in_any_state(make_run: MakeRun, state: str) -> None:
    folder = make_run("gpt2-0000aa", state=state)
    folder.slurm_job.write_text("42 1\n")
    with lock(folder):
        assert choose(folder, slurm=SlurmJob("42", requeue_count=2), fresh=True).folder == folder


def test_a_job_that_succeeded_before_a_requeue_is_not_run_twice(make_run: MakeRun) -> None:
    folder = make_run("gpt2-0000aa", state="SUCCEEDED")
    folder.slurm_job.write_text("42\n")
    assert choose(folder, slurm=SlurmJob("42", requeue_count=1)).needs_no_start
    assert choose(folder, slurm=SlurmJob("42")).folder is None, "a second launch in the same allocation is a new run"


def test_tasks_of_a_job_array_have_runs_of_their_own(make_run: MakeRun) -> None:
    first = make_run("gpt2-0000aa", state="RUNNING")
    first.slurm_job.write_text("42 0 1\n")
    with lock(first):
        assert choose(first, slurm=SlurmJob("43", array_task="2")).folder is None
    assert choose(first, slurm=SlurmJob("50", array_task="1")).folder == first


def test_a_run_of_which_only_the_folder_was_made_is_skipped(make_run: MakeRun) -> None:
    folder = make_run("gpt2-0000aa", state="FAILED")
    (folder.root.parent / "gpt2-0000bb").mkdir()
    (folder.root.parent / "a-file").touch()
    assert "gpt2-0000aa" in choose(folder).message


def test_a_runs_folder_is_private_and_those_above_it_follow_the_umask(tmp_path: Path) -> None:
    (plain := tmp_path / "plain").mkdir()
    with runs.launch_lock(tmp_path / "locked"):
        folder = runs.make_folder(tmp_path / "team" / "runs", "gpt2")
    for shared in ("locked", "team", "team/runs"):
        assert (tmp_path / shared).stat().st_mode == plain.stat().st_mode
    runs.write_job(folder, {"name": "gpt2"}, "name: gpt2\n", SlurmJob("42"))
    assert folder.root.stat().st_mode & 0o777 == 0o700
    assert {p.stat().st_mode & 0o777 for p in folder.root.iterdir()} == {0o600}
    assert len(lookup.read_token(folder)) == 64


def test_resuming_clears_the_finished_state(make_run: MakeRun) -> None:
    folder = make_run("gpt2-0000aa", state="FAILED", exit_code=100, attempts=[{"attempt": 1}])
    start.request_resume(folder, {"spec": {}})
    verdict = lookup.read_json(folder.verdict_file)
    assert (verdict["state"], verdict["exit_code"], verdict["attempts"]) == ("PENDING", None, [{"attempt": 1}])
    assert lookup.read_json(folder.root / "resume.json") == stamp({"spec": {}})


def write_checkpoint(directory: Path, name: str, job: str = "") -> None:
    made = Manifest(
        job=job or f"{name}-0000aa",
        name=name,
        attempt=1,
        step=5,
        batch=None,
        world_size=1,
        strategy="ddp",
        saved_at="2026-01-01T00:00:00Z",
        files=[],
        tensors={},
        values={},
    )
    folder = directory / "step-000005"
    folder.mkdir(parents=True)
    (folder / "manifest.json").write_text(made.to_json())


def test_another_jobs_checkpoints_are_refused_unless_asked_for(tmp_path: Path) -> None:
    directory = tmp_path / "shared"
    write_checkpoint(directory, "llama")
    there = Checkpoint(dir=str(directory))
    for resume in ("auto", "never"):
        with pytest.raises(UsageError, match="holds checkpoints of llama, not of gpt2"):
            check_checkpoints(Checkpoint(dir=str(directory), resume=resume), "gpt2", None, fresh=False)
    check_checkpoints(there, "gpt2", None, fresh=True)
    check_checkpoints(Checkpoint(dir=str(directory), resume=str(directory)), "gpt2", None, fresh=False)
    check_checkpoints(there, "llama", "llama-0000aa", fresh=False)
    check_checkpoints(Checkpoint(), "gpt2", None, fresh=False)


def test_another_run_of_the_same_name_is_refused_its_checkpoints_before_anything_starts(
    job_file: Path, make_run: MakeRun, capsys: Captured
) -> None:
    directory = job_file.parent / "shared"
    write_checkpoint(directory, "gpt2")
    job_file.write_text(f"{job_file.read_text()}checkpoint: {{dir: {directory}}}\n")
    for command in ("launch", "check"):
        assert main([command, str(job_file)]) == 2
        told = capsys.readouterr().err
        assert "holds checkpoints of gpt2-0000aa, another run of gpt2" in told
        assert "zrun resume gpt2-0000aa" in told
        assert "--fresh" in told
        assert f"--set checkpoint.resume={directory}" in told
    assert list((job_file.parent / "runs").iterdir()) == []
    check_checkpoints(Checkpoint(dir=str(directory), resume="never"), "gpt2", None, fresh=False)  # put aside
    make_run("gpt2-0000aa", state="PREEMPTED")
    assert main(["check", str(job_file)]) == 0, "launch would go on with the run they are of"


def test_dry_run_prints_the_job_as_understood_and_starts_nothing(job_file: Path, capsys: Captured) -> None:
    assert main(["launch", str(job_file), "--dry-run", "--json", "--set", "seed=7", "-e", "A=b", "--", "--more"]) == 0
    spec = json.loads(capsys.readouterr().out)
    assert (spec["run"], spec["seed"], spec["env"]) == (["train.py", "--lr", "1", "--more"], 7, {"A": "b"})
    assert main(["launch", str(job_file), "--dry-run"]) == 0
    assert "nproc_per_node: 2" in capsys.readouterr().out
    assert not (job_file.parent / "runs").exists()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("name: gpt2\nrun: none.py\n", "none.py"),
        ("name: gpt2\nrun: train.py\nnum_nodes: 2\n", "job.yaml:3:1"),
        ("name: gpt2\nrun: train.py\nworkdir: /no/such\n", "/no/such"),
        ("name: gpt2\nrun: train.py\nstandby: {cuda: true}\n", "not supported"),
        (": :\n", "job.yaml"),
    ],
)
def test_a_wrong_file_starts_nothing_and_is_exit_2(job_file: Path, capsys: Captured, text: str, expected: str) -> None:
    job_file.write_text(text)
    assert main(["launch", str(job_file)]) == 2
    told = capsys.readouterr().err
    assert expected in told
    assert "Traceback" not in told
    assert not (job_file.parent / "runs").exists()


def test_a_missing_file_an_unwritable_folder_and_missing_hosts_exit_2(job_file: Path, capsys: Captured) -> None:
    assert main(["launch", "nothing.yaml"]) == 2
    assert main(["launch", str(job_file), "--on", "ssh"]) == 2
    assert "placement: {hosts: [a, b]}" in capsys.readouterr().err
    assert main(["launch", str(job_file), "--run-dir", "/proc/runs"]) == 2
    assert "--run-dir" in capsys.readouterr().err


def test_a_live_run_is_refused_by_the_command(job_file: Path, make_run: MakeRun, capsys: Captured) -> None:
    folder = make_run("gpt2-0000aa", state="RUNNING")
    with lock(folder):
        assert main(["launch", str(job_file)]) == 2
        assert main(["resume", "gpt2"]) == 2
    told = capsys.readouterr().err
    assert "zrun stop gpt2-0000aa" in told
    assert "zrun restart gpt2-0000aa" in told


def test_a_succeeded_run_is_not_resumed(make_run: MakeRun, capsys: Captured) -> None:
    folder = make_run("gpt2-0000aa", state="SUCCEEDED")
    assert main(["resume", "gpt2"]) == 2
    output = capsys.readouterr().err
    assert "nothing to resume" in output
    assert "checkpoint.resume" not in output
    written.write(folder.checkpoints, 10)
    assert main(["resume", "gpt2"]) == 2
    assert f"--set checkpoint.resume={folder.root}/checkpoints --allow-changed total_steps" in capsys.readouterr().err
    manifest = folder.checkpoints / "step-000010/manifest.json"
    of_trainer = dataclasses.replace(Manifest.from_json(manifest.read_text()), fingerprint={"training": "a"})
    manifest.write_text(of_trainer.to_json())
    assert main(["resume", "gpt2"]) == 2
    assert "have the script load its own last checkpoint" in capsys.readouterr().err


class Watched:
    """Takes the viewer's place: nothing is started."""

    def __init__(self, target: lookup.Target, **_: Any) -> None:
        self.job = target.job

    def run(self) -> int:
        return 0


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zrun.cli.commands.running.launch.Viewer", Watched)
    monkeypatch.setattr("zrun.cli.commands.running.resume.Viewer", Watched)


@pytest.mark.usefixtures("started")
def test_a_run_does_not_continue_without_its_secrets(
    job_file: Path, make_run: MakeRun, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    make_run("gpt2-0000aa", state="PREEMPTED", spec={"secrets": ["HF_KEY", "WANDB_KEY"]})
    monkeypatch.setenv("WANDB_KEY", "x")
    assert main(["resume", "gpt2"]) == 2
    told = capsys.readouterr().err
    assert "secret HF_KEY is not set in your environment" in told
    assert "export HF_KEY=..." in told
    job_file.write_text("name: gpt2\nrun: train.py\nsecrets: [HF_KEY, WANDB_KEY]\n")
    assert main(["launch", str(job_file)]) == 2
    assert "HF_KEY" in capsys.readouterr().err
    monkeypatch.setenv("HF_KEY", "")
    assert main(["resume", "gpt2"]) == 0


@pytest.mark.usefixtures("started")
@pytest.mark.parametrize("state", ["PREEMPTED", "FAILED", "RUNNING"])
def test_resume_allows_a_changed_key_and_says_so_in_the_job(make_run: MakeRun, state: str) -> None:
    folder = make_run("gpt2-0000aa", state=state)
    assert main(["resume", "gpt2", "--allow-changed", "lr", "--allow-changed", "data"]) == 0
    spec = lookup.read_json(folder.spec_json)
    data = Data(max_quarantined=10)  # the stored spec has no stamp, so it keeps the default of earlier releases
    assert spec == spec_to_dict(
        JobSpec("gpt2", ["train.py"], allow_changed=["lr", "data"], data=data, has_own_seed=False)
    )
    request = lookup.read_json(folder.resume_request)
    assert spec_to_dict(spec_from_dict(request.pop("spec"))) == spec
    assert request == stamp({"relaunched": True} if state == "RUNNING" else {})
    folder.resume_request.unlink()
    assert main(["resume", "gpt2"]) == 0
    assert lookup.read_json(folder.spec_json) == spec


@pytest.mark.usefixtures("started")
@pytest.mark.parametrize(
    ("job", "restarts", "old_state", "fenced"),
    [("8", "0", "TIMEOUT", True), ("7", "1", "RUNNING", True), ("8", "0", "RUNNING", False)],
    ids=["ended", "requeued", "running"],
)
def test_resume_gives_up_the_old_nodes_only_if_slurm_ended_them(
    make_run: MakeRun, monkeypatch: pytest.MonkeyPatch, job: str, restarts: str, old_state: str, fenced: bool
) -> None:
    folder = make_run("gpt2-0000aa", state="STOPPING")
    folder.slurm_job.write_text("7 0 3\n")
    monkeypatch.setenv("SLURM_JOB_ID", job)
    monkeypatch.setenv("SLURM_RESTART_COUNT", restarts)
    monkeypatch.setattr("zrun.launch.supervisor.slurm_job.describe", lambda _: {"JobState": old_state})
    assert main(["resume", "gpt2"]) == 0
    request = lookup.read_json(folder.resume_request)
    assert request == stamp({"relaunched": True}) | ({"fenced": "Slurm"} if fenced else {})
    assert folder.slurm_job.read_text() == f"{job} {restarts} 3\n"


@pytest.mark.usefixtures("started")
@pytest.mark.parametrize("state", ["PREEMPTED", "RUNNING", ""])
def test_a_changed_job_is_sent_to_the_coordinator_of_any_resumed_run(
    job_file: Path, make_run: MakeRun, state: str
) -> None:
    folder = make_run("gpt2-0000aa", state=state)
    asked = folder.resume_request
    assert main(["launch", str(job_file), "--allow-changed", "lr"]) == 0
    told = lookup.read_json(asked)["spec"]
    assert (told["run"], told["allow_changed"]) == (["train.py", "--lr", "1"], ["lr"])
    assert lookup.read_json(folder.spec_json) == told
    for given in ([], ["--set", "seed=7"], ["--set", "seed=7", "-e", "A=b"], ["--", "--more"]):
        asked.unlink()
        assert main(["launch", str(job_file), *given]) == 0
        assert lookup.read_json(asked)["spec"] == lookup.read_json(folder.spec_json), given
    asked.unlink()
    folder.verdict_file.write_text('{"state": "RUNNING"}')
    assert main(["launch", str(job_file), "--", "--more"]) == 0
    expected = {"relaunched": True, "unasked": True}
    assert lookup.read_json(asked) == stamp(expected), "nothing changed, and the run was not over"
    asked.unlink()
    assert main(["launch", str(job_file), "--resume", "--", "--more"]) == 0
    assert lookup.read_json(asked) == stamp({"relaunched": True})


def test_a_remote_coordinator_receives_the_allowed_changes(
    make_run: MakeRun, coordinator: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = coordinator(make_run("gpt2-0000aa"), state="FAILED")
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    assert main(["resume", "gpt2", "--coordinator", fake.address, "--allow-changed", "lr"]) == 100
    (what, body), *_ = fake.told
    assert what == "resume"
    assert body["options"]["spec"]["allow_changed"] == ["lr"]


def test_a_coordinator_that_cannot_start_is_shown_with_the_end_of_its_log(make_run: MakeRun) -> None:
    folder = make_run("gpt2-0000aa")
    (folder.root / "coordinator.log").write_text("Traceback\nModuleNotFoundError: no sqlalchemy\n")
    (folder.root / "supervisor.json").write_text(json.dumps({"failed": "the coordinator died 5 times in a row"}))
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    with pytest.raises(ZrunError, match=r"(?s)died 5 times in a row.*no sqlalchemy"):
        start.wait_for_coordinator(lookup.Target(folder.job, "gpt2", folder), ended, print)


def test_a_job_is_handed_to_a_coordinator_without_launchers_variables_and_secrets_apart(
    job_file: Path, make_run: MakeRun, coordinator: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = coordinator(make_run("other-0000aa"), state="SUCCEEDED")
    fake.answers["POST jobs"] = {"job": "gpt2-0000bb"}
    job_file.write_text("name: gpt2\nrun: train.py\nsecrets: [KEY]\n")
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    monkeypatch.setenv("KEY", "s3cret")
    monkeypatch.setenv("MASTER_ADDR", "10.0.0.1")
    fake.status = {**fake.status, "job": "gpt2-0000bb"}
    assert main(["launch", str(job_file), "--coordinator", fake.address]) == 0
    (what, body), *_ = fake.told
    assert what == "jobs"
    assert body["secrets"] == {"KEY": "s3cret"}
    assert not {"KEY", "MASTER_ADDR", "ZRUN_TOKEN"} & set(body["env"])
    assert Path(body["run_dir"]).parent == job_file.parent / "runs"
    assert "s3cret" not in (Path(body["run_dir"]) / "spec.json").read_text()


@pytest.fixture
def elsewhere(
    make_run: MakeRun, coordinator: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> Callable[[str], Any]:
    """A coordinator whose last run of gpt2 is in this state; the next one is gpt2-0000bb."""

    def make(state: str) -> Any:
        fake = coordinator(make_run("gpt2-0000aa"), state=state)
        fake.answers["POST jobs"] = {"job": "gpt2-0000bb"}
        monkeypatch.setenv("ZRUN_TOKEN", "secret")
        return fake

    return make


def test_a_job_that_waits_for_nodes_elsewhere_says_how_they_join(
    job_file: Path, elsewhere: Callable[[str], Any], capsys: Captured
) -> None:
    fake = elsewhere("SUCCEEDED")
    launch = ["launch", str(job_file), "-d", "--coordinator", fake.address]
    fake.answers["/api/nodes"] = {"nodes": [{"node": "a", "state": "ok"}, {"node": "b", "state": "away"}]}
    assert main(launch) == 0
    assert "--join" not in capsys.readouterr().err
    assert main([*launch, "--set", "nodes=2"]) == 0
    output = capsys.readouterr().err
    assert "2 required, 1 ready" in output
    assert f"`zrun agent --join {fake.address} --token-file FILE`" in output
    assert f"`zrun token --join --coordinator {fake.address}`" in output


@pytest.mark.parametrize("state", ["SUCCEEDED", "FAILED", "STOPPED"])
def test_a_new_run_elsewhere_names_the_old_one_and_how_to_continue_that_first(
    job_file: Path, elsewhere: Callable[[str], Any], capsys: Captured, state: str
) -> None:
    fake = elsewhere(state)
    launch = ["launch", str(job_file), "-d", "--coordinator", fake.address]
    assert main(launch) == 0
    first = capsys.readouterr().err.splitlines()[0]
    assert f"the last run of gpt2, gpt2-0000aa, is {state}; `zrun resume gpt2-0000aa" in first
    assert main([*launch, "--fresh"]) == 0
    assert "gpt2-0000aa" not in capsys.readouterr().err


def test_a_live_remote_job_is_followed_although_its_checkpoint_dir_is_not_empty(
    job_file: Path, elsewhere: Callable[[str], Any], tmp_path: Path
) -> None:
    """Its checkpoints are no other run's."""
    fake = elsewhere("RUNNING")
    write_checkpoint(tmp_path / "saved", "gpt2")
    job_file.write_text(f"{job_file.read_text()}checkpoint: {{dir: {tmp_path / 'saved'}}}\n")
    assert main(["launch", str(job_file), "-d", "--attach", "--coordinator", fake.address]) == 0
    assert fake.told == []


def test_a_launch_that_is_repeated_for_a_job_that_is_over_ends_as_the_job_did(
    job_file: Path, elsewhere: Callable[[str], Any]
) -> None:
    """Kubernetes starts another pod when the one that followed went away with its node."""
    fake = elsewhere("RUNNING")
    launch = ["launch", str(job_file), "--attach", "--coordinator", fake.address]
    assert main([*launch, "-d", "--once", "uid-1"]) == 0
    fake.finish("FAILED")
    assert main([*launch, "--once", "uid-1"]) == 100
    assert fake.told == [], "nothing was begun"
    assert main([*launch, "-d", "--once", "uid-2"]) == 0
    assert [what for what, _ in fake.told] == ["jobs"]
