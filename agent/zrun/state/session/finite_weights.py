"""Tells whether a loss that is not finite has reached a Session's weights, or the script has discarded it."""

import weakref
from collections.abc import Set as AbstractSet

import torch

from zrun.restart.verify import digests, live_objects
from zrun.state.components.train_state import TrainState


def find_nan_buffers(train_state: TrainState) -> set[str]:
    """Return the names of the saved buffers that hold a NaN. Infinities are usual there, as in masks and observers."""
    names = set()
    for component, model in train_state.module_indexes().items():
        for name in model.buffers:
            # The module may have assigned another tensor since it was indexed.
            prefix, _, attribute = name.rpartition(".")
            part = digests.readable_part(getattr(model.modules[prefix], attribute, None))
            if part is not None and _without_repeats(part).max().isnan():
                names.add(f"{component}/{name}")
    return names


def _without_repeats(tensor: torch.Tensor) -> torch.Tensor:
    """Undo `expand`, because a reduction would first copy such a view in full."""
    return tensor[tuple(slice(None) if stride else slice(1) for stride in tensor.stride())]


def has_finite_weights(reference: weakref.ref[TrainState], placeholders: AbstractSet[str] = frozenset()) -> bool:
    """Whether this rank's part of the trained weights is finite. False if none of it can be read.

    Buffers count too, because a skipped update does not undo what the forward pass has done to BatchNorm's statistics.
    Only the `placeholders`, which the script has built with NaN, may hold one.

    This waits for the device. The `reference` is weak, because the recording of losses outlives the script's model.
    """
    train_state = reference()
    return train_state is not None and bool(judge_weights(train_state, placeholders))


def judge_weights(train_state: TrainState, placeholders: AbstractSet[str]) -> bool | None:
    """Like `has_finite_weights`, but None if the rank has no weight to read, as with an empty shard."""
    has_read_any = False
    for model in train_state.module_indexes().values():
        for weight in live_objects.weights_of(model, trained_only=True).values():
            part = digests.readable_part(weight)
            if part is not None and (end := live_objects.padding_start(weight)) is not None:
                part = part[:end]
            if part is None or not part.numel():
                continue
            # Unlike `isfinite` of the whole tensor, the extremes need no memory. Both are NaN if any element is.
            if not torch.stack(part.aminmax()).isfinite().all():
                return False
            has_read_any = True
    if not find_nan_buffers(train_state) <= placeholders:
        return False
    return has_read_any or None
