"""Lets the caller of a launch learn which run it uses, and withdraw a node that waits for the first one.

The functions below tell a job that has trained from one that has only held a command and its launches.
"""

from pathlib import Path

from zrun.client.stored import read_spec, read_state, read_verdict
from zrun.core.ipc.command_folder import OUTCOME_FILE
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState


class RunObserver:
    """Callbacks from a launch. This class only remembers the run; CommandPart extends it for a command's launches."""

    folder: RunFolder | None = None
    host: RunFolder | None = None
    """The job that runs the command above this launch, if there is one."""
    activity = ""
    """What the launch does for that command, as in "taking over the launch of train.py"."""

    def uses(self, folder: RunFolder) -> None:
        """Called once the run is chosen, before its ranks start."""
        self.folder = folder

    def is_passed_over(self) -> bool:
        """Called repeatedly on a further node, until the first node's job is live."""
        return False


def has_only_launched(folder: RunFolder) -> bool:
    """Whether a job's command has ended, and left all training to launches that were jobs of their own."""
    if not (folder.root / OUTCOME_FILE).exists():
        return False
    has_files = any(any(place.glob("*")) for place in (folder.checkpoints, folder.root / "preserved"))
    return not (has_stepped(folder) or has_files)


def has_unfinished_launch(runs_dir: Path, name: str) -> bool:
    """Whether the command of the job `name` has made a launch that it may now resume."""
    for folder in map(RunFolder, runs_dir.glob(f"{name}-*")):
        spec = read_spec(folder)
        is_launch = spec["name"].startswith(f"{name}-") and spec["torchrun"] and spec["torchrun"]["taken_over"]
        if is_launch and read_state(folder) != JobState.SUCCEEDED:
            return True
    return False


def has_stepped(folder: RunFolder) -> bool:
    return any(attempt["last_step"] for attempt in read_verdict(folder)["attempts"])
