"""Finds where each parameter lies in DeepSpeed's flat tensors.

With ZeRO or mixed precision, the optimizer updates *master weights*: copies of the parameters, usually in fp32,
flattened and split among the ranks. A `Partition` is one such tensor of this rank, and its `Segment`s say which range
of which parameter lies where in it. Each of DeepSpeed's optimizer wrappers has its own layout, and a function here
that returns the partitions of each parameter group.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch.distributed as dist

from zrun.watch.objects.engines.adapter import Partition, Segment


def _concatenated(tensor: Any, parameters: Sequence[Any], rank: int = 0, padding: Sequence[int] = ()) -> Partition:
    """Describe a rank's part of parameters that were concatenated, and then split into parts of equal size.

    Take parameters of 6 and 4 elements on two ranks. Rank 1's `tensor` has 5 elements: the last of the first parameter
    at offset 0, and all of the second at offset 1. `padding` is the gap after each parameter.
    """
    segments = []
    # Each parameter's start, relative to the start of this rank's part.
    position = -rank * tensor.numel()
    for parameter, gap in zip(parameters, padding or [0] * len(parameters), strict=True):
        begin = max(position, 0)
        end = min(position + parameter.numel(), tensor.numel())
        length = max(0, end - begin)
        segments.append(Segment(parameter, parameter.shape, start=begin - position, length=length, offset=begin))
        position += parameter.numel() + gap
    return Partition(tensor, segments)


def stage3_partition(tensor: Any, parameters: Sequence[Any]) -> Partition:
    """Stage 3 splits each parameter by itself, and concatenates the rank's parts.

    A parameter of 5 elements (`ds_numel`) on two ranks has parts (`ds_tensor`) of 3. Rank 1's part starts at element 3,
    and has 2 elements and padding.
    """
    segments = []
    offset = 0
    for parameter in parameters:
        part_size = parameter.ds_tensor.ds_numel
        start = part_size * dist.get_rank(parameter.ds_process_group)
        length = max(0, min(part_size, parameter.ds_numel - start))
        segments.append(Segment(parameter, parameter.ds_shape, start, length, offset))
        offset += part_size
    return Partition(tensor, segments)


def _stage1_and_2(zero: Any) -> list[list[Partition]]:
    """These stages may reorder a group before they flatten it, so put its segments back in the script's order."""
    groups = zero.round_robin_bit16_groups
    padding = getattr(zero, "round_robin_bit16_padding", [()] * len(groups))
    partitions = []
    for index, tensor in enumerate(zero.single_partition_of_fp32_groups):
        rank = dist.get_rank(zero.real_dp_process_group[index])
        in_memory = _concatenated(tensor, groups[index], rank, padding[index])
        segments = {id(segment.parameter): segment for segment in in_memory.segments}
        partitions.append([Partition(tensor, [segments[id(parameter)] for parameter in zero.bit16_groups[index]])])
    return partitions


def _stage3(zero: Any) -> list[list[Partition]]:
    """Stage 3 cuts a large parameter group into subgroups, each of which has its own flat master tensor."""
    groups: list[list[Partition]] = [[] for _ in zero.optimizer.param_groups]
    for index, tensor in enumerate(zero.fp32_partitioned_groups_flat):
        groups[zero.sub_group_to_group_id[index]].append(stage3_partition(tensor, zero.fp16_groups[index]))
    return groups


def _bf16(wrapper: Any) -> list[list[Partition]]:
    """Each group has one flat master tensor, which is split among the ranks."""
    return [
        [_concatenated(tensor, wrapper.bf16_groups[index], dist.get_rank(wrapper.real_dp_process_group[index]))]
        for index, tensor in enumerate(wrapper.fp32_groups_flat_partition)
    ]


def _fused(wrapper: Any) -> list[list[Partition]]:
    """Each group has one flat master tensor, which is not split among the ranks."""
    return [[_concatenated(*pair)] for pair in zip(wrapper.fp32_groups_flat, wrapper.fp16_groups, strict=True)]


def _unfused(wrapper: Any) -> list[list[Partition]]:
    """Each parameter has a whole master tensor of its own."""
    return [
        [
            Partition(master, [Segment(parameter, master.shape, 0, master.numel(), strides=master.stride())])
            for master, parameter in zip(*pair, strict=True)
        ]
        for pair in zip(wrapper.fp32_groups, wrapper.fp16_groups, strict=True)
    ]


MASTER_WEIGHT_FINDERS: Final[dict[str, Callable[[Any], list[list[Partition]]]]] = {
    "DeepSpeedZeroOptimizer": _stage1_and_2,
    "DeepSpeedZeroOptimizer_Stage3": _stage3,
    "BF16_Optimizer": _bf16,
    "FP16_Optimizer": _fused,
    "FP16_UnfusedOptimizer": _unfused,
}
"""The functions that find the master weights, by the class of the optimizer's wrapper.

The class must match exactly, because subclasses such as ZenFlow have further state.
"""
