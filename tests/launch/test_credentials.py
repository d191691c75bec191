"""A run holds no credential, and resumes as if it did. Starts no training."""

import json
from unittest.mock import MagicMock

import pytest

from zrun.agent.node_command import NodeCommand
from zrun.cli.main import main
from zrun.client import credential_store, slurm_record
from zrun.client.stored import read_spec
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.core.strings.credentials import PREFIX
from zrun.launch import runs
from zrun.launch.job_changes import list_changes
from zrun.launch.job_file import JobFile
from zrun.launch.job_file_record import JobFileRecord
from zrun.launch.observer import RunObserver
from zrun.launch.same_command import Command
from zrun.launch.start import cluster, credentials, slurm
from zrun.launch.start.embedded import prepare_run
from zrun.launch.supervisor.backend import Backend
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.migrations.spec import read_stored_spec
from zrun.render.target import RenderRequest
from zrun.spec.job import JobSpec, spec_from_dict
from zrun.spec.secret_values import hide_credentials, reveal_credentials, select_redacted
from zrun.wire.order import JobConfig

VALUE = "a-made-up-credential"


@pytest.fixture(autouse=True)
def own_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("zrun.launch.start.embedded.start_supervisor", lambda *_: None)
    monkeypatch.setattr("zrun.launch.start.embedded.is_supervised", lambda _: True)
    yield
    leave_shell()


@pytest.fixture
def spec(tmp_path):
    words = ["train.py", "--hub_token", VALUE, "--eos_token", "<|endoftext|>"]
    return JobSpec("train", words, workdir=str(tmp_path), env={"DB": f"postgresql://me:{VALUE}2@host"})


def leave_shell():
    env.set_or_unset({name: None for name in env.snapshot() if name.startswith(PREFIX)})


def launch(tmp_path, spec, state="PREEMPTED", slurm=None) -> RunFolder:
    """Give the command in a new shell, and let its job end in this state."""
    command = Command(tmp_path / "runs", spec, slurm)
    run = prepare_run(spec, command, Backend(), RunObserver(), token="", is_local=True)
    run.start()
    assert credentials.supply(run.spec).run == spec.run
    run.folder.verdict_file.write_text(json.dumps({"state": state}))
    leave_shell()
    return run.folder


def files_with_value(folder):
    return [path.name for path in folder.root.rglob("*") if path.is_file() and VALUE.encode() in path.read_bytes()]


def test_a_resume_gets_the_values_that_the_run_lacks(tmp_path, spec):
    folder = launch(tmp_path, spec)
    assert files_with_value(folder) == []
    assert "<|endoftext|>" in folder.job_yaml.read_text()
    assert list_changes(read_spec(folder), spec) == []
    resumed = credentials.supply(spec_from_dict(read_stored_spec(folder)))
    assert (resumed.run, resumed.env) == (spec.run, spec.env)


@pytest.mark.parametrize("state_folder", ["state", "of-a-new-container", "/dev/null"])
@pytest.mark.parametrize("is_requeue", [False, True])
def test_the_same_command_needs_no_state_directory(tmp_path, spec, monkeypatch, state_folder, is_requeue):
    first = launch(tmp_path, spec, slurm=SlurmJob("7", requeue_count=0) if is_requeue else None)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / state_folder))
    assert launch(tmp_path, spec, slurm=SlurmJob("7", requeue_count=1) if is_requeue else None) == first
    assert files_with_value(first) == []


def test_elsewhere_a_resume_names_the_values_and_takes_them_from_the_shell(tmp_path, spec, monkeypatch):
    stored = spec_from_dict(read_stored_spec(launch(tmp_path, spec)))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "of-a-colleague"))
    with pytest.raises(UsageError, match="HUB_TOKEN, URL_PASSWORD") as caught:
        credentials.supply(stored)
    for name in stored.credential_names:
        assert f"export {name}=" in caught.value.hint
        env.put(name, "their-own")
    assert credentials.supply(stored).run[2] == "their-own"


def test_a_run_that_has_stored_the_values_continues_with_an_unchanged_job(tmp_path, spec, monkeypatch):
    with monkeypatch.context() as old_release:
        old_release.setattr(credentials, "withhold", lambda _, spec: spec)
        first = launch(tmp_path, spec)
    assert launch(tmp_path, spec) == first
    assert read_spec(first)["run"] == spec.run


