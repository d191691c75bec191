"""Prints the verdict of a job that a Viewer has followed, and adds what only the run directory can tell."""

from zrun.cli.output import console
from zrun.cli.output.copy_results import format_results
from zrun.cli.output.display import Display
from zrun.cli.output.verdict import format_ending
from zrun.client.disk_use import is_deleted
from zrun.client.lookup import Target
from zrun.client.stored import find_code_copy, read_spec
from zrun.core.resume_advice import TYPED, repeat_command
from zrun.core.run_dir import RunFolder
from zrun.core.states import FaultClass, JobState
from zrun.decisions.views.decoding import StatusView, last_incident
from zrun.launch import command_record, lost_runs
from zrun.launch.supervisor import backend


def print_verdict(target: Target, verdict: StatusView, display: Display) -> None:
    """Print how the job has ended, with the first line in the colour of its state."""
    folder = target.folder
    torchrun = read_spec(folder)["torchrun"]
    command = torchrun["options"].get(TYPED, "") if torchrun else ""  # as the user has typed it
    if folder is None:
        lines = format_ending(verdict, f"zrun logs {target.job}", command)
    else:
        lines = format_ending(verdict, str(folder.root), command, is_deleted)
        if (copy := find_code_copy(folder)) is not None:
            lines += format_results(copy)

    node_fault = verdict["incident"] and last_incident(verdict)["code"] == FaultClass.NODE
    if node_fault and (error := target.crash_loop()):
        lines.insert(1, f"  cause     {console.one_line(error)}")  # a crashed agent cannot report its own error
    for index, text in enumerate(lines):
        display.say(text, None if index else console.STATE_STYLE.get(verdict["state"]))


def find_better_hint(target: Target, verdict: StatusView) -> str | None:
    """Return how to resume a job, if the run directory shows that the verdict's hint does not apply as it is."""
    folder = target.folder
    if folder is None or verdict["state"] not in {JobState.PREEMPTED, JobState.STOPPED}:
        return None

    hint = verdict["hint"]
    if verdict["state"] == JobState.PREEMPTED:
        hint = _advise_preempted(folder, verdict) or hint
    if hint and verdict["checkpoints"]:
        hint = lost_runs.qualify_resume_hint(hint, folder, is_command=bool(read_spec(folder)["torchrun"]))
    return None if hint == verdict["hint"] else hint


def _advise_preempted(folder: RunFolder, verdict: StatusView) -> str | None:
    record = command_record.read(folder.root)
    if backend.read(folder).is_slurm_job_file:
        return "the job resumes by itself if Slurm requeues it; otherwise submit it again"
    # If another run has the same command, repeating that would not say which to resume. The hint names the job.
    if record is not None and record.has_twin:
        return repeat_command(folder.job, len(verdict["nodes"]))
    return None
