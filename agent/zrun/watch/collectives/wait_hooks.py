"""Hooks the calls that can make a GPU's training stream wait for other ranks, so that those waits can be timed.

Now and then a step is *sampled*: a WaitSample then records a CUDA event before and after each such call. In all other
steps, the hooks pass every call on unchanged.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch

from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.watch.collectives.wait_sample import WaitSample

_BACKWARD: Final = "autograd._engine_run_backward"
_BROADCAST: Final = "distributed._broadcast_coalesced"
_WAIT_EVENT: Final = "cuda.Stream.wait_event"


class WaitHooks:
    """Tells `sample` where each wait begins and ends. `run_guarded` keeps an action's errors from the script."""

    def __init__(self, patches: Patches, sample: WaitSample, run_guarded: Callable[[Callable[[], None]], None]) -> None:
        self._patches = patches
        self._sample = sample
        self._run_guarded = run_guarded

    def attach(self) -> None:
        self._patches.around(_BACKWARD, self._around_backward, optional=True)
        self._patches.around(_BROADCAST, self._timed, optional=True)
        # The feature's other targets in the hook table are methods, which are wrapped only while sampling.
        for target in set(self._patches.targets(Kind.WRAPPER)) - {_BACKWARD, _BROADCAST}:
            self._patches.on_lookup(target, self._wrap_stream_wait if target == _WAIT_EVENT else self._wrap_if_sampling)

    def _wrap_if_sampling(self, method: Any) -> Any:
        """Return a timed version of a method that is being looked up, or None to leave it as it is."""
        return dynamo.wrap(method, self._timed) if self._sample.covers_this_thread() else None

    def _wrap_stream_wait(self, method: Any) -> Any:
        """Like `_wrap_if_sampling`, for `Stream.wait_event`. Only a wait of the training stream holds up the step."""
        is_sampling = self._sample.covers_this_thread() and getattr(method, "__self__", None) == self._sample.stream
        return dynamo.wrap(method, self._timed) if is_sampling else None

    def _timed(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self._sample.covers_this_thread():
            return call(*args, **kwargs)
        self._begin_wait()
        try:
            return call(*args, **kwargs)
        finally:
            self._end_wait()

    def _begin_wait(self) -> None:
        """One timed call may make another, so only the outermost records its start and its end."""
        self._sample.open_waits += 1
        if self._sample.open_waits == 1:
            self._run_guarded(self._sample.record_event)

    def _end_wait(self) -> None:
        self._sample.open_waits -= 1
        if not self._sample.open_waits:
            self._run_guarded(self._sample.record_event)

    def _around_backward(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Time the wait for the gradients, which lasts from autograd's final callbacks to the end of the pass."""
        if not self._sample.covers_this_thread():
            return run(*args, **kwargs)

        hooks = Patches(self._patches.feature)
        callback = _FinalCallback(self._begin_wait)
        self._run_guarded(partial(callback.attach, hooks, roots=args[0] if args else ()))
        try:
            return run(*args, **kwargs)
        finally:
            hooks.remove()
            if callback.has_run:
                self._end_wait()


class _FinalCallback:
    """Runs an action once a backward pass has computed, and before the callbacks in which DDP and FSDP wait.

    A callback can be queued only during the pass. So a hook on the graph's root, which runs first, queues it.
    """

    def __init__(self, action: Callable[[], None]) -> None:
        self.has_run = False
        self._action = action

    def attach(self, hooks: Patches, roots: Any) -> None:
        """`roots` are the tensors to differentiate, usually just the loss."""
        root = getattr(roots[0], "grad_fn", None) if roots else None
        uses_compiled_autograd = getattr(
            sys.modules.get("torch._dynamo.compiled_autograd"), "compiled_autograd_enabled", False
        )
        # The backward pass of a leaf tensor, or under compiled autograd, gets no hook. Its final wait is not timed.
        if root is not None and not uses_compiled_autograd:
            hooks.register("autograd.graph.Node.register_prehook", root, self._queue)

    def _queue(self, _gradients: object) -> None:
        torch.autograd.Variable._execution_engine.queue_callback(dynamo.hide_from_compiler(self._run))  # noqa: SLF001 - as DDP does

    def _run(self) -> None:
        if not self.has_run:
            self.has_run = True
            self._action()
