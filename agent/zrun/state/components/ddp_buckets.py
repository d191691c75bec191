"""Records and restores DDP's bucket order, so that a resumed run is bit-exact.

After its first backward pass, DDP rebuilds its buckets in the order in which gradients arrived. With three or more
ranks the buckets determine the order of summation, so the new DDP of a resumed run would differ in the last bits.

The arrival order of the first synchronized backward pass is therefore saved. On restore, a backward pass of zeros in
that order primes DDP to build the same buckets, without running user code. With static_graph=True, the arrival counts
come from the first pass and the order from the second.

`BucketOrder`, at the end of this file, is the entry point. The functions before it do the priming.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from zrun.core.hooks.patches import acquire
from zrun.restart.models.comm_hooks import unknown_state

INEXACT: Final = "a resumed run may differ from an uninterrupted one in the last bits with 3 or more ranks"
_NEVER_REBUILDS: Final = ""
"""The obstacle of a DDP that keeps its first buckets. It is empty, because there is nothing to warn of."""


def parameters(ddp: DistributedDataParallel) -> dict[str, nn.Parameter]:
    """Return the parameters that DDP reduces, by DDP's names. Shared parameters appear once."""
    return {
        name: parameter
        for name, parameter in ddp.module.named_parameters()
        if parameter.requires_grad and name not in ddp.parameters_to_ignore
    }


def find_obstacle(ddp: DistributedDataParallel) -> str | None:
    """Return why this DDP cannot be primed, None if it can, or _NEVER_REBUILDS if it need not be."""
    if ddp._use_python_reducer:  # noqa: SLF001 - it has no public name
        return _NEVER_REBUILDS
    if ddp.find_unused_parameters and not ddp.static_graph:
        return _NEVER_REBUILDS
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


class _ZeroGradient(torch.autograd.Function):
    """One link of an autograd chain that gives its parameter a zero gradient."""

    @staticmethod
    def forward(ctx: Any, parameter: torch.Tensor, after: torch.Tensor, sparse: bool) -> torch.Tensor:
        ctx.save_for_backward(parameter)
        ctx.sparse = sparse
        return after.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, None]:
        (parameter,) = ctx.saved_tensors
        if not ctx.sparse:
            return torch.zeros_like(parameter), gradient, None
        no_indices = torch.zeros((1, 0), dtype=torch.int64, device=parameter.device)
        no_values = parameter.new_zeros((0, *parameter.shape[1:]))
        return torch.sparse_coo_tensor(no_indices, no_values, parameter.shape, check_invariants=False), gradient, None


@contextlib.contextmanager
def _suspend_hooks(params: Iterable[nn.Parameter]) -> Iterator[None]:
    """Temporarily remove the gradients and user hooks from the parameters."""
    originals: list[tuple[nn.Parameter, torch.Tensor | None, list[tuple[Any, dict[Any, Any]]]]] = []
    for parameter in params:
        hook_tables = [getattr(parameter, name, None) for name in ("_backward_hooks", "_post_accumulate_grad_hooks")]
        originals.append((parameter, parameter.grad, [(hooks, dict(hooks)) for hooks in hook_tables if hooks]))
        parameter.grad = None
        for hooks in hook_tables:
            if hooks:
                hooks.clear()

    try:
        yield
    finally:
        for parameter, gradient, hooked in originals:
            parameter.grad = gradient
            for hooks, content in hooked:
                hooks.update(content)


def _sparse(ddp: DistributedDataParallel) -> set[int]:
    """Return the ids of the parameters for which the reducer expects sparse gradients."""
    kinds = (nn.Embedding, nn.EmbeddingBag)
    return {id(module.weight) for module in ddp.module.modules() if isinstance(module, kinds) and module.sparse}


def prime(ddp: DistributedDataParallel, order: Sequence[str]) -> None:
    """Send zero gradients to the reducer in `order`, leaving `.grad` unchanged. All ranks must call this."""
    with _suspend_hooks(parameters(ddp).values()):
        ddp.reducer.prepare_for_backward([])
        _backward_zeros(ddp, order)


