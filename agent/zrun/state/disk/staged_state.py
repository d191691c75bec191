"""Stages a rank's part of a checkpoint: copies its shards, so that training can go on while they are written.

A shard is known in three ways:

    index   its position in `state.shards`
    name    its tensor's name in the checkpoint, such as `model/fc.weight`
    key     its entry in the rank's file, which is the name unless the rank has several shards of that tensor

A frozen shard may be *omitted*. The checkpoint's *catalog* of shards still lists it, but only its checksum, the
*content id*, is stored. A resume finds its data in the store of frozen weights, or in the pretrained model's files.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from zrun.core.errors import CheckpointError
from zrun.restart.models.byte_view import dense
from zrun.state.components.comparison import stored_as
from zrun.state.components.progress import Progress
from zrun.state.components.verified_state import CapturedState, HostCopy
from zrun.state.tensors.families import ShardMetadata, describe_shard
from zrun.state.tensors.staging import StagingBuffers
from zrun.watch.objects.shards import Shard


@dataclass(slots=True)
class StagedState:
    """A copy of the state, ready to be written. `problem` says why this rank could not make the copy."""

    shards: dict[str, Shard]
    """The copies, by their key in the file. A shard's `name` is the one that it gets in the manifest."""
    values: dict[str, Any]
    progress: Progress
    problem: str | None
    wait_for_digests: Callable[[], Mapping[str, str]] = dict
    """Waits for the digests that are already being computed, by key."""
    uses_live_tensors: bool = False
    """There was no memory for a copy. `shards` are the script's tensors, so training must wait for the save."""
    catalog_shards: list[ShardMetadata] = field(default_factory=list)
    omitted_shards: list[tuple[ShardMetadata, str]] = field(default_factory=list)
    """The frozen shards that are listed but not written, each with its name in the manifest and its content id."""
    model_files: list[str] = field(default_factory=list)
    """The pretrained model's files, in which a resume looks for omitted shards."""


def stage_state(
    state: CapturedState, copy: HostCopy | None, buffers: StagingBuffers, *, fits: bool, omitted: Mapping[int, str]
) -> StagedState:
    """Prepare the shards that this rank writes, so that the background thread can read them.

    If they already have a `copy` in host memory, that is used. Otherwise they are copied now, provided that a copy
    `fits` in memory. As a last resort, the script's own tensors are written.

    `omitted` has the content ids of the shards that are only listed, by index.
    """
    # A shard that several ranks hold is written by only one. These are the names of this rank's, by index.
    names = state.replica_comparison.shards_to_write
    shards = {index: state.shards[index] for index in sorted(names) if index not in omitted}
    staged = StagedState(shards={}, values=state.values, progress=state.progress, problem=None)
    for index, content_id in omitted.items():
        # `stored_as` gives the catalog's entry, or None for an empty part of a tensor.
        if (listed := stored_as(describe_shard(state.shards[index]), names[index])) is not None:
            staged.catalog_shards.append(listed)
            staged.omitted_shards.append((listed._replace(name=names[index]), content_id))

    tensors: Mapping[int, torch.Tensor]
    try:
        if copy is not None:
            buffers.release()  # no second copy is needed, so free its memory
            tensors = copy.tensors
        elif fits:
            tensors = buffers.copy(shards)
        else:
            tensors = {index: dense(shard.local) for index, shard in shards.items()}
            staged.uses_live_tensors = True

        keys = _add_shards(staged, shards, names, tensors)
        if copy is not None:
            staged.wait_for_digests = partial(_digests_by_key, copy.wait_for_digests, keys)
    except CheckpointError as error:
        staged.problem = str(error)  # reported to the other ranks in the background
    return staged


def _add_shards(
    staged: StagedState, shards: Mapping[int, Shard], names: Mapping[int, str], tensors: Mapping[int, torch.Tensor]
) -> dict[int, str]:
    """Add the shards to `staged`, with `tensors` as their data, and return their keys. All mappings are by index."""
    keys: dict[int, str] = {}
    for index, source in shards.items():
        if (listed := stored_as(describe_shard(source), names[index])) is None:
            continue
        staged.catalog_shards.append(listed)
        shard = replace(source, name=names[index], local=tensors[index])
        # A further shard of the same tensor needs a key of its own in the file.
        keys[index] = shard.key if shard.name in staged.shards else shard.name
        staged.shards[keys[index]] = shard
    return keys


def _digests_by_key(wait_for_digests: Callable[[], Mapping[int, str]], keys: Mapping[int, str]) -> dict[str, str]:
    return {keys[index]: digest for index, digest in wait_for_digests().items() if index in keys}
