"""Samples the state and the learning rates of optimizers, and says how they differ after a resume.

The verifier calls `take` at a save or after zrun's restore, and one of the two `compare_with_*` functions when the
resumed training continues. Those return the risks that they find, or `Agreed`, or nothing if they cannot tell. An
*engine* is a wrapper, such as DeepSpeed's, that owns the real optimizer and may keep *master* copies of the weights.
"""

import hashlib
import math
from collections.abc import Iterable
from typing import Any, Final, TypedDict

from zrun.restart.verify import digests, live_objects
from zrun.restart.verify.results import Agreed, FoundRisk, Result, Risk, hint_for

_MAX_TENSORS: Final = 256
_HEX_DIGITS: Final = 8
"""The length of one sampled value in a digest."""


class Sample(TypedDict):
    state: digests.Digest
    rates: list[list[float]]
    """The learning rates of each optimizer's groups."""


def take(optimizers: Iterable[Any], limit: int | None = _MAX_TENSORS) -> Sample:
    """Sample the state of the optimizers or engines, and their rates. Master weights count as state.

    The rates of a wrapped optimizer are left out, because its wrapper may pass them on only during the step.
    """
    optimizers = list(optimizers)
    # With a `limit`, the digest takes every nth tensor. Adam's state repeats (step, exp_avg, exp_avg_sq), so every
    # third tensor would be only the step counts. Sorting breaks that pattern.
    tensors = sorted(_state_tensors(optimizers), key=lambda tensor: tensor.ndim)
    tensors += [master for optimizer in optimizers for master in live_objects.master_weights(optimizer)]

    rates = []
    for name, optimizer in _with_nested(optimizers).items():
        # Take "0" and "0/inner:optimizers.1", but not the wrapped "0/inner:base_optimizer".
        is_wrapped = not name[-1].isdigit()
        groups = () if is_wrapped else getattr(optimizer, "param_groups", ())
        if groups:
            rates.append([float(group.get("lr") or 0) for group in groups])
    return Sample(state=digests.take({str(index): tensor for index, tensor in enumerate(tensors)}, limit), rates=rates)


def digest_of_history(optimizer: Any) -> str:
    """Return a digest of the optimizer's state, or "" if that holds nothing that only updates could have produced.

    Zeros and copies of the weights do not count. Neither do shapes, which depend on the number of ranks.
    """
    tensors = _state_tensors([optimizer])
    moments = [tensor for tensor in tensors if tensor.ndim]
    # Counters decide only if the moments cannot be read, since an empty step that creates the state counts too.
    values = _sample_values(moments, _MAX_TENSORS) or _sample_values(tensors, None)
    values.discard("0" * _HEX_DIGITS)
    if values:
        values -= _sample_values(live_objects.optimized_tensors([optimizer]).values(), None)
    return hashlib.sha256("".join(sorted(values)).encode()).hexdigest()[:16] if values else ""


def is_reset(recorded: Sample, stepped: list[Any]) -> bool:
    """Whether moments of the save are gone, and an optimizer for weights of their shapes has no history at all.

    So moments that were rounded or converted in any way do not count. `stepped` are the optimizers seen so far.
    """
    moments = _moments_in(recorded)
    if not _find_lost_shapes(moments, stepped):
        return False

    optimizers = [*stepped, *live_objects.optimizers()]  # a GAN's second one has not stepped yet
    lost_shapes = _find_lost_shapes(moments, optimizers)
    new_optimizers = [optimizer for optimizer in optimizers if not digest_of_history(optimizer)]
    weights = digests.take(live_objects.optimized_tensors(new_optimizers), None)
    return not lost_shapes.isdisjoint(digests.shapes_in(weights.values()))


def _find_lost_shapes(moments: digests.Digest, optimizers: list[Any]) -> set[str]:
    comparison = digests.compare(moments, _moments_in(take(optimizers, None)), named=False)
    return digests.shapes_in(moments[key] for key in comparison.missing)


def _moments_in(sample: Sample) -> digests.Digest:
    return {key: entry for key, entry in sample["state"].items() if digests.has_values(entry)}


def _sample_values(tensors: Iterable[Any], limit: int | None) -> set[str]:
    digest = digests.take({str(index): tensor for index, tensor in enumerate(tensors)}, limit)
    samples = "".join(entry.partition(":")[2] for entry in digest.values())
    return {samples[start : start + _HEX_DIGITS] for start in range(0, len(samples), _HEX_DIGITS)}


def _with_nested(optimizers: list[Any]) -> dict[str, Any]:
    """Return the optimizers, named "0", "1" and so on, and those that they hold, named like "0/inner:ATTRIBUTE"."""
    from zrun.restart.models.nested_optimizers import with_nested

    return with_nested(
        {str(index): live_objects.real_optimizer(optimizer) for index, optimizer in enumerate(optimizers)}
    )


def _state_tensors(optimizers: list[Any]) -> list[Any]:
    # ZeroRedundancyOptimizer keeps its state in `optim`.
    holders = [getattr(optimizer, "optim", optimizer) for optimizer in _with_nested(optimizers).values()]
    states = [state for holder in holders for state in getattr(holder, "state", {}).values()]
    values = [value for state in states if isinstance(state, dict) for value in state.values()]
    return [value for value in values if hasattr(value, "ndim")]


