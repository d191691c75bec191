"""`zrun resume`: resumes a run that is not live and follows it like `zrun launch`.

A job of a standing coordinator is resumed by a request to it. A run that zrun has submitted to Slurm is submitted
again. Any other run gets a new supervisor on this machine.

The Target is the job that the user has named. Its `coordinator` is set only for a standing one, which serves many jobs.
`rollback` has the checked values of `--step` and `--skip-batches`, and is empty without them.
"""

import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
import msgspec

from zrun.cli.commands.job_command import whole_job_command
from zrun.cli.commands.job_files.render import find_executable
from zrun.cli.commands.running.launch import resolve_signals
from zrun.cli.launcher import inherited
from zrun.cli.launcher.allocation import restore_backend
from zrun.cli.launcher.follow import Viewer
from zrun.cli.launcher.resume_checks import check_not_held, check_resumable
from zrun.cli.options import allow_changed_option, env_file_option
from zrun.cli.output import console
from zrun.client import registry, slurm_commands, slurm_queue, slurm_record
from zrun.client.lookup import Target
from zrun.client.resume_hints import repeat_batch_script
from zrun.client.stored import StoredSpec, check_own, read_spec, read_state
from zrun.client.unpacked_bundle import require_whole_run
from zrun.core import env, split_runs
from zrun.core.errors import NotFoundError, UsageError
from zrun.core.host import atomic_files
from zrun.core.resume_advice import TYPED, repeat_command, spell_out
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.decisions.views.decoding import decode, decode_status
from zrun.launch import command_record, holders, launch_environment, moved_runs, runs, slurm_runs
from zrun.launch.choice.resuming import describe_resume
from zrun.launch.code_copies import providing
from zrun.launch.launch_environment import NotRepeatableError
from zrun.launch.repeats import changed_inputs
from zrun.launch.repeats.saved_work import find_saved_work
from zrun.launch.rollback import rollback_options
from zrun.launch.start import credentials
from zrun.launch.start.access_token import place_token
from zrun.launch.start.buckets import describe_unsure_lease
from zrun.launch.start.continued import list_lasting_changes, note_allowed_code, prepare_resume
from zrun.launch.start.embedded import hand_over, make_starter
from zrun.launch.stop_requests import to_numbers
from zrun.launch.supervisor import slurm_job
from zrun.launch.supervisor.backend import Backend
from zrun.launch.supervisor.backend import write as write_backend
from zrun.launch.supervisor.run_lease import RunLease
from zrun.migrations.spec import read_stored_spec
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.spec.load import load_job
from zrun.spec.syntax.env_file import read_env_files

_MOST_NAMED: Final = 5
"""How many variables a message lists."""
_DATA_LIMIT: Final = "data.max_quarantined"
_CopyProvider = Callable[[JobSpec], JobSpec]
"""Returns the job with its copy of the code, if it has one. It may write that, so call it once the run is taken."""


class _Changes(NamedTuple):
    """What the options change in the stored job."""

    allow_changed: tuple[str, ...]
    data_limit: int | None
    copy_code: bool


@whole_job_command
@click.option("-d", "--detach", is_flag=True, help="Run in the background and print the job id.")
@allow_changed_option
@click.option(
    "--copy-code", is_flag=True, help="Copy the project into the job's copy of the code again, as after a fix."
)
@click.option("--step", type=click.IntRange(min=0), help="Go back to the checkpoint of this step.")
@click.option("--skip-batches", metavar="FIRST-LAST", help="With --step: leave out the batches that these steps used.")
@click.option(
    "--set", "overrides", multiple=True, metavar=f"{_DATA_LIMIT}=N", help="Let zrun leave out N bad samples or batches."
)
@env_file_option("Take the values of the job's secrets from this .env file.")
def resume(
    target: Target,
    detach: bool,
    allow_changed: tuple[str, ...],
    copy_code: bool,
    step: int | None,
    skip_batches: str | None,
    overrides: tuple[str, ...],
    env_files: tuple[Path, ...],
    as_json: bool,
) -> int:
    """Resume an interrupted, preempted, stopped or failed JOB and follow its output.

    With --step, a job that has succeeded can be resumed too. The later checkpoints are moved aside.
    A job of `zrun launch --on slurm` is submitted again.
    """
    target.check_chosen()
    require_whole_run(target.folder, "saved state")
    changes = _Changes(allow_changed, _parse_data_limit(overrides), copy_code)
    target = _find_submitted_job(target, step)
    from_files = read_env_files(env_files, env.snapshot())
    if from_files:
        # Only secrets are taken from the files, because the stored job has its other variables.
        for name in from_files.keys() & set(_secrets_in(target)):
            env.put(name, from_files[name])

    rollback = rollback_options(target, step, skip_batches)
    if target.coordinator:
        if copy_code:
            raise UsageError(f"{target.job} belongs to a standing coordinator, and so has no copy of its code")
        _ask_coordinator(target, changes, rollback)
        return Viewer(target, owns_job=False, as_json=as_json, detach=detach, has_earlier_attempts=True).run()

    # If the run cannot be resumed from here, the error suggests another command, with these flags.
    typed_options = [("step", step), ("skip-batches", skip_batches), *(("allow-changed", key) for key in allow_changed)]
    typed_options += [("set", override) for override in overrides]
    repeated_flags = "".join(
        f" --{name} {shlex.quote(str(value))}" for name, value in typed_options if value is not None
    )
    repeated_flags += " --copy-code" if copy_code else ""
    return _resume_embedded(target, changes, rollback, repeated_flags, detach=detach, as_json=as_json)


