"""Connects a launch with the command above it, as a torchrun line in train.sh is below `zrun bash train.sh`.

The code that starts a run calls a `RunObserver`, so that its caller learns which run was chosen.

The second part has queries about stored runs. A command may itself run as a job, while each of its launches becomes
another job. The queries tell whether the command's job has trained, or has left that to its launches.
"""

from pathlib import Path

from zrun.client.stored import read_launches, read_spec, read_state, read_verdict
from zrun.core import split_runs
from zrun.core.ipc.command_folder import OUTCOME_FILE
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.storage import reads
from zrun.formats.checkpoint.directory import CONTROL
from zrun.launch import skim


class RunObserver:
    """Callbacks from a launch. This class only remembers the run; command_part.py has the subclass that does more."""

    folder: RunFolder | None = None
    host: RunFolder | None = None
    """The job that runs the command above this launch, if there is one."""
    activity = ""
    """What the launch does for that command, as in "taking over the launch of train.py"."""

    def on_run_chosen(self, folder: RunFolder) -> None:
        """Called once the run is chosen, before its ranks start."""
        self.folder = folder

    def is_passed_over(self) -> bool:
        """Whether the first node has skipped this launch, because an earlier run has finished it.

        Every other node asks repeatedly while it waits for the first node's job. On True, it exits with success.
        """
        return False


# Queries about a command's job


def has_only_launched(folder: RunFolder) -> bool:
    """Whether a job's command has ended, and left all training to launches that were jobs of their own."""
    # This file has the command's exit status, and is written only if the command has launched.
    if not reads.exists(folder.root / OUTCOME_FILE):
        return False
    return not _has_work(folder)


def is_untrained_stage(folder: RunFolder) -> bool:
    """Whether the job is a Python program below a command that has ended by itself, without a training step."""
    torchrun = read_spec(folder)["torchrun"]
    if not (torchrun and torchrun["is_stage"]) or read_state(folder) not in (JobState.SUCCEEDED, JobState.FAILED):
        return False
    return not (has_stepped(folder) or read_launches(folder))


def is_needless_stage(folder: RunFolder) -> bool:
    """Whether such a program has succeeded, so that neither its verdict nor its run is of any use."""
    return is_untrained_stage(folder) and read_state(folder) == JobState.SUCCEEDED and not _has_work(folder)


def _has_work(folder: RunFolder) -> bool:
    # `preserved` holds files of the script that zrun has kept from being lost.
    entries = {entry for place in (folder.checkpoints, folder.root / "preserved") for entry in reads.glob(place, "*")}
    if split_runs.find_project_folder(folder.root) is not None:
        entries.discard(folder.checkpoints / CONTROL)  # the launch itself has left its record there
    return has_stepped(folder) or bool(entries)


def has_unfinished_launch(runs_dir: Path, name: str) -> bool:
    """Whether the command of the job `name` has made a launch that it may now resume."""
    for folder in map(RunFolder, reads.glob(runs_dir, f"{name}-*")):
        # A launch's name begins with its command's. An unrelated job may have such a name, but was not taken over.
        torchrun = read_spec(folder)["torchrun"] if skim.read_name(folder).startswith(f"{name}-") else None
        if torchrun and torchrun["taken_over"] and read_state(folder) != JobState.SUCCEEDED:
            return True
    return False


def has_stepped(folder: RunFolder) -> bool:
    return any(attempt["last_step"] for attempt in read_verdict(folder)["attempts"])
