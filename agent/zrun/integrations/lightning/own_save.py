"""Has Lightning write a checkpoint after zrun's own save for a request, so that the user can go on without zrun."""

from typing import Any

from zrun.worker.session.own_save import SaveAdapter


class LightningSaves(SaveAdapter):
    """Writes one file beside those of ModelCheckpoint, whose ranking and state stay as they are."""

    def __init__(self, trainer: Any) -> None:
        saving = (one for one in trainer.checkpoint_callbacks if hasattr(one, "save_top_k") and one.dirpath)
        self._trainer = trainer
        self._callback: Any = next((one for one in saving if one.save_top_k or one.save_last), None)
        self.enabled = self._callback is not None and not trainer.fast_dev_run

    def save(self, step: int, *, force: bool) -> str:  # noqa: ARG002 - Lightning makes its regular saves itself
        callback = self._callback
        last = callback.last_model_path if callback.save_last is True else ""
        path = last or f"{callback.dirpath}/on_request{callback.FILE_EXTENSION}"
        try:
            self._trainer.save_checkpoint(path, callback.save_weights_only)
        except OSError:
            self._trainer.strategy.barrier()  # the ranks that write nothing wait there
            raise
        return path
