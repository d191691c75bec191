"""What zrun's engine saves of a transformers Trainer: its models and optimizer, and the small state of its loop."""

import dataclasses
import json
from collections.abc import Callable, Iterable
from typing import Any, Final

import torch
from torch import nn

from zrun.data import digests
from zrun.integrations.resume.attributes import CONTAINERS, Attributes, by_class
from zrun.integrations.resume.holdings import Holdings
from zrun.integrations.resume.own_state import Parts
from zrun.integrations.resume.reading import EpochReader
from zrun.state.tensors.shards import is_sharded

LOADERS: Final = ("_load_from_checkpoint", "_load_optimizer_and_scheduler", "_load_scaler", "_load_callback_state")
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
_COUNTERS: Final = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "current_flos",
)


def find_obstacle(trainer: Any) -> str | None:
    """Return why the engine cannot follow this Trainer, as far as that is known before `train()`."""
    if trainer.args.auto_find_batch_size:
        return "auto_find_batch_size may start the training over"
    if trainer.args.device.type == "xla":
        return "XLA devices are not supported"
    if trainer._inner_training_loop.__module__ != "transformers.trainer":  # noqa: SLF001 - it has no public name
        return f"{type(trainer).__name__} has its own training loop"
    return None


def second_models(trainer: Any) -> dict[str, nn.Module]:
    """The trainer's other models, such as DPO's reference, by attribute. A loss that contains the model is not one."""
    seen = set(map(id, trainer.model_wrapped.parameters())) | set(map(id, trainer.model.parameters()))
    found = {}
    for name, value in vars(trainer).items():
        own = set(map(id, value.parameters())) if isinstance(value, nn.Module) else None
        if own and seen.isdisjoint(own):
            found[name] = value
            seen |= own
    return found


def watch_models(trainer: Any) -> Callable[[], list[str]]:
    """Return a function that names the trainer's and the callbacks' other models that have changed by then.

    It also names a subclass's containers of tensors, such as buffered batches, unless its load hooks restore them.
    """
    found = Attributes(lambda: {"trainer": trainer}, [trainer.model], (*LOADERS, "_load_rng_state"))
    own = sorted(found.names(trainer).script - found.names(trainer).ignored - found.loaded)

    def sample() -> dict[str, Any]:
        values = {name: one for name in own if isinstance(one := vars(trainer).get(name), CONTAINERS)}
        held = {k: found.fingerprint(v) for k, v in values.items() if any(map(torch.is_tensor, digests.leaves(v)))}
        models = second_models(trainer)
        for name, callback in by_class(trainer.callback_handler.callbacks).items():
            attributes = getattr(callback, "__dict__", {}).items()
            models |= {f"{name}.{key}": value for key, value in attributes if isinstance(value, nn.Module)}
        trained = set(map(id, trainer.model.parameters()))
        return held | {name: _sample(p for p in m.parameters() if id(p) not in trained) for name, m in models.items()}

    initial = sample()
    return lambda: [name for name, digest in sample().items() if digest != initial.get(name)]


def _sample(parameters: Iterable[Any]) -> int:
    shards = (one.to_local() if is_sharded(one) else getattr(one, "ds_tensor", one) for one in parameters)
    return sum(digests.checksum(digests.sample_of(one)) for one in shards if digests.is_dense(one))


def collect(trainer: Any, loop: "LoopState", reader: EpochReader) -> Parts:
    """Call once Trainer has wrapped the model and created the optimizer."""
    model, optimizer, scheduler = trainer.model_wrapped, trainer.optimizer, trainer.lr_scheduler
    if "Dummy" in type(getattr(optimizer, "optimizer", optimizer)).__name__:
        raise ValueError("the optimizer runs inside the backward pass")
    models, scaler = second_models(trainer), getattr(trainer.accelerator, "scaler", None)
    known = [model, trainer.model, optimizer, scheduler, scaler, *models.values(), vars(trainer).get("_tr_loss")]
    known += [trainer.train_dataset, trainer.eval_dataset]

    def owners() -> dict[str, Any]:
        roots = {"trainer": trainer, "collator": trainer.data_collator} | by_class(trainer.callback_handler.callbacks)
        return roots | dict(trainer.model.named_modules(prefix="model"))

    holdings = Holdings(Attributes(owners, known, (*LOADERS, "_load_rng_state")))
    if trainer.is_deepspeed_enabled:  # its engine brings the optimizer, and a scheduler that it steps itself
        optimizer, scheduler = None, None if model.lr_scheduler is not None else scheduler
    else:
        owned = {id(parameter) for one in (model, *models.values()) for parameter in one.parameters()}
        if loose := [one for group in optimizer.param_groups for one in group["params"] if id(one) not in owned]:
            models["other-parameters"] = nn.ParameterList(loose)
    extras = {**models, "trainer-loop": loop, "trainer-data": reader, "trainer-attributes": holdings}
    return Parts(model, optimizer, scheduler, scaler, extras, holdings)


class LoopState:
    """TrainerState, the running loss, and the state that callbacks export. Loading changes the objects in place."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loss: torch.Tensor | None = None
        """The loss since the last log line."""
        self._restored_loss: torch.Tensor | None = None

    def follow_loss(self, loss: torch.Tensor) -> None:
        """transformers 4 keeps it in a local variable, which is seen only after a step."""
        self._loss, restored, self._restored_loss = loss, self._restored_loss, None
        if restored is not None:
            loss += restored.to(loss.device)

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        names = (field.name for field in dataclasses.fields(trainer.state))
        state = {name: getattr(trainer.state, name) for name in names if name not in _FROM_ARGUMENTS}
        if trainer.args.process_index:
            state["log_history"] = []  # it is long, and its times differ between ranks
        exported = {name: export() for name, export in self._exporters().items()}
        return {
            "json": json.dumps({"state": state, "callbacks": exported}, default=_plain),
            "counters": {name: vars(trainer)[name] for name in _COUNTERS if name in vars(trainer)},
            "loss": vars(trainer).get("_tr_loss", self._loss),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        trainer, values = self._trainer, json.loads(saved["json"])
        state, callbacks = values["state"], by_class(trainer.callback_handler.callbacks)
        if state["log_history"] and "train_runtime" in state["log_history"][-1]:
            state["log_history"].pop()  # the summary of a finished training, which is logged again
        state["stateful_callbacks"] = trainer.state.stateful_callbacks | state["stateful_callbacks"]
        vars(trainer.state).update(state)
        vars(trainer).update(saved["counters"])
        for name in values["callbacks"].keys() & callbacks.keys():
            _import(callbacks[name], values["callbacks"][name])
        self._restored_loss = saved["loss"]

    def restore_loss(self) -> None:
        """Call once the restore has succeeded."""
        if "_tr_loss" in vars(self._trainer):
            self.follow_loss(vars(self._trainer)["_tr_loss"])

    def _exporters(self) -> dict[str, Callable[[], Any]]:
        callbacks = by_class(self._trainer.callback_handler.callbacks).items()
        return {name: one.state for name, one in callbacks if callable(getattr(type(one), "state", None))}


def _import(callback: Any, exported: Any) -> None:
    """Trainer would build a new callback from `args`. The script may still refer to this one."""
    if isinstance(exported, dict):
        now = json.loads(json.dumps(callback.state().get("args", {}), default=_plain))
        changed = {key: value for key, value in exported.get("args", {}).items() if now.get(key) != value}
        for key, value in (changed | exported.get("attributes", {})).items():
            setattr(callback, key, value)


def _plain(value: Any) -> Any:
    """A script that never lets Trainer save may log anything."""
    return value.tolist() if hasattr(value, "tolist") else str(value)
