"""Which run a torchrun-style command continues. Run directories are made by hand, and no job starts."""

import json
import os

import pytest
from msgspec.structs import replace
from tests.support.input_record import record_sources

from zrun.core.errors import UsageError
from zrun.core.resume_advice import for_torchrun_form
from zrun.formats.script_saves import output_folders
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger
from zrun.launch import command_record, runs
from zrun.launch.same_command import Command
from zrun.launch.start import adoption
from zrun.launch.start.continued import continue_run
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.files import hold_lock
from zrun.launch.supervisor.slurm_job import SlurmJob
from zrun.spec.job import JobSpec, spec_to_dict

SPEC = JobSpec("train", ["train.py", "--lr=1"])


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """`launch(state, ...)` does what a command does to its run, leaves that in `state`, and returns its directory."""
    monkeypatch.setattr(slurm_job, "describe", lambda *_, **__: {})
    launches = iter(range(1, 100))

    def launch(state, spec=SPEC, **options):
        command = Command(tmp_path, spec, **options)
        choice = command.choose()
        launch.message = choice.message
        folder = choice.folder or runs.make_folder(tmp_path, spec.name)
        runs.write_job(folder, spec_to_dict(spec), "", command.slurm)
        os.utime(folder.spec_json, (0, next(launches)))
        command.record(folder, unasked=choice.is_implicit_resume)
        saves = {"checkpoints": [{"step": 1}], "script_checkpoint": {"step": 1}}
        folder.verdict_file.write_text(json.dumps({"state": state} | saves))
        return folder

    return launch


@pytest.mark.parametrize("state", ["PREEMPTED", "RUNNING"])
def test_the_same_command_resumes_an_unfinished_run_until_it_ends(launch, state):
    first = launch(state)
    assert launch("SUCCEEDED") == first
    assert "resuming it (--fresh starts over)" in launch.message
    assert launch("SUCCEEDED") != first


@pytest.mark.parametrize(("state", "options"), [("FAILED", {"resume": ""}), ("PREEMPTED", {})])
def test_a_run_that_has_saved_nothing_is_not_said_to_resume(launch, state, options):
    first = launch(state)
    first.verdict_file.write_text(json.dumps({"state": state}))
    assert launch("SUCCEEDED", **options) == first
    assert "; zrun knows of no checkpoint that the script loads, so it runs from its start" in launch.message


def test_a_killed_run_whose_script_has_saved_is_not_said_to_start_over(launch, tmp_path):
    first = launch("RUNNING")
    first.verdict_file.unlink()
    first.node("a").mkdir()
    (tmp_path / "last.pt").touch()
    Ledger(first.node("a"), 1, 0).append("written", path=str(tmp_path / "last.pt"), kind=Kind.STATE, setup=False)
    assert launch("SUCCEEDED") == first
    assert launch.message.endswith("provided that the script loads its checkpoint")


def test_a_requeued_command_that_has_only_launched_is_not_said_to_start_over(launch):
    first = launch("RUNNING", slurm=SlurmJob("7", 0, ""))
    first.verdict_file.unlink()
    first.launch_ids_file.write_text("train-ranks-0000aa\n")
    assert launch("SUCCEEDED", slurm=SlurmJob("7", 1, "")) == first
    assert launch.message.endswith("running the command again, whose training will say whether it resumes")


@pytest.mark.parametrize("named", [False, True])
@pytest.mark.parametrize("state", ["STOPPED", "FAILED"])
def test_a_stopped_or_failed_run_continues_only_on_request(launch, state, named):
    first = launch(state, named=named)
    second = launch(state, named=named)
    assert first != second
    assert f"--resume={first.job}" in launch.message
    assert launch(state, named=named, resume="") == second
    assert launch("SUCCEEDED", replace(SPEC, run=["train.py"]), named=named, resume=first.job) == first
    with pytest.raises(UsageError, match="nothing to resume"):
        launch(state, named=named, resume=first.job)


def test_fresh_observing_and_other_commands_leave_a_run_alone(launch):
    first = launch("PREEMPTED")
    for changes in ({"run": ["train.py", "--lr=2"]}, {"workdir": "/other"}, {"nproc_per_node": 2}, {"seed": 1}):
        assert launch("SUCCEEDED", replace(SPEC, **changes)) != first
    assert launch("PREEMPTED") == first
    second = launch("PREEMPTED", fresh=True)
    third = launch("SUCCEEDED", replace(SPEC, observe=True))
    assert len({first.job, second.job, third.job, launch("SUCCEEDED").job}) == 4


