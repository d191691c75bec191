"""Finds the parts of a Trainer that zrun saves: its models, its optimizer, and the attributes of its other objects."""

import dataclasses
from typing import Any

from torch import nn

from zrun.integrations.hf.checkpoints import LOAD_METHODS
from zrun.integrations.hf.loop_state import COUNTERS, LoopState
from zrun.state.attributes.attribute_state import AttributeState, LoadedAttributes
from zrun.state.attributes.attributes import Attributes, by_class
from zrun.state.data.object_access import attributes_of
from zrun.state.loaders.reading import EpochReader
from zrun.state.resume.managed_state import TrainingParts


def find_obstacle(trainer: Any) -> str | None:
    """Return why zrun cannot follow this Trainer, as far as that is known before `train()`."""
    if trainer.args.auto_find_batch_size:
        return "auto_find_batch_size may start the training over"
    if trainer.args.device.type == "xla":
        return "XLA devices are not supported"
    return None


def collect(trainer: Any, loop: LoopState, reader: EpochReader, loaded: LoadedAttributes) -> TrainingParts:
    """Return all that zrun saves of this training.

    Call once Trainer has wrapped the model and created the optimizer. `loop` has its counters, `reader` its position in
    the data, and `loaded` the attributes that were set while it loaded a checkpoint of its own.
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
    elif loose_parameters := _parameters_outside([model, *models.values()], optimizer):
        # No model would save these, as with a learned temperature that the script has added to the optimizer.
        models["other-parameters"] = nn.ParameterList(loose_parameters)

    extras = {**models, "trainer-loop": loop, "trainer-data": reader, "trainer-attributes": attribute_state}
    return TrainingParts(model, optimizer, scheduler, scaler, extras, attribute_state)


def _parameters_outside(models: list[Any], optimizer: Any) -> list[Any]:
    """Return the optimizer's parameters that belong to none of the models."""
    owned = {id(parameter) for model in models for parameter in model.parameters()}
    optimized = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return [parameter for parameter in optimized if id(parameter) not in owned]


def second_models(trainer: Any) -> dict[str, nn.Module]:
    """The trainer's other models, such as DPO's reference, by attribute. A loss that contains the model is not one."""
    seen = set(map(id, trainer.model_wrapped.parameters())) | set(map(id, trainer.model.parameters()))
    models = {}
    for name, value in attributes_of(trainer).items():
        parameter_ids = set(map(id, value.parameters())) if isinstance(value, nn.Module) else None
        if parameter_ids and seen.isdisjoint(parameter_ids):
            models[name] = value
            seen |= parameter_ids
    return models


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
    excluded_paths = {f"trainer.{name}" for name in COUNTERS}
    excluded_paths |= {f"trainer.state.{field.name}" for field in dataclasses.fields(trainer.state)}
    # Trainer sets this before each step. A subclass that reads it, as TRL's do, does not make it the script's state.
    excluded_paths.add("trainer.current_gradient_accumulation_steps")
    return Attributes(
        owners, known=excluded_objects, load_hooks=(*LOAD_METHODS, "_load_rng_state"), known_paths=excluded_paths
    )