def _parse_data_limit(overrides: tuple[str, ...]) -> int | None:
    """Return the limit that `--set` gives, if any. Raises UsageError for another field or an invalid value."""
    for override in overrides:
        if override.partition("=")[0].strip() != _DATA_LIMIT:
            hint = "to change another field, launch the job file or the command again with --resume=JOB"
            raise UsageError(f"`zrun resume --set` takes only {_DATA_LIMIT}=N", hint)
    if not overrides:
        return None
    return load_job(Path("--set"), text="name: job\nrun: train.py\n", overrides=overrides).data.max_quarantined


def _find_submitted_job(target: Target, step: int | None) -> Target:
    """Return the job to resume, which is normally `target` itself.

    If `target` is a launch below a job that zrun has submitted to Slurm, only that whole job can be submitted again.
    """
    # Nothing is submitted for a job without a local run directory, or from inside an allocation.
    if target.folder is None or slurm_job.from_env() is not None:
        return target
    enclosing_run = slurm_queue.find_whole_job(target.folder)
    # The target is itself the whole job, or else the user has submitted that job without zrun.
    if enclosing_run == target.folder or slurm_record.read_submission(enclosing_run) is None:
        return target
    if step is not None:
        why = f"{target.job} is a launch of {enclosing_run.job}, and --step cannot submit it alone"
        raise UsageError(why, "give this command inside an allocation")
    return Target(enclosing_run.job, read_spec(enclosing_run)["name"], enclosing_run)


def _ask_coordinator(target: Target, changes: _Changes, rollback: dict[str, Any]) -> None:
    """Ask a standing coordinator to resume its job, with this shell's values of the secrets."""
    has_changes = bool(changes.allow_changed) or changes.data_limit is not None
    options = dict(rollback)
    if has_changes or (target.folder is not None and reads.exists(target.folder.code_allowed_once_marker)):
        options["spec"] = _read_spec(target, changes)
        note_allowed_code(target.local_folder(), options["spec"])
    with target.client() as client:
        secret_names = {*decode_status(client.status(target.job))["secrets_missing"], *_secrets_in(target)}
        client.send_command(target.job, "resume", {"options": options, "secrets": env.select(sorted(secret_names))})


def _secrets_in(target: Target) -> list[str]:
    """Return the secret names from the local run directory. This shell's values replace the coordinator's."""
    stored_spec = read_stored_spec(target.folder)
    return spec_from_dict(stored_spec).secret_names if stored_spec else []


def _read_spec(target: Target, changes: _Changes) -> dict[str, Any]:
    """Read the stored spec, and apply `changes`. Keeps the lasting keys of its `allow_changed`."""
    spec = read_stored_spec(target.folder)
    record = slurm_record.read(target.folder)
    # `restarts` is None until the submitted Slurm job has begun the run. So far, only the submission has the new spec.
    if record is not None and record["submission"] is not None and record["restarts"] is None:
        spec = record["submission"]["resumed_spec"] or record["submission"]["spec"]
    if not spec:
        raise NotFoundError(f"the run directory of {target.job} was deleted or is not on this machine")
    if changes.data_limit is not None:
        spec = {**spec, "data": {**spec.get("data", {}), "max_quarantined": changes.data_limit, "max_explicit": True}}
    stored_keys = spec.get("allow_changed", [])
    lasting = list_lasting_changes(target.local_folder(), stored_keys)
    # New keys replace the stored ones, apart from `code`.
    kept = [key for key in lasting if key == "code" or not changes.allow_changed]
    allowed = [*dict.fromkeys([*kept, *changes.allow_changed])]
    return spec if allowed == stored_keys else {**spec, "allow_changed": allowed}


