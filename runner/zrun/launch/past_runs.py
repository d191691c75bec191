"""Looks up what `choose_run` asks about earlier runs, in their directories.

`choose_run` (choice/) decides whether a launch continues an earlier run. StoredRun implements its protocol `PastRun`.
Each property reads its files only when it is asked.
"""

from dataclasses import dataclass

from zrun.client import slurm_record
from zrun.client.lookup import is_supervised, read_address
from zrun.client.slurm_standing import Standing
from zrun.client.stored import read_verdict
from zrun.core.host.procfs import read_or_empty
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.launch import holders, runs, skim
from zrun.launch.choice.records import Match, Relation
from zrun.launch.repeats.saved_work import find_saved_work, has_script_saved
from zrun.launch.supervisor.slurm_job import SlurmJob


@dataclass(frozen=True)
class StoredRun:
    """A run in a directory, by itself. job_file.py and same_command.py add how a launch compares with it."""

    folder: RunFolder

    @property
    def job(self) -> str:
        return self.folder.job

    @property
    def state(self) -> str:
        """The run's JobState, or "" if it has none yet."""
        state = skim.read_state(self.folder)
        if state in {JobState.SUCCEEDED, JobState.FAILED}:
            return state
        # While a run waits in Slurm's queue, it has no process that could record a `zrun stop` in its state.
        was_stopped_in_queue = slurm_record.is_stop_requested(self.folder) and not is_supervised(self.folder)
        return JobState.STOPPED if was_stopped_in_queue else state

    @property
    def occupying_slurm_status(self) -> Standing | None:
        """The state of another Slurm job that holds the run. Only the subclass in job_file.py looks that up."""
        return None

    @property
    def address(self) -> str:
        """The address of the run's coordinator, or "" if it is unknown."""
        return read_address(self.folder) or ""

    @property
    def is_live(self) -> bool:
        return self.state not in FINAL and (holders.is_in_use(self.folder) or holders.coordinator_answers(self.folder))

    @property
    def slurm(self) -> SlurmJob | None:
        """The Slurm job that launched the run last."""
        return runs.read_slurm_job(self.folder)

    @property
    def was_killed_by_slurm(self) -> bool:
        return runs.was_killed_by_slurm(self.folder)

    @property
    def saved_work(self) -> SavedWork:
        """How sure it is that the run has something to resume from."""
        return find_saved_work(self.folder)

    @property
    def lists_checkpoints(self) -> bool:
        """Whether the run's final report names any checkpoint."""
        return bool(read_verdict(self.folder)["checkpoints"])

    @property
    def has_script_saved(self) -> bool:
        return has_script_saved(self.folder)

    @property
    def once_key(self) -> str:
        """The key that `zrun launch --once KEY` has given the run, or ""."""
        return read_or_empty(self.folder.root / runs.ONCE_FILE).removesuffix("\n")

    # The remaining properties compare the run with a launch. These defaults say that nothing is known to differ.

    @property
    def match(self) -> Match | None:
        """How the run's command compares with the launch's."""
        return None

    @property
    def relation(self) -> Relation:
        """Whether the run is the launch's training, the same with other arguments, or possibly another one."""
        return Relation.SAME

    @property
    def differences(self) -> str:
        return ""

    @property
    def refusal(self) -> str:
        """Why the ranks have refused to continue the run."""
        return ""

    @property
    def edited_files(self) -> list[str]:
        """The modules and settings files that have changed since the run read them."""
        return []

    @property
    def deleted_output_folders(self) -> list[str]:
        return []
