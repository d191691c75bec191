"""This node's directories for one job: its part of the run directory, and a private one on local storage.

JobStorage also keeps a file in the run directory that delays a Slurm requeue while a snapshot is only in memory.
"""

import contextlib
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from zrun.agent.host.local_storage import LocalFolder
from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.run_storage import RunStorage
from zrun.core.host.deleted_files import DeletionWatch
from zrun.core.host.private_files import make_folder, make_unversioned_folder, write_text
from zrun.core.host.storage_thread import StorageStalledError
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats import requeue_hold
from zrun.formats.script_saves import output_folders, rescue_files
from zrun.formats.script_saves.ledger import Ledger
from zrun.wire.order import JobConfig


class JobStorage(RunStorage):
    """Creates both directories when the job arrives, and raises OSError if the run directory is unusable.

    While an attempt runs, `restore` recreates what the script has deleted. `close` removes the local directory.
    """

    def __init__(self, config: JobConfig, node: str, warn: Callable[[str], None]) -> None:
        self.folder = RunFolder(Path(config.run_dir))
        self.node_dir = self.folder.node(node)
        self.lock_path = self.folder.node_lock(node)
        self.local_folder = LocalFolder(config.job, self.node_dir)
        super().__init__(self.folder.root, self.local_folder.path, warn)
        self.deletion_watch = DeletionWatch(self.folder.root)

        self._node = node
        self._hold_renewed_at: float | None = None
        self._is_hold_own = False
        """Whether this agent has removed any older hold (see `hold_requeue`)."""
        self.is_requeue_announced = False

        try:
            self.thread.call(partial(make_folder, self.node_dir))
            # A lock file shows that an earlier agent's shim has run this job here, and may have left processes behind.
            self.shim_was_here = self.thread.call(lambda: reads.exists(self.lock_path))
        except StorageStalledError:
            self.shim_was_here = True  # a new shim finds out, once the storage answers
        except OSError:
            self.local_folder.close(self.node_dir)
            self.thread.close()
            raise

    def restore(self, paths: AttemptPaths, first_rank: int) -> None:
        """Recreate the attempt's directory if the script has deleted it, because the ranks and standbys write there."""

        def recreate_if_deleted() -> bool:
            if not self.deletion_watch.is_deleted(paths.attempt_dir, time.monotonic()):
                return False
            # This raises if the project around the runs is gone too: a deleted project stays deleted.
            self.folder.root.parent.parent.stat()
            make_unversioned_folder(self.folder.root)
            make_folder(paths.attempt_dir)
            write_text(self.folder.first_rank_file(paths.node, paths.attempt), f"{first_rank}\n")
            self.deletion_watch.restore_own_log()
            return True

        with contextlib.suppress(OSError):  # tried again at the next check
            if self.deletion_watch.is_due(time.monotonic()) and self.thread.call(recreate_if_deleted):
                self._warn("the run directory was deleted, with its earlier logs and checkpoints; see --run-dir")

    def put_output_back(self, attempt: int) -> None:
        """Restore an output folder that was renamed out of the script's way, once the ranks of `attempt` have gone.

        This cannot be left to the next attempt, because there might be none. The ranks log such renames in a Ledger.
        """
        self.post(partial(output_folders.put_back_all, Ledger(self.node_dir, attempt, rank=0)))

    def settle_rescue_save(self, attempt: int) -> None:
        """Undo an incomplete save of the script's cleanup, once the ranks have gone on all nodes.

        A next attempt would do that too, but there might be none.
        """
        ledger = Ledger(self.node_dir, attempt, rank=0)
        with contextlib.suppress(OSError):
            settled = self.thread.post(lambda: rescue_files.settle(ledger.read()))
            if settled.done() and (undone := settled.result()) is not None:
                self._warn(f"rank 0: {undone.warning}")  # as the next attempt words it, so that it is shown once

    def hold_requeue(self, now: float, interval_s: float) -> None:
        """Ask that the Slurm job not be requeued while a snapshot is only in this node's memory.

        The request is a file, the *hold*, which is renewed after `interval_s`. Whoever wants to requeue the job
        announces that in the same file. This call does not wait for the storage.
        """
        renewed_at = self._hold_renewed_at
        if renewed_at is not None and now < renewed_at + interval_s:
            return

        def renew() -> None:
            if not self._is_hold_own:
                # A hold left by an earlier allocation would still announce the requeue that ended that allocation.
                requeue_hold.release(self.folder, self._node)
                self._is_hold_own = True
            self.is_requeue_announced |= requeue_hold.renew(self.folder, self._node)

        self._hold_renewed_at = now
        with contextlib.suppress(StorageStalledError):
            self.thread.start(renew)

    def allow_requeue(self) -> None:
        if self._hold_renewed_at is not None:
            self._hold_renewed_at = None
            self.post(partial(requeue_hold.release, self.folder, self._node))

    async def close(self) -> None:
        self.allow_requeue()
        self.post(partial(self.local_folder.close, self.node_dir))
        await self.caught_up()
        self.thread.close()
