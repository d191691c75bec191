"""Tells whether a loss that is not finite has reached a Session's weights, or the script has discarded it."""

import weakref

import torch

from zrun.restart.verify import digests, live_objects
from zrun.state.components.train_state import TrainState


def has_finite_weights(reference: weakref.ref[TrainState]) -> bool:
    """Whether this rank's part of the trained weights is finite. False if none of it can be read.

    This waits for the device. The `reference` is weak, because the recording of losses outlives the script's model.
    """
    train_state = reference()
    if train_state is None:
        return False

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
    return has_read_any
