"""The adapter for DeepSpeed's engine: ZeRO stages 0 to 3, in full or mixed precision.

DeepSpeed's own state dicts need pickle and fit only one world size, so this reads the partitions that they refer to.

With ZeRO or mixed precision, the optimizer updates *master weights*: copies of the parameters, usually in fp32,
flattened and split among the ranks. A `Partition` is one such tensor of this rank, and its `Segment`s say which range
of which parameter lies where in it.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from torch.optim import Optimizer

from zrun.watch.objects.engines.adapter import EngineAdapter, Partition
from zrun.watch.objects.engines.deepspeed_layouts import MASTER_WEIGHT_FINDERS, stage3_partition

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
        # `wrapped` names the engine's attribute that holds the user's model. Saved names omit it, so `module.fc.weight`
        # becomes `fc.weight`. With a plain optimizer the prefix stays, so that checkpoints of zrun 0.1.0 still load.
        self.wrapped = None if self._wrapper is None else "module"

    def unsupported(self) -> str | None:
        """Name the first feature in use whose state zrun cannot save, if any."""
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
                # A kind of wrapper in which zrun cannot find the master weights.
                (wrapper_class, engine.basic_optimizer is not None and wrapper_class not in MASTER_WEIGHT_FINDERS),
            ]

        return next((f"DeepSpeed with {name}" for name, used in features if used), None)

    def weights(self) -> Iterator[Partition]:
        # Only stage 3 shards the parameters themselves. `ds_tensor` is this rank's part of one.
        if self._stage != 3:
            return
        for parameter in self.engine.module.parameters():
            if hasattr(parameter, "ds_tensor"):
                yield stage3_partition(parameter.ds_tensor, [parameter])

    def optimizer(self) -> Optimizer | None:
        basic: Optimizer | None = self.engine.basic_optimizer
        if basic is None or self._wrapper is None:
            return basic
        # This is usually `basic` too, but ZeRO replaces an Adagrad optimizer with a new one.
        inner: Optimizer | None = self._wrapper.optimizer
        return inner

    def master_weights(self) -> Sequence[Sequence[Partition]]:
        if self._wrapper is None or self.optimizer() is None:
            return ()
        return MASTER_WEIGHT_FINDERS[type(self._wrapper).__name__](self._wrapper)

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
        # The accumulation often changes with the world size. The engine updates whenever `micro_steps` is a multiple of
        # it, so the saved count could put the engine in the middle of a step.
        if state["accumulation_steps"] != engine.gradient_accumulation_steps():
            engine.micro_steps = engine.global_steps * engine.gradient_accumulation_steps()

        if (scale := self._loss_scale()) is not None:
            for name in state["loss_scale"].keys() & _LOSS_SCALE:
                setattr(scale, name, state["loss_scale"][name])
        if (scaler := self._autocast_scaler()) is not None and state["autocast_scaler"]:
            scaler.load_state_dict(state["autocast_scaler"])

        if type(scheduler := self.scheduler()).__module__ == "deepspeed.runtime.lr_schedules":
            scheduler._last_lr = engine.get_lr()  # noqa: SLF001 - its load_state_dict() leaves get_last_lr() stale

    def accumulating(self) -> bool:
        """Return whether the engine holds gradients for a later optimizer step."""
        attributes = vars(self.engine)
        # The script may mark each step's last micro-batch itself, with `set_gradient_accumulation_boundary`.
        if (boundary := attributes.get("_is_gradient_accumulation_boundary")) is not None:
            return not boundary
        # Some versions can leave the accumulation to the script, and then count the pending backward passes.
        if not getattr(self.engine, "managed_gradient_accumulation", lambda: True)():
            return bool(attributes["_unmanaged_backward_count"])
        # Ordinarily, the engine steps after a fixed number of micro-batches.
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
        # A wrapper keeps the scale in one of two helper objects, or in itself. Only a dynamic scale tracks overflows.
        holder = getattr(wrapper, "loss_scaler", None) or getattr(wrapper, "loss_scale_config", wrapper)
        return holder if getattr(holder, "last_overflow_iter", None) is not None else None

    def _autocast_scaler(self) -> Any:
        """The GradScaler for torch.autocast, if any. The engine has it at stage 0, and otherwise the wrapper."""
        engine_scaler = vars(self.engine).get("torch_autocast_z0_gradscaler")
        return engine_scaler or getattr(self._wrapper, "torch_autocast_gradscaler", None)
