"""A run's leases, which keep a second launch away where locks alone cannot: on a network file system.

There is one in the run directory, and one in an external `checkpoint.dir`, which may be all that two machines share.
The launch takes them (holders.py), and its supervisor goes on with them. It is not the coordinator that holds them,
because the ranks train on while that is dead.

A lease creates no folder, since `checkpoint.dir` may be an output folder that the script wants to find absent or empty.
The renewals write the file once the job has created zrun's own folder there.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.client.stored import read_spec
from zrun.core import split_runs
from zrun.core.host.file_system import is_network
from zrun.core.host.lease import Holder, Lease, read_holder
from zrun.core.host.shared_files import FILE_MODE
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.task_files import task_number_file

TAKEN_OVER: Final = 75
"""The exit code of a supervisor whose run another launch has taken."""
_CONTROL: Final = ".zrun"
"""zrun's folder in `checkpoint.dir`. The supervisor must start quickly, and so does not import the checkpoint code."""


@dataclass(frozen=True, slots=True)
class LeaseNames:
    """The leases of one run. Each is None if its place is on a local disk, where the locks are enough."""

    of_run: Path | None
    of_checkpoints: Path | None

    @classmethod
    def of(cls, folder: RunFolder, checkpoint_dir: str | None = None) -> "LeaseNames":
        """`checkpoint_dir` is the job's field, by default as the run has stored it."""
        if checkpoint_dir is None:
            checkpoint_dir = read_spec(folder)["checkpoint"]["dir"]
        directory = split_runs.find_checkpoints(folder.root, checkpoint_dir) or Path(checkpoint_dir)
        is_shared = directory.is_absolute() and is_network(directory)
        return cls(
            folder.root / "lease" if is_network(folder.root) else None,
            directory / _CONTROL / f"lease-{folder.job}" if is_shared else None,
        )

    @property
    def all(self) -> list[Path]:
        return [name for name in (self.of_run, self.of_checkpoints) if name is not None]


@dataclass(slots=True)
class RunLease:
    """The leases that this process holds for a run.

    `lost` is set once another launch has taken one of them, and `warning` once the renewals of one keep failing.
    """

    leases: list[Lease] = field(default_factory=list)
    lost: threading.Event = field(default_factory=threading.Event)
    warning: str = ""

    @classmethod
    def take(cls, names: LeaseNames, previous: dict[Path, Holder | None]) -> "RunLease":
        """Succeed the `previous` holders. Raises FileExistsError if another launch was faster, or another OSError."""
        taken = cls()
        if names.of_run is not None:
            taken.leases.append(Lease.take(names.of_run, previous[names.of_run], 0o600))
        if names.of_checkpoints is not None:
            try:
                taken.leases.append(Lease.take(names.of_checkpoints, previous[names.of_checkpoints], FILE_MODE))
            except FileExistsError:
                raise
            except OSError:
                pass  # the folder is not there yet, or the ranks report that they cannot write it
        return taken

    @classmethod
    def inherit(cls, folder: RunFolder) -> "RunLease":
        """Go on with the leases that were taken on this machine. The caller must hold the supervisor's lock."""
        names = LeaseNames.of(folder)
        inherited = cls()
        for name in names.all:
            is_of_run = name == names.of_run
            with suppress(OSError):  # a job must not end for that
                holder = read_holder(name)
                mode = 0o600 if is_of_run else FILE_MODE
                if holder is not None and holder.is_on_this_machine:
                    inherited.leases.append(Lease(name, holder.number, mode))
                # A task's own job is normally discarded, and would leave its lease among the checkpoints.
                elif holder is None and (is_of_run or not reads.exists(task_number_file(folder))):
                    inherited.leases.append(Lease(name, 1, mode))
                elif is_of_run and holder is not None and holder.process is not None:
                    inherited.lost.set()
        return inherited

    def keep(self, on_change: Callable[[], None] = lambda: None) -> None:
        """Renew the leases. Each has a thread, because one file system may stall alone.

        `on_change` is called once `lost` or `warning` is set.
        """

        def note_loss() -> None:
            self.lost.set()
            on_change()

        def note_failure(why: str) -> None:
            self.warning = f"{why}, so a second launch on another machine could take the run; the job goes on"
            on_change()

        for lease in self.leases:
            lease.keep(note_loss, note_failure)

    def hand_over(self) -> None:
        """Leave the leases to the supervisor that is about to start."""
        for lease in self.leases:
            lease.stop()
        self.leases = []

    def release(self) -> None:
        for lease in self.leases:
            lease.release()
        self.leases = []
