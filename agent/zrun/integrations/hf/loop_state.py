"""Saves and restores the counters of a transformers Trainer's loop, as one part of zrun's state."""

import dataclasses
import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import torch

from zrun.integrations.hf import log_history
from zrun.state.attributes.attributes import by_class

_FROM_ARGUMENTS: Final = frozenset(
    {
        "max_steps",
        "num_train_epochs",
        "logging_steps",
        "eval_steps",
        "save_steps",
        "train_batch_size",
        "is_local_process_zero",
        "is_world_process_zero",
    }
)
"""The fields of TrainerState that each attempt recomputes."""
_TOTAL_LOSS: Final = "_total_loss_scalar"
COUNTERS: Final = (
    _TOTAL_LOSS,
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "current_flos",
)
"""The attributes of the Trainer itself that are saved, as far as its version has them."""


class LoopState:
    """TrainerState, the running loss, and the state that callbacks export. Loading changes the objects in place.

    Trainer adds each step's loss to the *running loss*, a tensor. At each log line, it moves that into the *total
    loss*. A resume restores the running loss in two stages, so that the next log line averages the same steps:

    1. `load_state_dict` keeps the saved value in `_restored_loss`.
    2. `follow_loss` adds it to Trainer's tensor. In transformers 5 that is `_tr_loss`, so `restore_loss` can do this at
       once. In transformers 4 it is a local variable, which the driver first sees after a step.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loss: torch.Tensor | None = None
        """Trainer's own tensor with the running loss."""
        self._restored_loss: torch.Tensor | None = None
        self._total_loss: float | None = None
        """Trainer's total loss as of the last step."""
        self._history = log_history.HistoryEncoder()
        self._initial_arguments: dict[str, dict[str, Any]] = {}
        """What the script has given to each callback that exports its state."""
        for name, export in self._exporters().items():
            with suppress(Exception):  # it may have no state before the training
                self._initial_arguments[name] = _arguments_in(export())

    def _exporters(self) -> dict[str, Callable[[], Any]]:
        """Return the `state` method of each callback that has one. It returns `{"args": ..., "attributes": ...}`."""
        callbacks = by_class(self._trainer.callback_handler.callbacks).items()
        return {
            name: callback.state for name, callback in callbacks if callable(getattr(type(callback), "state", None))
        }

    def follow_loss(self, loss: torch.Tensor) -> None:
        """Remember Trainer's running loss, and add the restored one to it once."""
        restored = self._restored_loss
        self._loss = loss
        self._restored_loss = None
        if restored is not None:
            loss += restored.to(loss.device)

    def step_logged(self) -> None:
        """Remember Trainer's total loss, for `state_dict`. Call after each step.

        When the training ends, Trainer adds the running loss to that total. If the last snapshot stored the sum, a
        restart would add the running loss a second time.
        """
        self._total_loss = vars(self._trainer).get(_TOTAL_LOSS)

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        names = (field.name for field in dataclasses.fields(trainer.state))
        state = {name: getattr(trainer.state, name) for name in names if name not in _FROM_ARGUMENTS}

        # Only rank 0 saves the history. It is long, and its times differ between ranks.
        history = [] if trainer.args.process_index else state["log_history"]
        # Encoding all of it for each snapshot would be slow, so older entries are encoded once, in blocks.
        encoded_blocks, newest_entries = self._history.split(history)
        state["log_history"] = newest_entries

        exported = {name: self._without_arguments(name, export()) for name, export in self._exporters().items()}
        counters = {name: vars(trainer)[name] for name in COUNTERS if name in vars(trainer)}
        if self._total_loss is not None:
            counters[_TOTAL_LOSS] = self._total_loss
        return {
            "json": log_history.to_json({"state": state, "callbacks": exported}),
            "history": encoded_blocks,
            "counters": counters,
            # In transformers 4, only `follow_loss` has seen the tensor.
            "loss": vars(trainer).get("_tr_loss", self._loss),
        }

    def _without_arguments(self, name: str, exported: Any) -> Any:
        """Leave out a callback's arguments that have not changed, so that the user can edit them before a resume."""
        if not isinstance(exported, dict):
            return exported
        initial_arguments = self._initial_arguments.get(name, {})
        changed = {
            key: value
            for key, value in _arguments_in(exported).items()
            if key not in initial_arguments or initial_arguments[key] != value
        }
        return exported | {"args": changed}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        trainer = self._trainer
        values = json.loads(saved["json"])
        state = values["state"]
        callbacks = by_class(trainer.callback_handler.callbacks)
        self._restored_loss = saved["loss"]

        history = log_history.decode(saved.get("history", [])) + state["log_history"]
        state["log_history"] = history
        if history and "train_runtime" in history[-1]:
            history.pop()  # the summary of a finished training, which is logged again
            # Earlier releases, whose saves have no "history", had already added the running loss to the total here.
            if "history" not in saved:
                self._restored_loss = None

        # Keep the entries of any callbacks that the script has added since the save.
        state["stateful_callbacks"] = trainer.state.stateful_callbacks | state["stateful_callbacks"]
        vars(trainer.state).update(state)
        vars(trainer).update(saved["counters"])

        # Restore each saved callback that the Trainer still has, and that still exports a state.
        for name in values["callbacks"].keys() & callbacks.keys() & self._exporters().keys():
            _load_exported(callbacks[name], values["callbacks"][name])

    def restore_loss(self) -> None:
        """Add the saved running loss to Trainer's `_tr_loss`, if it has that. Call once the restore has succeeded."""
        if "_tr_loss" in vars(self._trainer):
            self.follow_loss(vars(self._trainer)["_tr_loss"])


def _load_exported(callback: Any, exported: Any) -> None:
    """Load an exported state into the existing callback.

    Trainer would build a new callback from `args`, but the script may still refer to this one. So an argument that
    differs is set as the attribute of the same name.
    """
    if isinstance(exported, dict):
        arguments = _arguments_in(callback.state())
        changed = {key: value for key, value in exported.get("args", {}).items() if arguments.get(key) != value}
        for key, value in (changed | exported.get("attributes", {})).items():
            setattr(callback, key, value)


def _arguments_in(exported: Any) -> dict[str, Any]:
    """Return the arguments in a callback's `state()`, as JSON would give them back."""
    arguments = exported.get("args", {}) if isinstance(exported, dict) else {}
    return dict(json.loads(log_history.to_json(arguments)))
