"""Gives all ranks the same step at the end of torch's `Join`, in which those with less data take fewer steps.

A save is known by its step. With different counts, the ranks' files would seem to belong to different saves.
The ranks exchange their steps through the group's store, so that zrun adds no collective to the script's.
"""

from contextlib import suppress
from functools import partial
from typing import Any

import torch.distributed as dist

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of


def install(patches: Patches, rank: RankContext) -> None:
    patches.observe("Join.__exit__", partial(_join, rank))


def _join(rank: RankContext, join: Any, error_type: object, /, *_: Any) -> Observation:
    """Run around `Join.__exit__`, in which a rank that has run out of data waits for the others.

    The real call happens at the `yield`, which gives its result and exception. After an early return, it still happens.
    """
    training = training_of(rank)
    # Only steps that zrun counts from the optimizer's updates need this, and not those that the loop reports.
    is_counting = training.source is StepSource.OPTIMIZERS and training.step > 0
    if not is_counting:
        return
    # After an exception, or with `Join(enable=False)`, the ranks do not wait for each other.
    if error_type is not None or not join._enable:  # noqa: SLF001 - it has no public name
        return

    store = dist.distributed_c10d._get_process_group_store(join._process_group)  # noqa: SLF001 - likewise
    key = f"zrun/joined-step/{rank.attempt}"
    with suppress(RuntimeError):  # the store ends with its host, which may be a rank that has finished
        _offer_step(store, key, training.step)
        _result, error = yield

        # No rank leaves the Join before all have made their offer, so offering again returns the highest step of all.
        if error is None:
            optimizer_steps_of(rank).catch_up(_offer_step(store, key, training.step))


def _offer_step(store: Any, key: str, step: int) -> int:
    """Raise the store's value to `step` if it is lower, and return the highest step that any rank has offered."""
    # `compare_set(key, expected, new)` writes only if the key has the expected value, where "" matches a missing key.
    # It returns the value that the key has afterwards. So the loop repeats if another rank has written in between.
    highest = int(store.compare_set(key, "", str(step)))
    while highest < step:
        highest = int(store.compare_set(key, str(highest), str(step)))
    return highest
