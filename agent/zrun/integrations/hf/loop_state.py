"""Finds the state of a transformers Trainer, for two purposes.

- `collect` lists all that zrun saves: the models, the optimizer, the attributes that the script's objects have
  accumulated, and `LoopState`, which has the counters of the loop.
- `watch_models` notices changing state that Trainer's own checkpoints omit, so that a resume from one can warn of it.
"""

import dataclasses
import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

import torch
from torch import nn

from zrun.integrations.hf import log_history
from zrun.state.attributes.attribute_state import AttributeState, LoadedAttributes
from zrun.state.attributes.attributes import Attributes, by_class
from zrun.state.data.walker import CONTAINERS
from zrun.state.loaders.reading import EpochReader
from zrun.state.resume.managed_state import TrainingParts
from zrun.watch.objects import digests
from zrun.watch.objects.shards import is_sharded

LOADERS: Final = ("_load_from_checkpoint", "_load_optimizer_and_scheduler", "_load_scaler", "_load_callback_state")
"""Trainer's methods that load a part of its checkpoint."""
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
_COUNTERS: Final = (
    _TOTAL_LOSS,
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "current_flos",
)


def find_obstacle(trainer: Any) -> str | None:
    """Return why zrun cannot follow this Trainer, as far as that is known before `train()`."""
    if trainer.args.auto_find_batch_size:
        return "auto_find_batch_size may start the training over"
    if trainer.args.device.type == "xla":
        return "XLA devices are not supported"
    return None


def second_models(trainer: Any) -> dict[str, nn.Module]:
    """The trainer's other models, such as DPO's reference, by attribute. A loss that contains the model is not one."""
    seen = set(map(id, trainer.model_wrapped.parameters())) | set(map(id, trainer.model.parameters()))
    models = {}
    for name, value in vars(trainer).items():
        parameter_ids = set(map(id, value.parameters())) if isinstance(value, nn.Module) else None
        if parameter_ids and seen.isdisjoint(parameter_ids):
            models[name] = value
            seen |= parameter_ids
    return models


# What Trainer's checkpoints omit


def watch_models(trainer: Any) -> Callable[[], list[str]]:
    """Return a function that names the state that has changed since this call, and that Trainer's checkpoints omit.

    It compares fingerprints of two kinds of value:

    - further models of the trainer or a callback, such as "ref_model" or "EmaCallback.average";
    - a subclass's containers of tensors, such as buffered batches, unless its methods for loading restore them.
    """
    trainer_attributes = Attributes(
        lambda: {"trainer": trainer}, known=[trainer.model], load_hooks=(*LOADERS, "_load_rng_state")
    )
    # These are the attributes of the script's own subclass that none of its methods for loading sets.
    unrestored_names = trainer_attributes.names(trainer).script - trainer_attributes.loaded

    def sample() -> dict[str, Any]:
        """Return a fingerprint of each such container and model, by its name."""
        survey = trainer_attributes.find()
        values = {
            name: value for name, value in trainer_attributes.of("trainer", trainer).items() if name in unrestored_names
        }
        fingerprints: dict[str, Any] = {
            name: survey.fingerprint(value)
            for name, value in values.items()
            if isinstance(value, CONTAINERS) and any(map(torch.is_tensor, digests.leaves(value)))
        }

        models = second_models(trainer)
        for name, callback in by_class(trainer.callback_handler.callbacks).items():
            attributes = getattr(callback, "__dict__", {}).items()
            models |= {f"{name}.{key}": value for key, value in attributes if isinstance(value, nn.Module)}
        trained = set(map(id, trainer.model.parameters()))
        for name, model in models.items():
            fingerprints[name] = _sampled_checksum(
                parameter for parameter in model.parameters() if id(parameter) not in trained
            )
        return fingerprints

    initial = sample()
    return lambda: [name for name, digest in sample().items() if digest != initial.get(name)]


def _sampled_checksum(parameters: Iterable[Any]) -> int:
    """Return a checksum of a few values from this rank's part of each parameter."""
    # A DTensor has this rank's part in `to_local()`, and a parameter of DeepSpeed's ZeRO-3 in `ds_tensor`.
    shards = (
        parameter.to_local() if is_sharded(parameter) else getattr(parameter, "ds_tensor", parameter)
        for parameter in parameters
    )
    return sum(digests.checksum(digests.sample_of(shard)) for shard in shards if digests.is_dense(shard))


# What zrun saves


