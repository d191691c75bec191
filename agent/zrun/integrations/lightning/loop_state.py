"""The counters of Lightning's fit loop, and the values that the module has logged. They have no public API."""

# ruff: noqa: SLF001

from collections.abc import Iterator
from typing import Any, Final

import torch
from torch.utils._pytree import tree_map_only

from zrun.restart.resume.model_changes import NOT_RESTORED
from zrun.state.attributes.attributes import MAX_TENSORS
from zrun.state.tensors import placement
from zrun.watch.rank.context import current_rank

_PLAIN_COUNTERS: Final = ("_batches_that_stepped", "_has_run", "_last_val_dl_reload_epoch")
_PUBLISHED: Final = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics")


class LoopState:
    """Saves Lightning's loop counters and logged values with the model.

    Loading only keeps the state. The driver applies it in stages, with `restore_counters` and `restore_metrics`, and
    then calls `merge_logged` after each batch.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._saved: dict[str, Any] = {}
        self._unmerged_sums: dict[str, list[Any]] = {}
        """The restored sums of `self.log(on_epoch=True)`, until Lightning has created their entries again."""

    def _loops(self) -> Iterator[tuple[str, Any]]:
        """Yield the fit loop and all loops nested in it, each with its path. Only a loop has `restarting`."""
        loops = [("fit", self._trainer.fit_loop)]
        for path, loop in loops:  # grows during the iteration
            yield path, loop
            loops += [
                (f"{path}.{name}", member) for name, member in vars(loop).items() if hasattr(type(member), "restarting")
            ]

    def _trackers(self) -> Iterator[tuple[str, Any]]:
        """Yield the objects in which those loops count their progress, each with its path."""
        for path, loop in self._loops():
            for name, member in vars(loop).items():
                if name.endswith("progress"):
                    yield f"{path}.{name}", member

    def _metrics(self) -> Iterator[tuple[str, Any]]:
        """The module's torchmetrics, whose state_dict() is empty by default."""
        modules = self._trainer.lightning_module.named_modules()
        return ((name, module) for name, module in modules if {"_defaults", "_update_count"} <= vars(module).keys())

    def state_dict(self) -> dict[str, Any]:
        """Return the state. Loops and trackers are named by their paths, such as `fit.epoch_loop.batch_progress`.

        trackers, counters   the progress of each loop
        validated            the number of batches seen from each validation loader
        published            the last logged values, which callbacks and the progress bar read
        sums                 for each `self.log(on_epoch=True)`, the epoch's value and batch size so far
        metrics              the states of the module's torchmetrics
        metric_forms         their classes and shapes, which show whether a state still fits
        """
        trainer = self._trainer
        epoch_loop = self._trainer.fit_loop.epoch_loop
        published = {name: getattr(trainer._logger_connector, name) for name in _PUBLISHED}
        sums = {
            key: [entry.value, getattr(entry, "cumulated_batch_size", None)]
            for key, entry in epoch_loop._results.items()
            if entry.is_tensor and entry.meta.on_epoch and not entry.has_reset
        }
        metrics = {
            name: {key: _join_if_long(getattr(metric, key)) for key in (*metric._defaults, "_update_count")}
            for name, metric in self._metrics()
        }
        logged = {"published": published, "sums": self._unmerged_sums | sums, "metrics": metrics}

        return {
            "trackers": {path: tracker.state_dict() for path, tracker in self._trackers()},
            "counters": {path: _plain_counters(loop) for path, loop in self._loops()},
            "validated": dict(epoch_loop.val_loop._seen_batches_per_dataloader),
            "metric_forms": {name: _form_of(metric) for name, metric in self._metrics()},
            "should_stop": bool(trainer.should_stop),
            **tree_map_only(torch.Tensor, torch.Tensor.detach, logged),
        }

    def zrun_copies_later(self, _name: str) -> bool:
        """Tell zrun's loading that no tensor needs to be on the device yet, because `restore_metrics` copies each."""
        return True

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved = state

    def restore_counters(self) -> None:
        trainer = self._trainer
        saved = self._saved
        for path, tracker in self._trackers():
            tracker.load_state_dict(saved["trackers"][path])
        for path, loop in self._loops():
            vars(loop).update(saved["counters"][path])
        trainer.fit_loop.epoch_loop.val_loop._seen_batches_per_dataloader.update(saved["validated"])
        trainer.should_stop = saved["should_stop"]

    def rewind_epoch(self) -> None:
        """Take back the start of the saved epoch, because Lightning counts it again when it enters that epoch."""
        epochs = self._trainer.fit_loop.epoch_progress
        for tracker in (epochs.total, epochs.current):
            tracker.ready -= 1
            tracker.started -= 1

    def restore_metrics(self) -> None:
        trainer = self._trainer

        def place(tensor: torch.Tensor) -> torch.Tensor:
            return tensor.to(placement.destination_of(tensor) or trainer.strategy.root_device, copy=True)

        saved = tree_map_only(torch.Tensor, place, self._saved)
        for name, values in saved["published"].items():
            getattr(trainer._logger_connector, name).update(values)
        self._unmerged_sums = saved["sums"]

        for name, metric in self._metrics():
            values = saved["metrics"].get(name, {})
            form = _form_of(metric)
            # A metric without a saved form is taken to fit. One that no longer fits loses data only if it had updates.
            if saved.get("metric_forms", {}).get(name, form) == form:
                for key, value in values.items():
                    setattr(metric, key, value)
                # Drop the result that torchmetrics has cached.
                metric._computed = None
            elif values["_update_count"]:
                current_rank().report_risk(
                    NOT_RESTORED,
                    f"the metric {name} was not restored: the script now sets it up in another way",
                    "It starts over, so its next value covers fewer batches.",
                )

    def merge_logged(self) -> None:
        """Add each restored sum to Lightning's entry for it, once the module has logged that value again."""
        if not self._unmerged_sums:
            return
        epoch_loop = self._trainer.fit_loop.epoch_loop
        for key in self._unmerged_sums.keys() & epoch_loop._results.keys():
            entry = epoch_loop._results[key]
            (value, batch_size_sum) = self._unmerged_sums.pop(key)
            value = value.to(entry.value.device)
            is_min_or_max = entry.meta.is_max_reduction or entry.meta.is_min_reduction
            entry.value = entry.meta.reduce_fx(value, entry.value) if is_min_or_max else value + entry.value
            if batch_size_sum is not None:
                entry.cumulated_batch_size = batch_size_sum.to(value.device) + entry.cumulated_batch_size
        # At the epoch's end, drop the sums that were not logged again. They must not go into the next epoch.
        if epoch_loop._num_ready_batches_reached():
            self._unmerged_sums = {}


def _plain_counters(loop: Any) -> dict[str, Any]:
    return {name: vars(loop)[name] for name in _PLAIN_COUNTERS if name in vars(loop)}


def _form_of(metric: Any) -> list[Any]:
    """Return what an edit of the script may change, such as the number of classes, so that its state does not fit."""
    shapes = {key: list(getattr(default, "shape", ())) for key, default in metric._defaults.items()}
    return [type(metric).__name__, shapes]


def _join_if_long(state: Any) -> Any:
    """Join a long list of tensors into one.

    A metric such as AUROC keeps a tensor for each batch, and concatenates them when it is computed.
    """
    if isinstance(state, list) and len(state) > MAX_TENSORS and len({tensor.shape[1:] for tensor in state}) == 1:
        return [torch.cat([tensor if tensor.ndim else tensor[None] for tensor in state])]
    return state
