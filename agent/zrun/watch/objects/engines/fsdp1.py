"""The adapter for one FullyShardedDataParallel wrapper. Nested wrappers have their own.

It yields the names, shapes and values of torch's get_state_dict(), but reads the flat shards in place. That function
would gather and copy the state on the device at every snapshot, and step an optimizer that has no state yet.

FSDP1 concatenates a module's parameters into one *flat parameter*, of which each rank keeps a slice. A `Partition` is a
tensor of this rank, and its `Segment`s say which range of which original parameter lies where in it.
"""
# ruff: noqa: SLF001 - FSDP1 keeps the layout of its flat parameters private

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from zrun.watch.objects.engines.adapter import EngineAdapter, Partition, Segment

_placeholders: Final[Any] = WeakIdKeyDictionary()
"""By flat parameter: empty stand-ins for the parameters that FSDP deletes without `use_orig_params`."""


class Fsdp1Adapter(EngineAdapter):
    """Maps the wrapper's flat parameter back to the parameters that FSDP has concatenated in it.

    `flat._params` holds those originals, and is None without `use_orig_params`.
    """

    name = "fsdp1"
    wrapped = "_fsdp_wrapped_module"

    def __init__(self, engine: Any) -> None:
        super().__init__(engine)
        self._handle = engine._handle
        self._flat: Any = self._handle.flat_param if self._handle is not None else None
        """The flat parameter. None if the wrapper has no parameters of its own, as when nested ones hold them all."""

    def _originals(self) -> list[nn.Parameter]:
        """Return the original parameters, or placeholders if FSDP has deleted them."""
        flat = self._flat
        if flat._params is None and flat not in _placeholders:
            empty = torch.empty(0, dtype=flat.dtype, device=flat.device)
            _placeholders[flat] = [nn.Parameter(empty) for _ in flat._param_infos]
        return list(flat._params or _placeholders[flat])

    def unsupported(self) -> str | None:
        if self._flat is not None and any(extension is not None for extension in self._flat._param_extensions):
            return "FullyShardedDataParallel around tensor parallelism (fully_shard is supported)"
        return None

    def parameters(self) -> Iterator[tuple[nn.Module, str, nn.Parameter | None]]:
        """Yield (module, attribute, parameter) as the unwrapped model had them. None hides FSDP's flat parameter."""
        flat = self._flat
        if flat is None:
            return

        yield self.engine.module, "_flat_param", None
        by_attribute = {}
        for info, parameter in zip(flat._param_infos, self._originals(), strict=True):
            if flat._params is None:
                # The script freezes the flat parameter, but zrun saves the placeholders' flags.
                parameter.requires_grad = flat.requires_grad
            by_attribute[info.module, info.param_name] = parameter
            yield info.module, info.param_name, parameter
        # A tied weight is stored once. Its `prim_` fields name the module and the attribute that own it.
        for tied in flat._shared_param_infos:
            yield tied.module, tied.param_name, by_attribute[tied.prim_module, tied.prim_param_name]

    def weights(self) -> Iterator[Partition]:
        """Yield this rank's shards: the flat parameter, or with `use_orig_params` each original's view of it.

        With `use_orig_params` and NO_SHARD there are none, because each original is whole.
        """
        flat = self._flat
        if flat is None:
            return

        # For each original, FSDP notes which range of it, if any, lies in this rank's slice. Say that two ranks share
        # the parameters a and b, of 6 and 4 elements. Rank 1's slice is then [a5, b0, b1, b2, b3]:
        #
        #          start (in the parameter)   length   offset (in the slice)
        #     a    5                          1        0
        #     b    0                          4        1
        layout = zip(self._originals(), flat._shapes, flat._shard_param_infos, flat._strides, strict=True)
        segments = []
        for parameter, shape, shard, strides in layout:
            if shard.in_shard:
                segment = Segment(
                    parameter,
                    shape,
                    start=shard.intra_param_start_idx,
                    length=shard.numel_in_shard,
                    offset=shard.offset_in_shard,
                    strides=strides,
                )
            else:
                segment = Segment(parameter, shape, start=0, length=0)
            segments.append(segment)

        if flat._params is None:
            yield Partition(flat, segments)
        elif self._handle.uses_sharded_strategy:  # the optimizer holds each parameter's view of the flat shard
            yield from (Partition(segment.parameter, [replace(segment, offset=0)]) for segment in segments)

    def pending_casts(self) -> Iterator[tuple[torch.Tensor, torch.dtype]]:
        """Yield the tensors that FSDP's next forward pass will cast, each with its new dtype."""
        yield from self._stale_parameters()
        dtype = self.engine.mixed_precision.buffer_dtype
        # FSDP casts the buffers in its first forward pass. Until then, `_is_root` is None.
        if dtype is not None and self.engine._is_root is None:
            yield from ((buffer, dtype) for buffer in self.engine.buffers() if buffer.is_floating_point())

    def _stale_parameters(self) -> Iterator[tuple[nn.Parameter, torch.dtype]]:
        """Yield each original whose dtype differs from that of this rank's slice, with the slice's dtype.

        For mixed precision, Accelerate casts only the flat parameter. The originals keep the old memory until a
        forward pass writes them back and makes them views again.
        """
        flat = self._flat
        if flat is None:
            return
        dtype = getattr(flat, "_local_shard", flat).dtype
        yield from ((parameter, dtype) for parameter in flat._params or () if parameter.dtype != dtype)

    def apply_casts(self) -> None:
        """Update the stale originals now, as the next forward pass would."""
        if any(self._stale_parameters()):
            self._handle._writeback_orig_params()
            self._handle._use_sharded_views()

    def after_load(self) -> None:
        flat = self._flat
        handle = self._handle
        if flat is None:
            return
        if flat._params is None:
            # The load has restored this flag on the placeholders, but FSDP reads it from the flat parameter.
            flat.requires_grad = self._originals()[0].requires_grad
        # The weights may still be gathered, as after an evaluation. Free them, or FSDP would use those from before the
        # load in its next forward pass.
        if hasattr(flat, "_full_param_padded") and not handle.needs_unshard():
            handle.reshard(free_unsharded_flat_param=True)
            handle._prefetched = False