def _resume_embedded(
    target: Target,
    changes: _Changes,
    rollback: dict[str, Any],
    repeated_flags: str,
    *,
    detach: bool,
    as_json: bool,
) -> int:
    """Resume a run that has a coordinator of its own, here or through Slurm, and return its exit code."""
    folder = target.folder
    spec_json = _read_spec(target, changes)
    assert folder is not None
    spec_json = moved_runs.translate(folder, spec_json)
    stored = decode(StoredSpec, spec_json)
    check_own(folder)  # a resume executes the stored command, so refuse another user's run directory
    check_resumable(target, folder, stored, rolls_back=bool(rollback))

    def with_copy(spec: JobSpec) -> JobSpec:
        spec = msgspec.structs.replace(spec, copy_code=spec.copy_code or changes.copy_code)
        return providing.for_earlier_run(spec, folder, is_renewed=changes.copy_code)

    # This command is outside any allocation, the run was last in a batch job, and Slurm is installed here.
    if slurm_job.from_env() is None and slurm_record.read(folder) and slurm_commands.is_installed():
        from zrun.cli.launcher.slurm import follow

        _submit_again(target, spec_from_dict(spec_json), rollback, with_copy)
        return follow([folder], detach=detach, as_json=as_json)

    backend, lease = _prepare_here(target, folder, spec_json, rollback, repeated_flags, with_copy)
    description = describe_resume(find_saved_work(folder), f" in {folder.root}")
    console.say(f"zrun: {target.job}: {description}")
    if backend.port:  # each node has joined at this port, with a command of its own
        console.say("zrun: waiting for the other nodes; run their original commands again")
    code = Viewer(
        target,
        owns_job=True,
        preempt_signals=resolve_signals(stored["preempt"]["signals"]),
        passed_signals=to_numbers(stored["torchrun"]["signals"] if stored["torchrun"] else ()),
        asks_slurm_on_sigterm=backend.term_stops,
        as_json=as_json,
        detach=detach,
        has_earlier_attempts=True,
        start=partial(hand_over, lease, make_starter(folder, begun=lambda: None)),
    ).run()
    if read_state(folder) == JobState.SUCCEEDED:
        # The record beside the checkpoints must not lead a later command to this finished run.
        command_record.withdraw(folder)
    return code


def _submit_again(target: Target, spec: JobSpec, rollback: dict[str, Any], with_copy: _CopyProvider) -> None:
    from zrun.launch.start.slurm import resubmit

    folder = target.local_folder()
    submission = slurm_record.read_submission(folder)
    if submission is None:
        why = f"{target.job} ran in a batch script that zrun has not submitted"
        raise UsageError(why, repeat_batch_script(target.job))

    credentials.supply(spec)
    runs.check_secrets(spec.secret_names)
    with runs.launch_lock(folder.root.parent):
        check_not_held(target)  # another command may have been faster
        spec = with_copy(spec)
        if read_state(folder):
            console.say(f"zrun: {target.job}: {describe_resume(find_saved_work(folder))}")
        resubmit(folder, submission, spec, rollback, find_executable())


def _prepare_here(
    target: Target,
    folder: RunFolder,
    spec_json: dict[str, Any],
    rollback: dict[str, Any],
    repeated_flags: str,
    with_copy: _CopyProvider,
) -> tuple[Backend, RunLease]:
    """Take the run, and prepare its directory for a supervisor on this machine. The Backend says how agents start."""
    slurm_runs.check_not_stopped(folder)
    backend = restore_backend(folder)
    credentials.supply(spec_from_dict(spec_json))
    runs.check_secrets(spec_from_dict(spec_json).secret_names)
    _restore_environment(folder, spec_from_dict(spec_json), repeated_flags)
    inherited.print_warnings(spec_json)

    # If Slurm has killed the earlier ranks, the job is `fenced`, and need not wait for their leases to expire.
    is_fenced = runs.was_killed_by_slurm(folder)
    lease = holders.take_run(folder, spec_from_dict(spec_json).checkpoint.dir, is_fenced=is_fenced)
    with ExitStack() as on_error:
        on_error.callback(lease.release)
        spec = with_copy(spec_from_dict(spec_json))
        if spec.code_copy is not None:
            spec_json = spec_to_dict(spec)
        prepare_resume(folder, spec_json, rollback, fenced="Slurm" if is_fenced else "")
        split_runs.link_checkpoints(folder.root, spec.checkpoint.dir)
        warnings = (place_token(folder, spec, backend), describe_unsure_lease(folder, spec.checkpoint.dir))
        for warning in filter(None, warnings):
            console.say(f"zrun: warning: {warning}")
        runs.move_to_slurm_job(folder)
        slurm_runs.begin(folder)
        changed_inputs.record(folder, spec, time.time())
        write_backend(folder, backend)
        # It is always rewritten, because its mtime determines the newest run.
        atomic_files.write_json(folder.spec_json, spec_to_dict(spec))
        registry.register(target.job, target.name, folder.root)
        on_error.pop_all()
    return backend, lease


def _restore_environment(folder: RunFolder, spec: JobSpec, repeated_flags: str) -> None:
    """Restore the variables that a launch had got from its command, and name those in which this shell differs.

    If the launch cannot run alone, raises UsageError with the command to repeat, which includes `repeated_flags`.
    """
    if spec.torchrun is not None and spec.torchrun.taken_over:
        try:
            restored = launch_environment.restore(folder, spec)
        except NotRepeatableError as error:
            hint = repeat_command(folder.job, spec.nodes_max, repeated_flags)
            typed = spec.torchrun.options.get(TYPED)
            why = f"{folder.job} is a launch of a command, and cannot be resumed alone: {error}"
            raise UsageError(why, spell_out(hint, typed) if typed else hint) from None
        if restored:
            console.say(f"zrun: the ranks get what their command had set: {format_list(restored, _MOST_NAMED)}")

    if changed := command_record.changed_variables(folder, spec):
        names = format_list(changed, _MOST_NAMED)
        console.say(f"zrun: warning: {folder.job} was started with other values of {names}; it now gets this shell's")
