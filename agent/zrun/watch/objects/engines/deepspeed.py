"""The adapter for DeepSpeed's engine: ZeRO stages 0 to 3, in full or mixed precision.

DeepSpeed's own state dicts need pickle and fit only one world size, so this reads the partitions that they refer to.

With ZeRO or mixed precision, the optimizer updates *master weights*: copies of the parameters, usually in fp32,
flattened and split among the ranks. A `Partition` is one such tensor of this rank, and its `Segment`s say which range
of which parameter lies where in it. Each of DeepSpeed's optimizer wrappers has its own layout, and a function below the
class. adapter.py documents the methods.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch.distributed as dist
from torch.optim import Optimizer

from zrun.watch.objects.engines.adapter import EngineAdapter, Partition, Segment

_COUNTERS: Final = ("global_steps", "global_samples", "skipped_steps", "micro_steps")
_LOSS_SCALE: Final = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_SCHEDULES: Final = {
    "curriculum_enabled_legacy": "curriculum learning",
    "curriculum_learning_enabled": "curriculum learning",
    "random_ltd_enabled": "random token dropping",
    "pld_enabled": "progressive layer dropping",
}
"""Features whose state cannot be restored, by the engine's method that says whether each is on."""


class DeepSpeedAdapter(EngineAdapter):
    """Reads the state from the engine, and from the wrapper that ZeRO or mixed precision puts around its optimizer."""

    # Prefixes of the attributes that DeepSpeed adds to the user's modules. They need not be saved.
    transient = ("ds_", "applied_pre_backward", "pre_bwd_fn", "post_bwd_fn")

    def __init__(self, engine: Any) -> None:
        super().__init__(engine)
        self._wrapper: Any = engine.optimizer if engine.optimizer is not engine.basic_optimizer else None
        """DeepSpeed's wrapper around the torch optimizer, which it calls `basic_optimizer`. None without a wrapper."""
        self._stage = int(engine.zero_optimization_stage())
        self.name = f"deepspeed-zero{self._stage}"
        # `wrapped` is left out of the saved names, so `module.fc.weight` becomes `fc.weight`. Without a wrapper the
        # prefix stays, so that the checkpoints of zrun 0.1.0 still load.
        self.wrapped = None if self._wrapper is None else "module"

    def unsupported(self) -> str | None:
        engine = self.engine
        wrapper = self._wrapper
        features = [(name, getattr(engine, method)()) for method, name in _SCHEDULES.items() if hasattr(engine, method)]
        features.append(("a 1-bit optimizer", ".onebit." in type(engine.basic_optimizer).__module__))

        if wrapper is not None:
            offloads = (engine.zero_offload_optimizer(), engine.zero_offload_param())
            wrapper_class = type(wrapper).__name__
            features += [
                ("pipeline parallelism", engine.pipeline_parallelism),
                ("tensor parallelism", engine.mp_world_size > 1),
                ("mixture-of-experts layers", engine.has_moe_layers),
                ("NVMe offload", any(offload is not None and offload.device == "nvme" for offload in offloads)),
                ("partial offload", getattr(offloads[0], "ratio", 1) < 1),
                ("quantized frozen weights", engine.zero_quantized_nontrainable_weights()),
                ("Muon", any(group.get("use_muon") for group in getattr(engine.basic_optimizer, "param_groups", ()))),
                (wrapper_class, engine.basic_optimizer is not None and wrapper_class not in _MASTER_WEIGHTS),
            ]

        return next((f"DeepSpeed with {name}" for name, used in features if used), None)

    def weights(self) -> Iterator[Partition]:
        # Only stage 3 shards the parameters themselves. `ds_tensor` is this rank's part of one.
        if self._stage != 3:
            return
        for parameter in self.engine.module.parameters():
            if hasattr(parameter, "ds_tensor"):
                yield _stage3_partition(parameter.ds_tensor, [parameter])

    def optimizer(self) -> Optimizer | None:
        basic: Optimizer | None = self.engine.basic_optimizer
        return basic if basic is None or self._wrapper is None else self._wrapper.optimizer  # ZeRO recreates Adagrad

    def master_weights(self) -> Sequence[Sequence[Partition]]:
        if self._wrapper is None or self.optimizer() is None:
            return ()
        return _MASTER_WEIGHTS[type(self._wrapper).__name__](self._wrapper)

    def scheduler(self) -> Any:
        return self.engine.lr_scheduler

    def state_dict(self) -> dict[str, Any]:
        scale = self._loss_scale()
        scaler = self._autocast_scaler()
        return {
            "counters": {name: getattr(self.engine, name) for name in _COUNTERS},
            "accumulation_steps": self.engine.gradient_accumulation_steps(),
            "loss_scale": {name: getattr(scale, name) for name in _LOSS_SCALE if hasattr(scale, name)},
            "autocast_scaler": scaler.state_dict() if scaler is not None else {},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        engine = self.engine
        for name in _COUNTERS:
            setattr(engine, name, state["counters"][name])
        if state["accumulation_steps"] != engine.gradient_accumulation_steps():  # usual at another world size
            engine.micro_steps = engine.global_steps * engine.gradient_accumulation_steps()

        if (scale := self._loss_scale()) is not None:
            for name in state["loss_scale"].keys() & _LOSS_SCALE:
                setattr(scale, name, state["loss_scale"][name])
        if (scaler := self._autocast_scaler()) is not None and state["autocast_scaler"]:
            scaler.load_state_dict(state["autocast_scaler"])

        if type(scheduler := self.scheduler()).__module__ == "deepspeed.runtime.lr_schedules":
            scheduler._last_lr = engine.get_lr()  # noqa: SLF001 - its load_state_dict() leaves get_last_lr() stale

    def accumulating(self) -> bool:
        attributes = vars(self.engine)
        if (boundary := attributes.get("_is_gradient_accumulation_boundary")) is not None:  # the script sets it
            return not boundary
        if not getattr(self.engine, "managed_gradient_accumulation", lambda: True)():
            return bool(attributes["_unmanaged_backward_count"])
        return bool(self.engine.micro_steps % self.engine.gradient_accumulation_steps())

    def after_load(self) -> None:
        # DeepSpeed calls this pair around its own loads. At stage 3, it drops the gathered weights and refreshes
        # those that always stay gathered.
        if hasattr(self._wrapper, "checkpoint_event_prologue"):
            self._wrapper.checkpoint_event_prologue()
            self._wrapper.checkpoint_event_epilogue()
        elif hasattr(self._wrapper, "partition_all_parameters"):  # stage 3 without an optimizer
            self._wrapper.partition_all_parameters()

    def _loss_scale(self) -> Any:
        """The object that holds a dynamic loss scale. A static scale is configuration, not state."""
        wrapper = self._wrapper
        holder = getattr(wrapper, "loss_scaler", None) or getattr(wrapper, "loss_scale_config", wrapper)
        return holder if getattr(holder, "last_overflow_iter", None) is not None else None

    def _autocast_scaler(self) -> Any:
        engine_scaler = vars(self.engine).get("torch_autocast_z0_gradscaler")
        return engine_scaler or getattr(self._wrapper, "torch_autocast_gradscaler", None)


def _concatenated(tensor: Any, parameters: Sequence[Any], rank: int = 0, padding: Sequence[int] = ()) -> Partition:
    """Part `rank` of the concatenated parameters, which are split into parts of equal size.

    Take parameters of 6 and 4 elements on two ranks. Rank 1's `tensor` has 5 elements: the last of the first parameter
    at offset 0, and all of the second at offset 1. `padding` is the gap after each parameter.
    """
    segments = []
    # Each parameter's start, relative to the start of this rank's part.
    position = -rank * tensor.numel()
    for parameter, gap in zip(parameters, padding or [0] * len(parameters), strict=True):
        begin = max(position, 0)
        end = min(position + parameter.numel(), tensor.numel())
        # The numbers are the start within the parameter, the length, and the offset within `tensor`.
        segments.append(Segment(parameter, parameter.shape, begin - position, max(0, end - begin), begin))
        position += parameter.numel() + gap
    return Partition(tensor, segments)


def _stage3_partition(tensor: Any, parameters: Sequence[Any]) -> Partition:
    """Stage 3 splits each parameter by itself, and concatenates the rank's parts."""
    segments = []
    offset = 0
    for parameter in parameters:
        size = parameter.ds_tensor.ds_numel
        start = size * dist.get_rank(parameter.ds_process_group)
        length = max(0, min(size, parameter.ds_numel - start))
        segments.append(Segment(parameter, parameter.ds_shape, start, length, offset))
        offset += size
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
    groups: list[list[Partition]] = [[] for _ in zero.optimizer.param_groups]
    for index, tensor in enumerate(zero.fp32_partitioned_groups_flat):
        groups[zero.sub_group_to_group_id[index]].append(_stage3_partition(tensor, zero.fp16_groups[index]))
    return groups


def _bf16(wrapper: Any) -> list[list[Partition]]:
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


_MASTER_WEIGHTS: Final[dict[str, Callable[[Any], list[list[Partition]]]]] = {
    "DeepSpeedZeroOptimizer": _stage1_and_2,
    "DeepSpeedZeroOptimizer_Stage3": _stage3,
    "BF16_Optimizer": _bf16,
    "FP16_Optimizer": _fused,
    "FP16_UnfusedOptimizer": _unfused,
}
"""The functions that find the master weights, by the class of the optimizer's wrapper.

The class must match exactly, because subclasses such as ZenFlow have further state.
"""
