"""Prepares the directory of an earlier run, so that the run continues.

No coordinator is running at this point. So the options of the resume go into a file, the *resume request*, which the
run's next coordinator reads. A *rollback* is the options that go back to an earlier step, or skip batches.
"""

from typing import Any

from zrun.client import slurm_record
from zrun.client.lookup import Target, read_json
from zrun.client.stored import read_state
from zrun.core.host.private_files import write_text
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage import reads
from zrun.formats import other_runs
from zrun.launch import moved_runs, same_command
from zrun.launch.choice.records import RunChoice
from zrun.launch.job_file import JobFile
from zrun.launch.rollback import rollback_options
from zrun.launch.same_command import Command
from zrun.launch.start.access_token import renew_token
from zrun.launch.supervisor.start import request_resume
from zrun.migrations import input_records
from zrun.migrations.spec import read_stored_spec
from zrun.spec.job import JobSpec, keep_data_limit, keep_milestones, keep_seeding, spec_to_dict


def continue_run(spec: JobSpec, origin: JobFile | Command, folder: RunFolder, choice: RunChoice, token: str) -> JobSpec:
    """Ask the run's next coordinator to resume it. Return the job with the run's seeding and count of attempts."""
    rollback = {}
    if isinstance(origin, Command):
        rollback = rollback_options(Target(folder.job, spec.name, folder), origin.step, origin.skip_batches)
    elif choice.is_submitted:  # this is inside a Slurm job, and the options were given when it was submitted
        rollback = _submitted_rollback(folder)

    stored_spec = read_stored_spec(folder)
    spec = keep_milestones(keep_seeding(spec, stored_spec), stored_spec)
    spec = keep_data_limit(spec, stored_spec)
    spec = same_command.continue_attempts(spec, folder, choice)
    # After a requeue, Slurm has killed all of the job's earlier processes, which `fenced` tells the coordinator.
    fenced = "Slurm" if choice.was_killed_by_slurm else ""
    is_asked = origin.resume is not None or choice.is_submitted or bool(rollback)
    options = rollback if is_asked and not choice.is_requeue else rollback | {"unasked": True}
    prepare_resume(folder, spec_to_dict(spec), options, fenced=fenced, token=token)
    if not choice.is_requeue:
        write_text(folder.accepted_edits_marker, "")
    return spec


def _submitted_rollback(folder: RunFolder) -> dict[str, Any]:
    """Return the options of the `zrun resume --step` that has submitted the run, or {} once they have been used.

    Otherwise every requeue would go back to that step again.
    """
    record = slurm_record.read(folder)
    if record is None or record["submission"] is None:
        return {}
    # The options are still unused if no allocation has begun the run, which would have set "restarts", or if the last
    # one has left its resume request unread.
    is_unused = record["restarts"] is None or "step" in read_json(folder.resume_request)
    return record["submission"]["rollback"] if is_unused else {}


def list_lasting_changes(folder: RunFolder, allowed: list[str]) -> list[str]:
    """Return those keys of the stored `--allow-changed` that hold for a later `zrun resume` too."""
    return [key for key in allowed if key != "code" or not reads.exists(folder.code_allowed_once_marker)]


def note_allowed_code(folder: RunFolder, spec: dict[str, Any]) -> None:
    """Call before the run continues with `spec`. Unless it was launched so, `--allow-changed code` must not last."""
    is_stored = "code" in read_stored_spec(folder).get("allow_changed", ())
    if "code" in spec.get("allow_changed", ()) and not is_stored:
        write_text(folder.code_allowed_once_marker, "")


def prepare_resume(
    folder: RunFolder, spec: dict[str, Any], request: dict[str, Any], *, fenced: str = "", token: str = ""
) -> None:
    """Prepare to resume a run that the caller has taken (holders.py). Raises UsageError.

    `request` has the options of a rollback, and `unasked` if the launch continues the run by itself.
    `fenced` names the system that killed all of the job's processes, including those on nodes that may never respond
    again. `token` is an access token that other nodes already have.
    """
    input_records.store_converted(folder)
    move = moved_runs.settle(folder, spec)
    renew_token(folder, token)

    # Clear the last launch's flags: that it resumed without `--resume` or accepted edits, that it ended in favour of
    # an earlier run, and what it launched.
    folder.auto_resume_marker.unlink(missing_ok=True)
    folder.accepted_edits_marker.unlink(missing_ok=True)
    note_allowed_code(folder, spec)
    other_runs.forget_match(folder)
    folder.launch_ids_file.unlink(missing_ok=True)

    options: dict[str, Any] = {}
    if spec and spec != read_stored_spec(folder):
        options["spec"] = spec
    if move is not None:
        options["moved"] = {"old": move.old, "new": move.new}
    if fenced:
        options["fenced"] = fenced
    if read_state(folder) not in FINAL:  # it was interrupted
        options["relaunched"] = True
    request_resume(folder, options | request)