def _can_read_moments(optimizers: list[Any]) -> bool:
    """Return False if the optimizers have moments but none can be sampled, for example because they are quantized."""
    moments = [tensor for tensor in _state_tensors(optimizers) if tensor.ndim]
    return not moments or any(digests.readable_part(tensor) is not None for tensor in moments)


def _is_blank(sample: Sample) -> bool:
    """Whether there is nothing to compare with. Up to 0.5.0, every sample of a DeepSpeed engine was like this."""
    return not sample["state"] and not any(map(any, sample["rates"]))


def compare_with_save(recorded: Sample, stepped: list[Any], *, is_own: bool, has_final_rates: bool) -> list[Result]:
    """Compare the live optimizers with their sample from a save.

    Args:
        recorded: The sample from the save.
        stepped: The optimizers that zrun has seen step. If they do not match, all those of the process are tried.
        is_own: This rank has taken the sample. Another rank's may be of another shard, and so may rightly differ.
        has_final_rates: The sample was taken when training continued, so no scheduler has stepped after it.

    """
    if _is_blank(recorded):
        return []

    optimizers = stepped
    live = take(optimizers, None)
    if not live["rates"] or _differences(recorded, live):  # the sampled optimizers may not all have stepped yet
        optimizers = [*stepped, *live_objects.optimizers()]
        live = take(optimizers, None)

    if not live["rates"]:
        return []  # no optimizer was found

    is_certain = {
        Risk.LEARNING_RATE_DIFFERS: is_own and has_final_rates,
        # Against another rank's sample, the one certain fault is that this rank has parameters but no state at all.
        Risk.OPTIMIZER_DIFFERS: is_own or (not live["state"] and not _has_only_empty_shards(stepped)),
    }
    differences = _differences(recorded, live)
    certain_differences = {risk: what for risk, what in differences.items() if is_certain[risk]}
    if differences and not certain_differences:
        return []  # the differences may be harmless, so report neither a risk nor an agreement
    return _results(certain_differences, optimizers, hint_for(Risk.OPTIMIZER_DIFFERS))


def _has_only_empty_shards(optimizers: list[Any]) -> bool:
    """Whether this rank rightly has no state. FSDP1 can leave all of a small LoRA adapter on the other ranks."""
    parameters = live_objects.optimized_tensors(optimizers).values()
    return bool(parameters) and not any(live_objects.local_part(parameter).numel() for parameter in parameters)


def compare_with_restore(recorded: Sample, optimizers: list[Any], *, after_hooks: bool) -> list[Result]:
    """Compare the optimizers with their sample from zrun's restore.

    A difference is a risk only `after_hooks`, that is, just after a framework's hooks for the start of training. At any
    later point, the script's loop may have changed the optimizers on purpose.
    """
    differences = _differences(recorded, take(optimizers, None))
    if _is_blank(recorded):
        return []
    if after_hooks:
        return _results(differences, optimizers, "Set up the optimizer only at step 0.")
    # The loop has run, so a changed rate is normal, and a changed state proves nothing either way.
    return [] if Risk.OPTIMIZER_DIFFERS in differences else _agreement(optimizers)


def _results(differences: dict[Risk, str], optimizers: list[Any], hint: str) -> list[Result]:
    if differences:
        return [FoundRisk(risk, f"after the resume, {what}", hint) for risk, what in differences.items()]
    return _agreement(optimizers)


def _agreement(optimizers: list[Any]) -> list[Result]:
    return [Agreed.OPTIMIZER] if _can_read_moments(optimizers) else []


def _differences(recorded: Sample, live: Sample) -> dict[Risk, str]:
    """Describe each difference, by its risk.

    The order of optimizers and of their state does not matter, and there may be more live ones than recorded ones.
    """
    differences = {}
    comparison = digests.compare(recorded["state"], live["state"], named=False)
    if comparison.different or comparison.missing:
        fate = "differs from the saved one" if comparison.different else "was reset"
        differences[Risk.OPTIMIZER_DIFFERS] = f"the optimizer's momentum or other state {fate}"

    for rates in recorded["rates"]:
        if rate_difference := _describe_other_rate(rates, live["rates"]):
            differences[Risk.LEARNING_RATE_DIFFERS] = rate_difference
    return differences


def _describe_other_rate(recorded_rates: list[float], rates_by_optimizer: list[list[float]]) -> str:
    """Describe the first rate that differs, or return "" if some live optimizer has the recorded rates."""
    with_as_many_groups = [rates for rates in rates_by_optimizer if len(rates) == len(recorded_rates)]
    descriptions = []
    # If no optimizer has that many groups, compare with the first one, as far as both have groups.
    for live_rates in with_as_many_groups or rates_by_optimizer[:1]:
        mismatches = [
            f"the learning rate is {rate:.7g} instead of {recorded_rate:.7g}"
            for rate, recorded_rate in zip(live_rates, recorded_rates, strict=False)
            if not math.isclose(rate, recorded_rate, rel_tol=1e-6)
        ]
        if not mismatches:
            return ""
        descriptions.append(mismatches[0])
    return descriptions[0] if descriptions else ""