def test_deleting_a_run_deletes_its_values_but_deleting_a_copy_does_not(tmp_path, spec):
    folder = launch(tmp_path, spec, "SUCCEEDED")
    copy = runs.make_folder(tmp_path / "copy/runs", "train", folder.job)
    for name in ("spec.json", "verdict.json"):
        (copy.root / name).write_bytes((folder.root / name).read_bytes())
    for deleted, is_kept in ((copy, True), (folder, False)):
        assert main(["rm", "-y", str(deleted.root)]) == 0
        assert bool(credential_store.read(folder.job)) == is_kept


@pytest.mark.parametrize(("value", "is_redacted"), [(VALUE, True), ("postgres", False), ("llama-finetune", False)])
def test_a_password_that_may_be_part_of_a_path_is_not_redacted(value, is_redacted):
    _, values = hide_credentials(JobSpec("train", ["train.py", "--password", value]))
    assert bool(select_redacted({"workdir": "/home/me/llama-finetune"}, values)) == is_redacted


def test_a_joined_node_stores_none_of_its_own_credentials_and_redacts_them(tmp_path, spec):
    NodeCommand(tmp_path).write(spec, tmp_path)
    assert VALUE not in (tmp_path / "command.json").read_text()
    config = NodeCommand(tmp_path).apply(JobConfig("train-0000aa", "", {}, {}, {}))
    assert (config.spec["run"], config.spec["env"]) == (spec.run, spec.env)
    assert VALUE in config.secrets.values()


@pytest.mark.parametrize("launcher", ["torchrun", "accelerate launch", "deepspeed"])
def test_a_job_is_not_named_after_a_leading_assignment(tmp_path, monkeypatch, capsys, launcher):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    assert main(["--dry-run", f"WANDB_API_KEY={VALUE}", "A=1", *launcher.split(), "train.py"]) == 0
    shown = capsys.readouterr()
    assert f"name: {launcher.split()[0]}\n" in shown.out
    assert VALUE not in shown.out + shown.err


def test_a_submission_to_slurm_stores_no_credential(tmp_path, spec, monkeypatch):
    monkeypatch.setattr(slurm, "_sbatch", lambda *_: slurm._AcceptedJob("7", "", {}))
    request = RenderRequest(spec, tmp_path / "job.yaml", "zrun", text="name: train\nrun: train.py\n")
    additions = JobFileRecord.of(spec, request.text, spec.run[1:], [], [])
    (folder,) = slurm.submit(request, [JobFile(tmp_path / "runs", spec, additions=additions)], [])
    assert files_with_value(folder) == []
    leave_shell()
    submitted = spec_from_dict(slurm_record.read_submission(folder)["spec"])
    assert credentials.supply(submitted) == spec


@pytest.mark.parametrize("was_cancelled", [False, True])
def test_a_run_that_is_submitted_again_has_a_new_token_in_the_queue(tmp_path, spec, monkeypatch, was_cancelled):
    monkeypatch.setattr(slurm, "_sbatch", lambda *_: slurm._AcceptedJob("7", "", {}))
    request = RenderRequest(spec, tmp_path / "job.yaml", "zrun", text="name: train\nrun: train.py\n")
    (folder,) = slurm.submit(request, [JobFile(tmp_path / "runs", spec)], [])
    first_token = folder.token.read_text()
    if not was_cancelled:
        folder.token.unlink()
    slurm.resubmit(folder, slurm_record.read_submission(folder), spec_from_dict(read_stored_spec(folder)), {}, "zrun")
    assert folder.token.read_text() not in {"", first_token}


def test_a_submission_to_a_standing_cluster_stores_no_credential(tmp_path, spec, monkeypatch):
    client = MagicMock(**{"jobs.return_value": [], "submit.return_value": {"job": "train-0000aa"}})
    client.__enter__.return_value = client
    monkeypatch.setattr(cluster, "connect", lambda *_, **__: client)
    target, _ = cluster.submit_run(JobFile(tmp_path / "runs", spec), "the test's", attach=False, once="")
    assert files_with_value(target.folder) == []
    (body,) = client.submit.call_args.args
    assert reveal_credentials(spec_from_dict(body["spec"]), body["secrets"]) == spec
