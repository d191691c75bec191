"""What the module, the callbacks, the data module, the collators and the trainer have accumulated during training.

Their `on_save_checkpoint` hooks are never called for a snapshot, because they may write files. Instead, AttributeState
saves their `state_dict()` and their attributes. This adds what ModelCheckpoint needs.
"""

import inspect
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final

from torch import nn
from torch.utils.data import DataLoader

from zrun.integrations.lightning import moved_folder
from zrun.state.attributes.attribute_state import AttributeState, LoadedAttributes
from zrun.state.attributes.attributes import SELF, Attributes, by_class
from zrun.state.audit.usage import functions_of, module_of
from zrun.state.upgrade import upgrade_hook_state
from zrun.watch.process.own_modules import is_user_module

_CHECKPOINT_COUNTERS: Final = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""The attributes in which a ModelCheckpoint tracks its latest save. Its `state_dict()` omits them."""
_LIGHTNINGS_OWN: Final = frozenset(
    f"trainer.{name}"
    for name in ("fit_loop", "validate_loop", "test_loop", "predict_loop", "_train_start_time", "_last_val_time")
)
"""The trainer's attributes that change during training, but are not the script's state. LoopState saves the loops."""


def find_attributes(trainer: Any, loaders: list[Any], known: list[Any]) -> Attributes:
    """Return the attributes of the module, data module, callbacks and collators, and of the trainer and its state.

    The search leaves out the `known` objects, such as the optimizers, and the data. Other components save those.
    """
    collators = [getattr(loader, "collate_fn", None) for loader in loaders]
    loaded = _find_loaded_variables([trainer.lightning_module, trainer.datamodule, *trainer.callbacks])
    variables = {"variables": SimpleNamespace(**loaded)} if loaded else {}

    def owners() -> dict[str, Any]:
        """Return the objects to search, by names such as "EarlyStopping", "module.encoder" and "trainer"."""
        _module_itself, *submodules = trainer.lightning_module.named_modules(prefix="module")
        roots = trainer.lightning_module, trainer.datamodule, *trainer.callbacks, *collators
        return by_class(roots) | dict(submodules) | {"trainer": trainer, "trainer.state": trainer.state} | variables

    datasets = [getattr(loader, "dataset", None) for loader in loaders]
    # The search skips every DataLoader anyway. A reference to one in `known` would keep its persistent workers alive
    # after Lightning has replaced the loader.
    other_loaders = [loader for loader in loaders if not isinstance(loader, DataLoader)]
    return Attributes(
        owners,
        known=[*known, *other_loaders, *datasets],
        load_hooks=["on_load_checkpoint"],
        known_paths=_LIGHTNINGS_OWN,
        knows_metrics=True,  # LoopState saves the states of torchmetrics
    )


def _find_loaded_variables(owners: list[Any]) -> dict[str, Any]:
    """Return the modules in globals and closures that the script's `on_load_checkpoint` hooks mention.

    zrun does not call those hooks, so it saves these modules as it does attributes.
    """
    variables: dict[str, Any] = {}
    for owner in owners:
        for function in functions_of(getattr(type(owner), "on_load_checkpoint", None)):
            if is_user_module(module_of(function)):
                with suppress(ValueError):  # a variable of the closure has no value yet
                    mentioned = inspect.getclosurevars(function)
                    variables |= {**mentioned.globals, **mentioned.nonlocals}
    return {name: value for name, value in variables.items() if issubclass(type(value), nn.Module)}


class HookState:
    """Saves the counters of each ModelCheckpoint with the model, and owns the `attribute_state` that saves the rest.

    Create it after `on_train_start`. `load_state_dict` only keeps the state, and `restore` applies it.

    `loaders` and `known` are as for `find_attributes`. `loaded` lists the attributes that Lightning has set from its
    own checkpoint, which must be saved even if training never changes them.
    """

    def __init__(
        self, trainer: Any, loaders: list[Any], known: list[Any], loaded: LoadedAttributes | None = None
    ) -> None:
        self._trainer = trainer
        self._saved: dict[str, Any] = {}
        attributes = find_attributes(trainer, loaders, known)
        # `data` names the data module, whose unchanged tensors are not saved: they may be this rank's part of the data.
        # `restores_state_dicts` says that Lightning's own checkpoint restores each object's `state_dict()`.
        self.attribute_state = AttributeState(
            attributes, data=type(trainer.datamodule).__name__, restores_state_dicts=True, loaded=loaded
        )

    def _model_checkpoints(self) -> dict[str, Any]:
        return by_class(filter(moved_folder.is_model_checkpoint, self._trainer.callbacks))

    def state_dict(self) -> dict[str, Any]:
        counters = {
            name: {key: vars(callback)[key] for key in _CHECKPOINT_COUNTERS if key in vars(callback)}
            for name, callback in self._model_checkpoints().items()
        }
        return {"counters": counters}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved = state

    def restore(self, *, final: bool, finished: bool = False) -> None:
        """Put the loaded state into the objects.

        A resume runs start hooks and the collator again, which may change that state. So driver.py repeats this after
        them, and the last time with `final`.

        If the training is `finished`, no further hook will create an attribute, so missing ones are not reported.
        """
        upgrade_hook_state(self._saved, self.attribute_state.pending_records)

        # AttributeState has loaded one record for each attribute, and `apply` below puts them into the objects. The
        # name SELF stands for an object's state_dict(): {"ModelCheckpoint.self": {"state": {"best_model_path": ...}}}.
        records = self.attribute_state.pending_records
        for name, callback in self._model_checkpoints().items():
            record = records.get(f"{name}.{SELF}", {})
            if "state" in record:
                # The paths in this state may be in an earlier attempt's folder.
                record["state"] = moved_folder.carry_over(self._trainer, callback, record["state"])
                vars(callback).update(self._saved["counters"].get(name, {}))
        self.attribute_state.apply(final=final, quiet=finished)