def test_an_output_folder_that_zrun_has_renamed_was_not_deleted(launch, tmp_path):
    first = launch("PREEMPTED")
    output = tmp_path / "out"
    output.mkdir()
    record_sources(first, output=output)
    first.node("a").mkdir()
    assert output_folders.set_aside(output, Ledger(first.node("a"), 3, 0))
    assert Command(tmp_path, SPEC).choose().folder == first


@pytest.mark.parametrize("change", ["settings.json was edited", "out was deleted", "elsewhere was deleted", "nothing"])
def test_a_changed_job_continues_only_on_request_or_in_a_requeue(launch, tmp_path, change):
    first = launch("PREEMPTED", slurm=SlurmJob("7"))
    settings = tmp_path / "settings.json"
    settings.write_text("1")
    output = {"out": tmp_path / "out", "elsewhere": "/scratch/of/a/node"}.get(change.split()[0], tmp_path)
    record_sources(first, [settings], output)
    settings.write_text("2" if "edited" in change else "1")
    for options in ({"resume": ""}, {"slurm": SlurmJob("7", 1)}):
        assert Command(tmp_path, SPEC, **options).choose().folder == first
    if change.startswith(("settings", "out")):
        assert launch("PREEMPTED") != first
        assert f"{change}; starting over (--resume={first.job} would continue it)" in launch.message
    else:
        assert launch("PREEMPTED") == first


def test_a_run_that_a_rank_has_found_changed_gives_way_to_a_new_one(launch, tmp_path):
    first = launch("PREEMPTED")
    mark = first.auto_resume_marker
    assert (launch("PREEMPTED", resume=""), mark.exists()) == (first, False)
    assert (launch("FAILED"), mark.exists(), Command(tmp_path, SPEC).was_refused()) == (first, True, False)
    mark.write_text("lr was 1, not 2")
    assert Command(tmp_path, SPEC).was_refused()
    assert launch("FAILED") != first
    assert f"but lr was 1, not 2; starting over (--resume={first.job} would continue it)" in launch.message
    assert not Command(tmp_path, SPEC).was_refused()


def test_a_withdrawn_run_is_not_found_through_its_checkpoint_directory(launch, tmp_path):
    spec = replace(SPEC, checkpoint=replace(SPEC.checkpoint, dir=str(tmp_path / "volume")))
    first = launch("SUCCEEDED", spec)
    second = launch("PREEMPTED", spec)
    command_record.withdraw(first)
    assert command_record.read(tmp_path / "volume/.zrun").folder == second
    command_record.withdraw(second)
    assert command_record.read(tmp_path / "volume/.zrun") is None


def test_resume_starts_the_first_run_but_does_not_guess_among_others(launch):
    first = launch("FAILED", resume="")
    with pytest.raises(UsageError, match="has no run") as refused:
        launch("FAILED", replace(SPEC, run=["train.py"]), resume="")
    assert f"--resume={first.job}" in refused.value.hint
    with pytest.raises(UsageError, match="is not a run of train"):
        launch("FAILED", resume="train-000000")


@pytest.mark.parametrize("variable", ["LR", "MODEL_PATH", "REPORT_TO", "SLURM_ARRAY_TASK_ID", "SLURM_PROCID"])
@pytest.mark.parametrize("again", [None, SlurmJob("7", 1), SlurmJob("8")])
def test_members_of_a_sweep_each_find_their_own_run(launch, monkeypatch, variable, again):
    def member(value, slurm):
        monkeypatch.setenv(variable, value)
        return launch("PREEMPTED", slurm=slurm).job

    jobs = [member(value, again and SlurmJob("7")) for value in "123"]
    assert len(set(jobs)) == 3
    assert [member(value, again) for value in "213"] == [jobs[1], jobs[0], jobs[2]]


def test_a_new_allocation_or_terminal_is_the_same_command_and_another_variable_is_named(launch, monkeypatch):
    first = launch("PREEMPTED")
    for name in ("SLURM_JOB_ID", "HOSTNAME", "MASTER_PORT", "CUDA_VISIBLE_DEVICES", "SSH_TTY", "TMPDIR", "HF_TOKEN"):
        monkeypatch.setenv(name, "new")
    assert launch("PREEMPTED") == first
    monkeypatch.setenv("FOLD", "private value")
    second = launch("PREEMPTED")
    assert second != first
    assert f"other values of FOLD; starting over (--resume={first.job}" in launch.message
    assert "private value" not in (second.root / "command.json").read_text()