def prime_static(ddp: DistributedDataParallel, counts: Mapping[str, int], order: Sequence[str] | None) -> None:
    """Prime a DDP with static_graph=True. All ranks must call this.

    `counts` is how often each gradient arrived in the first backward pass. `order` is the arrival order in the second,
    or None if there has not been one.
    """
    with _suspend_hooks(parameters(ddp).values()):
        ddp.reducer.prepare_for_backward([])
        for names in _plan_passes(counts, list(counts)):
            _backward_zeros(ddp, names)
        # torch does this once, at the end of the first backward pass.
        ddp._static_graph_delay_allreduce_enqueued = True  # noqa: SLF001 - it has no public name
        ddp.reducer._delay_all_reduce()  # type: ignore[attr-defined]  # noqa: SLF001 - it has no public name
        if order is not None:
            for parameter in parameters(ddp).values():
                parameter.grad = None
            ddp.reducer.prepare_for_backward([])
            for names in _plan_passes(counts, order):
                _backward_zeros(ddp, names)


def _plan_passes(counts: Mapping[str, int], order: Sequence[str]) -> list[list[str]]:
    """Plan backward passes so that each gradient arrives `counts` times, the last time in `order`.

    For counts {a: 1, b: 2} and the order [a, b], the passes are [b] and [a, b].
    """
    most = max(counts.values(), default=0)
    return [[name for name in order if counts[name] >= passes_left] for passes_left in range(most, 0, -1)]


def _backward_zeros(ddp: DistributedDataParallel, order: Sequence[str]) -> None:
    """Run a backward pass in which zero gradients arrive in `order`. Autograd visits the chain's last link first."""
    params = parameters(ddp)
    sparse = _sparse(ddp)
    with torch.enable_grad():
        chain = torch.zeros((), requires_grad=True)
        for name in reversed(order):
            chain = _ZeroGradient.apply(params[name], chain, id(params[name]) in sparse)  # type: ignore[no-untyped-call]
        chain.backward()  # type: ignore[no-untyped-call]


_early: "dict[int, BucketOrder]" = {}
"""The recordings that `record_early` has started, by the id of their DDP."""


def record_early(ddp: DistributedDataParallel) -> None:
    """Record the order for a TrainState that can be created only after the first backward pass."""
    if id(ddp) not in _early:
        _early[id(ddp)] = BucketOrder(ddp)


def forget_early() -> None:
    _early.clear()


def order_of(ddp: DistributedDataParallel) -> "BucketOrder":
    """Return the early record, or else begin one."""
    return _early.get(id(ddp)) or BucketOrder(ddp)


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
        self._patches = acquire("bucket-order") if find_obstacle(ddp) is None else None
        """The recording hooks. None once the order is known, or if nothing is recorded."""
        if self._patches is not None:
            for name, parameter in parameters(ddp).items():
                self._patches.register("Tensor.register_post_accumulate_grad_hook", parameter, self._listener(name))
            self._patches.register("nn.Module.register_forward_pre_hook", ddp, lambda *_: self._end_backward())

    def _listener(self, name: str) -> Callable[[torch.Tensor], None]:
        def arrived(_: torch.Tensor) -> None:
            # Under no_sync() nothing is reduced, and DDP does not count these arrivals either.
            if self._ddp.require_backward_grad_sync:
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
        return (find_obstacle(self._ddp) or None) if order_matters(self._ddp) else None

    def resume(self, saved: Any) -> str | None:
        """Prime this DDP from a saved `state` and return a warning or None. All ranks must call this."""
        problem = find_obstacle(self._ddp)
        if saved is None or problem is not None:
            return None  # the obstacle is already reported at every start

        static = isinstance(saved, dict)
        if static != bool(self._ddp.static_graph):
            return f"DDP's static_graph setting differs from the checkpoint: {INEXACT}"
        counts = saved["counts"] if static else dict.fromkeys(saved, 1)
        order = saved["order"] if static else saved
        params = parameters(self._ddp)
        # A static graph may have unused parameters. Otherwise, every parameter must be in the saved order.
        if counts.keys() - params.keys() or (not static and params.keys() - counts.keys()):
            return f"the trainable parameters changed since the checkpoint: {INEXACT}"

        self._arrivals = {}
        self._counts = dict(counts)
        if order is not None:
            self._order = list(order)
            self._remove_hooks()
        if static:
            prime_static(self._ddp, counts, order)
        elif _needs_priming(self._ddp):
            prime(self._ddp, order)
        return None
