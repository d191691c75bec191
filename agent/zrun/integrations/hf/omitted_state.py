"""Notices changing state that Trainer's own checkpoints omit, so that a resume from one can warn of it.

It compares fingerprints of two kinds of value:

- a subclass's containers of tensors, such as buffered batches, unless its methods for loading restore them;
- further models of the trainer or a callback, such as "ref_model" or "EmaCallback.average".
"""

from collections.abc import Callable, Collection, Iterable
from typing import Any

import torch
from torch import nn

from zrun.integrations.hf.checkpoints import LOAD_METHODS
from zrun.integrations.hf.parts import second_models
from zrun.state.attributes.attributes import Attributes, by_class
from zrun.state.attributes.survey import AttributeSurvey
from zrun.state.data.object_access import attributes_of
from zrun.state.data.walker import CONTAINERS
from zrun.watch.objects import digests
from zrun.watch.objects.shards import is_sharded


def watch_models(trainer: Any) -> Callable[[], list[str]]:
    """Return a function that names those of the values that have changed since this call."""
    # This searches the trainer's attributes, apart from the `known` model, which Trainer's checkpoints do have.
    attributes = Attributes(
        lambda: {"trainer": trainer}, known=[trainer.model], load_hooks=(*LOAD_METHODS, "_load_rng_state")
    )
    # These are the attributes of the script's own subclass that none of its methods for loading sets.
    unrestored_names = attributes.names(trainer).script_names - attributes.load_hook_names

    def take_fingerprints() -> dict[str, Any]:
        return _fingerprint_containers(trainer, attributes, unrestored_names) | _fingerprint_models(trainer)

    initial = take_fingerprints()
    return lambda: [name for name, fingerprint in take_fingerprints().items() if fingerprint != initial.get(name)]


def _fingerprint_containers(trainer: Any, attributes: Attributes, names: Collection[str]) -> dict[str, Any]:
    survey = AttributeSurvey(attributes)
    values = {name: value for name, value in attributes.of("trainer", trainer).items() if name in names}
    return {name: survey.fingerprint(value) for name, value in values.items() if _contains_tensors(value)}


def _contains_tensors(value: Any) -> bool:
    return isinstance(value, CONTAINERS) and any(map(torch.is_tensor, digests.leaves(value)))


def _fingerprint_models(trainer: Any) -> dict[str, Any]:
    models = second_models(trainer)
    for name, callback in by_class(trainer.callback_handler.callbacks).items():
        callback_attributes = attributes_of(callback).items()
        models |= {f"{name}.{key}": value for key, value in callback_attributes if isinstance(value, nn.Module)}

    # A further model may share parameters with the trained one. Those are in the checkpoint, so their changes are fine.
    trained = set(map(id, trainer.model.parameters()))
    return {
        name: _sampled_checksum(parameter for parameter in model.parameters() if id(parameter) not in trained)
        for name, model in models.items()
    }


def _sampled_checksum(parameters: Iterable[Any]) -> int:
    """Return a checksum of a few values from this rank's part of each parameter."""
    # A DTensor has this rank's part in `to_local()`, and a parameter of DeepSpeed's ZeRO-3 in `ds_tensor`.
    shards = (
        parameter.to_local() if is_sharded(parameter) else getattr(parameter, "ds_tensor", parameter)
        for parameter in parameters
    )
    return sum(digests.checksum(digests.sample_of(shard)) for shard in shards if digests.is_dense(shard))
