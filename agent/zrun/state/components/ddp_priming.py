"""Makes a new DDP build the buckets of an earlier one, without running the script's code.

DDP builds its buckets in the order in which its first gradients arrive. *Priming* is a backward pass of zeros, in which
they arrive in a given order. A resume needs the same buckets, because they affect how the gradients' sums are rounded.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def parameters(ddp: DistributedDataParallel) -> dict[str, nn.Parameter]:
    """Return the parameters that DDP reduces, by DDP's names. Shared parameters appear once."""
    return {
        name: parameter
        for name, parameter in ddp.module.named_parameters()
        if parameter.requires_grad and name not in ddp.parameters_to_ignore
    }


def prime(ddp: DistributedDataParallel, order: Sequence[str]) -> None:
    """Send zero gradients to the reducer in `order`, leaving `.grad` unchanged. All ranks must call this."""
    with _without_gradients_and_hooks(parameters(ddp).values()):
        ddp.reducer.prepare_for_backward([])
        _backward_zeros(ddp, order)


def prime_static(ddp: DistributedDataParallel, counts: Mapping[str, int], order: Sequence[str] | None) -> None:
    """Prime a DDP with static_graph=True. All ranks must call this.

    `counts` is how often each gradient arrived in the first backward pass. `order` is the arrival order in the second,
    or None if there has not been one.
    A gradient can arrive more than once, as when a layer is used twice under reentrant activation checkpointing.
    """
    with _without_gradients_and_hooks(parameters(ddp).values()):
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
    sparse = _sparse_parameter_ids(ddp)
    with torch.enable_grad():
        chain = torch.zeros((), requires_grad=True)
        for name in reversed(order):
            chain = _ZeroGradient.apply(params[name], chain, id(params[name]) in sparse)
        chain.backward()  # type: ignore[no-untyped-call]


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


def _sparse_parameter_ids(ddp: DistributedDataParallel) -> set[int]:
    """Return the ids of the parameters for which the reducer expects sparse gradients."""
    kinds = (nn.Embedding, nn.EmbeddingBag)
    return {id(module.weight) for module in ddp.module.modules() if isinstance(module, kinds) and module.sparse}


@contextlib.contextmanager
def _without_gradients_and_hooks(params: Iterable[nn.Parameter]) -> Iterator[None]:
    """Temporarily remove the gradients and user hooks from the parameters."""
    gradients: list[tuple[nn.Parameter, torch.Tensor | None]] = []
    tables_and_copies: list[tuple[Any, dict[Any, Any]]] = []
    for parameter in params:
        gradients.append((parameter, parameter.grad))
        parameter.grad = None
        for name in ("_backward_hooks", "_post_accumulate_grad_hooks"):
            if table := getattr(parameter, name, None):
                tables_and_copies.append((table, dict(table)))
                table.clear()

    try:
        yield
    finally:
        for parameter, gradient in gradients:
            parameter.grad = gradient
        for table, hooks in tables_and_copies:
            table.update(hooks)
