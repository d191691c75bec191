"""Has Lightning write an extra checkpoint for a request, so that the user can go on without zrun.

zrun asks `place` where the checkpoint belongs, calls `write` with a hidden path, and renames the complete file. For a
remote folder, `place` returns None, and zrun calls `save` instead.
"""

from pathlib import Path
from typing import Any

from zrun.integrations.lightning import checkpoints
from zrun.restart.saves.save_adapter import StagedSaves
from zrun.restart.script_saves.extra_saves import is_remote
from zrun.watch.rank import script_handlers
from zrun.watch.rank.context import current_rank


class LightningSaves(StagedSaves):
    """Writes one checkpoint beside those of ModelCheckpoint, whose files, ranking and state stay as they are.

    With `save_last`, the name begins with `last`, so that `ckpt_path="last"` finds it while it is the newest.
    """

    def __init__(self, trainer: Any) -> None:
        model_checkpoints = (
            callback
            for callback in trainer.checkpoint_callbacks
            if hasattr(callback, "save_top_k") and callback.dirpath
        )
        self._trainer = trainer
        # Follow the first ModelCheckpoint that writes files. Without one, the script gets no extra saves either.
        self._callback: Any = next(
            (callback for callback in model_checkpoints if callback.save_top_k or callback.save_last), None
        )
        self._weights_only = self._callback is not None and self._callback.save_weights_only
        self.enabled = self._callback is not None and not trainer.fast_dev_run and not _is_about_to_requeue(trainer)

    def place(self, step: int) -> Path | None:
        callback = self._callback
        if is_remote(callback.dirpath):
            return None
        is_last = callback.save_last and callback.CHECKPOINT_NAME_LAST == "last"
        return Path(callback.dirpath, f"{'last-' if is_last else ''}zrun-step={step}{callback.FILE_EXTENSION}")

    def save(self, step: int, *, force: bool) -> str:  # noqa: ARG002 - Lightning makes its regular saves itself
        """Save to a remote folder. An object store replaces a file atomically, so one name serves all saves."""
        url = f"{self._callback.dirpath}/on_request{self._callback.FILE_EXTENSION}"
        self._save_and_wait(url)
        return url

    def write(self, step: int, path: Path) -> None:  # noqa: ARG002 - Lightning knows its step
        self._save_and_wait(str(path))

    def _save_and_wait(self, path: str) -> None:
        try:
            self._trainer.save_checkpoint(path, self._weights_only)
        except OSError:
            # save_checkpoint ends with a barrier, in which the other ranks are waiting for this one.
            self._trainer.strategy.barrier()
            raise
        _wait_for(self._trainer.strategy.checkpoint_io)


class SealedSaves(LightningSaves):
    """Writes the extra saves of ZrunCallback, which always hold the whole state and go to a local folder."""

    def __init__(self, trainer: Any) -> None:
        super().__init__(trainer)
        self._weights_only = False

    def place(self, step: int) -> Path:
        return checkpoints.search_dirs(self._trainer)[0] / f"zrun-step={step}.ckpt"


def _is_about_to_requeue(trainer: Any) -> bool:
    """Return whether the signal has come at which Lightning requeues its Slurm job.

    Lightning's handler then writes a checkpoint itself, and Slurm's warning may leave no time for a further one.
    """
    cluster: Any = getattr(trainer.strategy, "cluster_environment", None)
    if not getattr(cluster, "auto_requeue", False):
        return False
    return bool(script_handlers.awaited_signal(current_rank()) == cluster.requeue_signal)


def _wait_for(plugin: Any) -> None:
    """Wait for a save in the background, and raise its error.

    AsyncCheckpointIO has one thread, and keeps its error for the next save, which would then end the training.
    """
    if (executor := getattr(plugin, "_executor", None)) is None:
        return
    # A task that does nothing ends only after those before it.
    executor.submit(bool).result()
    if (error := getattr(plugin, "_error", None)) is not None:
        plugin._error = None  # noqa: SLF001 - it has no public name
        raise error
