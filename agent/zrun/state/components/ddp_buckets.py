"""Records and restores DDP's bucket order, so that a resumed run is bit-exact.

After its first backward pass, DDP rebuilds its buckets in the order in which gradients arrived. With three or more
ranks the buckets determine the order of summation, so the new DDP of a resumed run would differ in the last bits.

The arrival order of the first synchronized backward pass is therefore saved. On restore, a backward pass of zeros in
that order primes DDP to build the same buckets, without running user code. With static_graph=True, the arrival counts
come from the first pass and the order from the second.
"""

from collections.abc import Callable
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from zrun.core.hooks.patches import acquire
from zrun.restart.models.comm_hooks import unknown_state
from zrun.state.components.ddp_priming import parameters, prime, prime_static

INEXACT: Final = "a resumed run may differ from an uninterrupted one in the last bits with 3 or more ranks"


class BucketOrder:
    """Records the order in which a DDP's first gradients arrive, then removes its hooks."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._ddp = ddp
        self._arrivals: dict[str, int] = {}
        """Arrival counts in the current backward pass, ordered by latest arrival."""
        self._counts: dict[str, int] | None = None
        """How often each gradient arrived in the first backward pass. None until that has ended."""
        self._order: list[str] | None = None
        """The order from which DDP builds its buckets. None until it is known."""
        self._patches = acquire("bucket-order") if _can_be_primed(ddp) else None
        """The recording hooks. None once the order is known, or if nothing is recorded."""
        if self._patches is not None:
            for name, parameter in parameters(ddp).items():
                self._patches.register("Tensor.register_post_accumulate_grad_hook", parameter, self._listener(name))
            self._patches.register("nn.Module.register_forward_pre_hook", ddp, lambda *_: self._end_backward())

    def _listener(self, name: str) -> Callable[[torch.Tensor], None]:
        def arrived(_: torch.Tensor) -> None:
            # Under no_sync() nothing is reduced, and DDP does not count these arrivals either.
            if self._ddp.require_backward_grad_sync:
                # `pop` moves the name to the end if it arrives again.
                self._arrivals[name] = self._arrivals.pop(name, 0) + 1

        return arrived

    def _end_backward(self) -> None:
        """Finish recording a backward pass, at the next forward pass or the end of the step."""
        arrivals, self._arrivals = self._arrivals, {}
        if not arrivals or self._patches is None:
            return
        if self._counts is None:
            self._counts = arrivals
            if self._ddp.static_graph:
                return  # a static graph takes its order from the second pass
        self._order = list(arrivals)
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        if self._patches is not None:
            self._patches.remove()
            self._patches = None

    def state(self) -> Any:
        """Return the order to save, or None before the first backward pass. Call between steps.

        The order is a list of parameter names. With static_graph=True, the result is {"counts": ..., "order": ...}.
        """
        self._end_backward()
        if not self._ddp.static_graph or self._counts is None:
            return self._order
        return {"counts": self._counts, "order": self._order}

    def obstacle(self) -> str | None:
        """Return why a resume of this DDP cannot be exact, if that is known before training."""
        return _find_obstacle(self._ddp) if order_matters(self._ddp) and _rebuilds_buckets(self._ddp) else None

    def resume(self, saved: Any) -> str | None:
        """Prime this DDP from a saved `state` and return a warning or None. All ranks must call this."""
        if not _can_be_primed(self._ddp):
            return None  # it never rebuilds its buckets, or has an `obstacle`, which is reported at every start
        if saved is None:  # no order was recorded, as before the first backward pass
            return None

        static = isinstance(saved, dict)
        if static != bool(self._ddp.static_graph):
            return f"DDP's static_graph setting differs from the checkpoint: {INEXACT}"
        counts = saved["counts"] if static else dict.fromkeys(saved, 1)
        order = saved["order"] if static else saved
        params = parameters(self._ddp)
        # Every saved parameter must still exist. And every live one must have been saved, except in a static graph,
        # which may have unused parameters.
        if counts.keys() - params.keys() or (not static and params.keys() - counts.keys()):
            return f"the trainable parameters changed since the checkpoint: {INEXACT}"

        self._arrivals = {}
        self._counts = dict(counts)
        # A static graph that was saved after its first pass has no order yet, so the hooks must still record it.
        if order is not None:
            self._order = list(order)
            self._remove_hooks()
        if static:
            prime_static(self._ddp, counts, order)
        elif _needs_priming(self._ddp):
            prime(self._ddp, order)
        return None


def _rebuilds_buckets(ddp: DistributedDataParallel) -> bool:
    if ddp._use_python_reducer:  # noqa: SLF001 - it has no public name
        return False
    return bool(ddp.static_graph or not ddp.find_unused_parameters)


def _can_be_primed(ddp: DistributedDataParallel) -> bool:
    return _rebuilds_buckets(ddp) and _find_obstacle(ddp) is None


def _find_obstacle(ddp: DistributedDataParallel) -> str | None:
    if ddp.mixed_precision is not None:
        return f"the bucket order of DDP(mixed_precision=...) cannot be restored: {INEXACT}"
    if any(hasattr(parameter, "_in_backward_optimizers") for parameter in ddp.module.parameters()):
        return f"DDP's bucket order cannot be restored with an optimizer that runs inside backward: {INEXACT}"
    state = unknown_state(ddp)
    if state is not None:
        return f"DDP's bucket order cannot be restored with a stateful communication hook ({state}): {INEXACT}"
    return None


def order_matters(ddp: DistributedDataParallel) -> bool:
    """Whether the order of summation can affect the result, which takes at least three ranks."""
    return dist.get_world_size(ddp.process_group) > 2


def _needs_priming(ddp: DistributedDataParallel) -> bool:
    """Priming costs an all-reduce of the whole model. Hooks and bucket views expose the buckets at any world size."""
    return order_matters(ddp) or ddp.gradient_as_bucket_view or bool(ddp._comm_hooks)  # noqa: SLF001 - no public name


_early: dict[int, BucketOrder] = {}
"""The recordings that `record_early` has started, by the id of their DDP."""


def record_early(ddp: DistributedDataParallel) -> None:
    """Record the order for a TrainState that can be created only after the first backward pass."""
    if id(ddp) not in _early:
        _early[id(ddp)] = BucketOrder(ddp)


def forget_early() -> None:
    _early.clear()


def order_of(ddp: DistributedDataParallel) -> BucketOrder:
    """Return the early record, or else begin one."""
    return _early.get(id(ddp)) or BucketOrder(ddp)