def test_runs_of_one_command_at_the_same_time_never_take_each_other(launch):
    first = launch("RUNNING")
    lock = hold_lock(first)
    second = launch("PREEMPTED")
    assert second != first
    with pytest.raises(UsageError, match="is live"):
        launch("RUNNING", resume=first.job)
    os.close(lock)
    with pytest.raises(UsageError, match="several runs"):
        launch("RUNNING", resume="")
    third = launch("PREEMPTED")
    assert third not in (first, second)
    assert "several times at once" in launch.message
    assert launch("PREEMPTED") == third


def test_under_submitit_only_the_same_slurm_job_resumes_unasked(launch):
    spec = replace(SPEC, run=["python", "-u", "-m", "submitit.core._submit", "/logs"])
    cancelled = launch("PREEMPTED", spec, slurm=SlurmJob("7"))
    second = launch("PREEMPTED", spec, slurm=SlurmJob("8"))
    assert second != cancelled
    assert f"another submitit job, which may have had other arguments; starting over (--resume={cancelled.job}" in (
        launch.message
    )
    assert launch("PREEMPTED", spec, slurm=SlurmJob("7", 1)) == cancelled
    assert launch("PREEMPTED", spec, slurm=SlurmJob("9"), resume=second.job) == second
    assert launch("PREEMPTED", spec, slurm=SlurmJob("10"), resume="") == second


def test_a_command_that_a_function_of_submitit_gives_has_its_own_arguments(launch, monkeypatch):
    monkeypatch.setenv("SUBMITIT_EXECUTOR", "slurm")
    assert launch("PREEMPTED", slurm=SlurmJob("7")) == launch("PREEMPTED", slurm=SlurmJob("8"))


def test_a_run_of_a_running_slurm_job_is_live_even_if_its_lock_is_not_visible(launch, monkeypatch):
    first = launch("RUNNING", slurm=SlurmJob("7"))
    monkeypatch.setattr(slurm_job, "describe", lambda *_, **__: {"JobState": "RUNNING", "Restarts": "0"})
    assert launch("RUNNING", slurm=SlurmJob("8")) != first


def test_a_run_of_an_earlier_release_continues_after_a_requeue_or_on_request(launch, tmp_path):
    old = launch("PREEMPTED", slurm=SlurmJob("7"))
    (old.root / "command.json").unlink()
    cases = [{"slurm": SlurmJob("7", 1), "fresh": True}, {"resume": ""}, {"slurm": SlurmJob("8", 1)}, {}]
    assert [Command(tmp_path, SPEC, **options).choose().folder for options in cases] == [old, old, None, None]


def test_a_checkpoint_directory_that_a_live_command_uses_is_not_taken(tmp_path, monkeypatch):
    spec = replace(SPEC, checkpoint=replace(SPEC.checkpoint, dir=str(tmp_path / "volume")))
    Command(tmp_path, spec).record(runs.make_folder(tmp_path, "train"))
    monkeypatch.setattr(adoption, "LOCK_STAYS_S", 0)
    with pytest.raises(UsageError, match="still using"):
        adoption._wait_until_unused(tmp_path / "volume", "train-0000aa", print)


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("repair a, then run `zrun resume`", "repair a, then run {} right after `zrun`"),
        ("zrun resume --allow-changed seed a-01", "run {} --allow-changed seed right after `zrun`"),
        ("start over with zrun launch --fresh", "start over with --fresh"),
    ],
)
def test_hints_name_the_options_of_this_form(hint, expected):
    assert for_torchrun_form(hint, "a-01", 2) == expected.format("the same command on every node, with --resume=a-01")


def test_only_a_requeue_is_marked_as_one(launch, tmp_path):
    first = launch("PREEMPTED", slurm=SlurmJob("7"))
    for options, is_requeue in (({"slurm": SlurmJob("7", 1), "resume": ""}, True), ({"resume": ""}, False)):
        command = Command(tmp_path, SPEC, **options)
        continue_run(SPEC, command, first, command.choose(), "")
        assert first.accepted_edits_marker.exists() != is_requeue