def find_attributes(trainer: Any) -> Attributes:
    """Return the attributes of the trainer, its state, control and arguments, its callbacks, collator and model."""
    # The search leaves out these objects, because other components save them.
    excluded_objects = [trainer.model_wrapped, trainer.model, *second_models(trainer).values()]
    excluded_objects += [trainer.optimizer, trainer.lr_scheduler, getattr(trainer.accelerator, "scaler", None)]
    excluded_objects += [trainer.train_dataset, trainer.eval_dataset, vars(trainer).get("_tr_loss")]

    def owners() -> dict[str, Any]:
        roots = {"trainer": trainer, "collator": trainer.data_collator} | by_class(trainer.callback_handler.callbacks)
        parts = {f"trainer.{name}": getattr(trainer, name) for name in ("state", "control", "args")}
        return roots | parts | dict(trainer.model.named_modules(prefix="model"))

    # LoopState saves these, even if a subclass uses them.
    excluded_paths = {f"trainer.{name}" for name in _COUNTERS}
    excluded_paths |= {f"trainer.state.{field.name}" for field in dataclasses.fields(trainer.state)}
    return Attributes(
        owners, known=excluded_objects, load_hooks=(*LOADERS, "_load_rng_state"), known_paths=excluded_paths
    )


def collect(trainer: Any, loop: "LoopState", reader: EpochReader, loaded: LoadedAttributes) -> TrainingParts:
    """Return all that zrun saves of this training.

    Call once Trainer has wrapped the model and created the optimizer.
    """
    model = trainer.model_wrapped
    optimizer = trainer.optimizer
    scheduler = trainer.lr_scheduler
    # For layer-wise optimizers, Trainer holds only a stand-in, such as LayerWiseDummyOptimizer.
    if "Dummy" in type(getattr(optimizer, "optimizer", optimizer)).__name__:
        raise ValueError("the optimizer runs inside the backward pass")

    models = second_models(trainer)
    scaler = getattr(trainer.accelerator, "scaler", None)
    attribute_state = AttributeState(find_attributes(trainer), loaded=loaded)
    if trainer.is_deepspeed_enabled:  # its engine brings the optimizer, and a scheduler that it steps itself
        optimizer = None
        scheduler = None if model.lr_scheduler is not None else scheduler
    else:
        owned = {id(parameter) for module in (model, *models.values()) for parameter in module.parameters()}
        optimized = (parameter for group in optimizer.param_groups for parameter in group["params"])
        loose_parameters = [parameter for parameter in optimized if id(parameter) not in owned]
        if loose_parameters:
            models["other-parameters"] = nn.ParameterList(loose_parameters)

    extras = {**models, "trainer-loop": loop, "trainer-data": reader, "trainer-attributes": attribute_state}
    return TrainingParts(model, optimizer, scheduler, scaler, extras, attribute_state)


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
        self._restored_loss: torch.Tensor | None = None
        self._total_loss: float | None = None
        self._history = log_history.HistoryEncoder()
        self._initial_arguments: dict[str, dict[str, Any]] = {}
        """What the script has given to each callback that exports its state."""
        for name, export in self._exporters().items():
            with suppress(Exception):  # it may have no state before the training
                self._initial_arguments[name] = _arguments_in(export())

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
        encoded_blocks, state["log_history"] = self._history.split(
            [] if trainer.args.process_index else state["log_history"]
        )
        exported = {name: self._without_arguments(name, export()) for name, export in self._exporters().items()}
        counters = {name: vars(trainer)[name] for name in _COUNTERS if name in vars(trainer)}
        if self._total_loss is not None:
            counters[_TOTAL_LOSS] = self._total_loss
        return {
            "json": log_history.to_json({"state": state, "callbacks": exported}),
            "history": encoded_blocks,
            "counters": counters,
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
            if "history" not in saved:  # earlier releases saved a total that includes the running loss
                self._restored_loss = None

        state["stateful_callbacks"] = trainer.state.stateful_callbacks | state["stateful_callbacks"]
        vars(trainer.state).update(state)
        vars(trainer).update(saved["counters"])
        for name in values["callbacks"].keys() & callbacks.keys() & self._exporters().keys():
            _load_exported(callbacks[name], values["callbacks"][name])

    def restore_loss(self) -> None:
        """Call once the restore has succeeded."""
        if "_tr_loss" in vars(self._trainer):
            self.follow_loss(vars(self._trainer)["_tr_loss"])

    def _exporters(self) -> dict[str, Callable[[], Any]]:
        """Return the `state` method of each callback that has one. It returns `{"args": ..., "attributes": ...}`."""
        callbacks = by_class(self._trainer.callback_handler.callbacks).items()
        return {
            name: callback.state for name, callback in callbacks if callable(getattr(type(callback), "state", None))
        }


def _load_exported(callback: Any, exported: Any) -> None:
    """Load an exported state into the existing callback.

    Trainer would build a new callback from `args`. The script may still refer to this one.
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
