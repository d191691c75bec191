"""Saves and restores the state of DDP communication hooks.

PowerSGD and any state with state_dict() and load_state_dict() are supported. Other state causes a warning.
"""

from collections.abc import Mapping
from typing import Any, Final

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

_AVERAGING: Final = "torch.distributed.algorithms.ddp_comm_hooks."
"""Hooks in this package give every rank the same gradient, except those listed below."""
_NOT_AVERAGING: Final = ("post_localSGD", "debugging")
_POWER_SGD: Final = "torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook.PowerSGDState"
_COUNTERS: Final = ("iter", "total_numel_before_compression", "total_numel_after_compression", "next_stats_report")
_MEMORIES: Final = ("p_memory_dict", "q_memory_dict")
"""PowerSGD's low-rank factors of each gradient bucket, from which its next step starts."""


def averages_gradients(ddp: DistributedDataParallel) -> bool:
    """Whether every rank is known to get the same gradients. False for third-party hooks."""
    return all(
        module.startswith(_AVERAGING) and not any(kind in module for kind in _NOT_AVERAGING)
        for hook, _ in ddp._comm_hooks  # noqa: SLF001 - it has no public name
        for module in _modules(hook)
    )


def _modules(hook: Any) -> list[str]:
    """Return the modules that define a hook and any hook in its closure (as with fp16_compress_wrapper)."""
    cells = [cell.cell_contents for cell in getattr(hook, "__closure__", None) or ()]
    return [str(getattr(function, "__module__", "")) for function in (hook, *cells) if callable(function)]


def list_states(ddp: DistributedDataParallel) -> list[Any]:
    """The states that can be saved, in the order of their hooks."""
    return [state for _, state in ddp._comm_hooks if _kind(state) in {"power", "own"}]  # noqa: SLF001


def unknown_state(ddp: DistributedDataParallel) -> str | None:
    """Return the class name of a hook state that cannot be saved, or None."""
    class_names = [type(state).__qualname__ for _, state in ddp._comm_hooks if _kind(state) == "unknown"]  # noqa: SLF001
    return class_names[0] if class_names else None


def _kind(state: Any) -> str:
    """Classify a hook's state: "none", PowerSGD's ("power"), one with its "own" state_dict(), or "unknown"."""
    if state is None or isinstance(state, dist.ProcessGroup):
        return "none"
    if f"{type(state).__module__}.{type(state).__qualname__}" == _POWER_SGD:
        return "power"
    return "own" if hasattr(state, "state_dict") and hasattr(state, "load_state_dict") else "unknown"


def get_state(state: Any) -> Any:
    """One hook's state as plain values and tensors."""
    if _kind(state) == "own":
        return state.state_dict()
    algorithm, keys, position, has_gauss, cached_gaussian = state.rng.get_state()  # NumPy's RandomState
    saved: dict[str, Any] = {name: getattr(state, name) for name in _COUNTERS}
    saved |= {name: dict(getattr(state, name)) for name in (*_MEMORIES, "error_dict")}
    saved["rng"] = [algorithm, [int(key) for key in keys], int(position), int(has_gauss), float(cached_gaussian)]
    return saved


def restore(state: Any, saved: Mapping[str, Any], *, same_world: bool) -> None:
    """Restore a hook's state. Per-rank error feedback is dropped if the world size has changed."""
    if _kind(state) == "own":
        state.load_state_dict(saved)
        return
    for name in _COUNTERS:
        setattr(state, name, saved[name])
    state.rng.set_state(tuple(saved["rng"]))
    for name in _MEMORIES:
        setattr(state, name, dict(saved[name]))
    state.error_dict = dict(saved["error_dict"]) if same_world else {}
