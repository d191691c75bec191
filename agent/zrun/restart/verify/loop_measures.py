"""Measures a plain loop's step just before its update, without making the host wait for the device."""

import random
from typing import Any, Final

import torch

from zrun.formats.step_records import Part
from zrun.watch.objects import digests
from zrun.watch.objects.global_states import device_generators, numpy_random
from zrun.watch.objects.shards import local_of
from zrun.watch.pytorch.backward_loss import latest_loss

_SAMPLED_PARAMETERS: Final = 16


def measure_draws_and_loss() -> dict[Part, dict[str, Any]]:
    """Return a checksum of each global generator, and the scalar of the step's last backward pass."""
    generators = {"cpu": torch.default_generator} | dict(enumerate(device_generators()))
    states = {f"torch {name}": digests.checksum(one.get_state()) for name, one in generators.items()}
    states["python"] = hash(random.getstate()[1])
    if (numpy := numpy_random()) is not None:
        states["numpy"] = digests.sampled_digest(numpy.get_state(legacy=False))
    loss = latest_loss()
    return {Part.GENERATORS: states, Part.LOSSES: {} if loss is None else {"loss": loss}}


def measure_rates_and_weights(optimizer: Any) -> dict[Part, dict[str, Any]]:
    """Return the sum of the learning rates, and that of a sample of the weights' magnitudes."""
    groups = optimizer.param_groups
    parameters = [local_of(one.detach()) for group in groups for one in group["params"]]
    dense = [one for one in parameters[:: len(parameters) // _SAMPLED_PARAMETERS + 1] if digests.is_dense(one)]
    sums = [digests.sample_of(one).abs().float().sum() for one in dense if one.device == dense[0].device]
    rates = [group["lr"] for group in groups if group.get("lr") is not None]
    return {Part.RATES: {"sum": sum(rates, 0.0)}, Part.WEIGHTS: {"sum": torch.stack(sums).sum()} if sums else {}}
