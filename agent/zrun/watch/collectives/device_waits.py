"""Measures the share of a step in which the rank's GPU waits for other ranks. A straggler waits least.

The host only enqueues a device collective, so the wait is on the training stream. In one step out of eleven, each call
that can make that stream wait is put between two timed events. They are read once they are complete, so nothing
synchronizes. A wait that is not seen counts as work, which can hide a straggler but makes no rank look fast.

torch's own timings (TORCH_NCCL_ENABLE_TIMING) are not used. Neither NCCL backend can turn them off again, and torch
warns that they can hang its watchdog. They also measure the wrong thing: an overlapped collective of a rank that is
barely ahead lasts until its peer arrives, while that rank keeps computing.
"""

import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any, Final

import torch

from zrun.core import env
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.watch.collectives import recorder
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

EVERY_STEPS: Final = 11
"""A prime, so that the samples do not keep meeting the script's logging or evaluation."""
_BUDGET: Final = 0.001
"""The share of the training time that sampling may cost the host. Samples are taken less often to stay within it."""
_SAMPLES: Final = 3
"""Their median is published, so that one unusual step changes nothing."""
_MAX_EVENTS: Final = 8192
_BACKWARD: Final = "autograd._engine_run_backward"
_BROADCAST: Final = "distributed._broadcast_coalesced"
_WAIT_EVENT: Final = "cuda.Stream.wait_event"


def install(patches: Patches, rank: RankContext) -> None:
    # With a single hardware queue, a timed event keeps communication and computation from overlapping.
    if env.get("CUDA_DEVICE_MAX_CONNECTIONS") != "1":
        rank.step_listeners.append(DeviceWaits(patches, rank).step_done)


class DeviceWaits:
    """Waits for the first collective on a GPU, and only then attaches its hooks. From there on it cycles:

    idle        Until the step `_next_at` has ended. The hooks pass every call on unchanged.
    sampling    For one step. `_events[:_used]` holds the step's start, then the start and the end of each wait.
    reading     The step's end has been recorded too, and the device has not reached it yet.

    A graph capture or a device error abandons the sample.

    The state is not stored by name. It is sampling while `_stream` is set, reading while only `_used` is, and idle
    otherwise. Events at 0, 30, 40, 70, 90 and 100 ms mean two waits, of 10 and 20 ms, and so a share of 0.3.
    """

    def __init__(self, patches: Patches, rank: RankContext) -> None:
        self._patches = patches
        self._rank = rank
        self._guard = Guard("measuring the GPU's waits", self._disable)
        self._device: torch.device | None = None
        """The GPU of the rank's collectives. None until the hooks are attached."""
        self._next_at = 0
        """The step at whose end the cycle next advances."""
        self._stream: Any = None
        """The training stream while sampling, and None otherwise."""
        self._thread = 0
        """The id of the training thread."""
        self._events: list[Any] = []
        self._used = self._depth = 0
        """`_used` counts the events of this sample. `_depth` counts the open waits, of which the outermost is timed."""
        self._cost_s = 0.0
        """The CPU time that this sample has cost the host."""
        self._shares: deque[float] = deque(maxlen=_SAMPLES)
        # `hidden` keeps torch.compile from tracing the function.
        self._run_hidden = dynamo.hidden(self._run)

    @dynamo.skipped
    def step_done(self, step: int) -> None:
        if step >= self._next_at:
            self._run_hidden(partial(self._advance, step))

    def _run(self, action: Callable[[], None]) -> None:
        """Run an action that calls the device, and count its cost. A graph capture or device error ends the sample."""
        if self._guard.disabled or self._rank.child:
            return

        started = time.thread_time()
        with self._guard:
            try:
                if self._device is not None and self._is_capturing():
                    self._abandon()
                else:
                    action()
            except RuntimeError as error:
                if device_error_code(str(error)) is None:
                    raise
                self._abandon()  # the script's next device call raises it
        self._cost_s += time.thread_time() - started

    def _is_capturing(self) -> bool:
        """Return whether the rank's GPU is capturing a graph.

        Asking about another GPU than the rank's could create a context there.
        """
        assert self._device is not None
        with torch.cuda.device(self._device):
            return torch.cuda.is_current_stream_capturing()

    def _advance(self, step: int) -> None:
        """Move to the next state of the cycle, at the end of a step."""
        if self._device is None:
            self._attach()
            # Without a GPU collective so far, look again after steps 2, 4, 8 and 16, and then every EVERY_STEPS.
            self._next_at = step + (1 if self._device is not None else min(step, EVERY_STEPS))
            return

        if self._stream is not None:
            # The sampled step has ended.
            if self._depth:  # a wait is still open: the step ended inside a hook or a callback
                self._abandon()
            self._record()
            self._stream = None
            # The sample was abandoned, so there is nothing to read.
            if not self._used:
                self._next_at = step + EVERY_STEPS
        elif not self._used:
            # Idle so far: sample the next step.
            self._thread = threading.get_ident()
            self._stream = torch.cuda.current_stream(self._device)
            self._depth = 0
            self._cost_s = 0.0
            self._record()
        elif self._events[self._used - 1].query():
            # The device has reached the sample's last event.
            self._read(step)

    def _attach(self) -> None:
        device = recorder.collective_device()
        if device is None or device.type != "cuda":
            return
        self._device = device
        self._publish(None)
        self._patches.around(_BACKWARD, self._around_backward)
        self._patches.around(_BROADCAST, self._timed)
        # The feature's other targets in the hook table are methods, which are wrapped only while sampling.
        for target in set(self._patches.targets(Kind.WRAPPER)) - {_BACKWARD, _BROADCAST}:
            self._patches.on_lookup(target, self._choose_stream_wait if target == _WAIT_EVENT else self._choose)

    def _read(self, step: int) -> None:
        """Evaluate a complete sample, and choose the step of the next one."""
        started = time.thread_time()
        first, *waits, last = self._events[: self._used]
        self._used = 0
        step_ms = first.elapsed_time(last)
        waited_ms = sum(begin.elapsed_time(end) for begin, end in zip(waits[::2], waits[1::2], strict=True))

        if step_ms > 0:
            self._shares.append(min(1.0, waited_ms / step_ms))
        if len(self._shares) == _SAMPLES:
            self._publish(median(self._shares))

        cost_ms = 1e3 * (self._cost_s + time.thread_time() - started)
        # A sample that costs 2 ms in a step of 100 ms is affordable every 20 steps.
        affordable_gap = math.ceil(cost_ms / (_BUDGET * max(step_ms, 1.0))) if len(self._shares) == _SAMPLES else 0
        self._next_at = step + max(EVERY_STEPS, affordable_gap) - 2  # sampling and reading have taken two steps

    def _record(self) -> None:
        """While sampling, record the next event on the training stream. The events of earlier samples are reused."""
        if self._used == _MAX_EVENTS:
            self._guard.disabled = True  # such a step cannot be measured cheaply
            self._disable("")
        if self._stream is None:
            return
        if self._used == len(self._events):
            self._events.append(torch.cuda.Event(enable_timing=True))  # type: ignore[no-untyped-call]
        self._events[self._used].record(self._stream)
        self._used += 1

    def _abandon(self) -> None:
        self._stream = None
        self._used = 0

    def _disable(self, warning: str) -> None:
        self._abandon()
        self._publish(None)
        if warning:
            self._rank.warn(warning)

    def _publish(self, share: float | None) -> None:
        if self._rank.heartbeat is not None:
            self._rank.heartbeat.put_device_wait(share)

    # The hooks

    def _is_sampling(self) -> bool:
        """Return whether a wait of the calling thread belongs to a sample.

        Autograd's threads work for the training thread, which waits meanwhile. Other threads hold nothing up.
        """
        return self._stream is not None and (
            threading.get_ident() == self._thread or torch._C._current_graph_task_id() != -1  # noqa: SLF001 - no public name
        )

    def _choose(self, method: Any) -> Any:
        """Return a timed version of a method that is being looked up, or None to leave it as it is."""
        return dynamo.wrap(method, self._timed) if self._is_sampling() else None

    def _choose_stream_wait(self, method: Any) -> Any:
        """Like `_choose`, for `Stream.wait_event`. Only a wait of the training stream holds up the step."""
        is_sampling = self._is_sampling() and getattr(method, "__self__", None) == self._stream
        return dynamo.wrap(method, self._timed) if is_sampling else None

    def _timed(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self._is_sampling():
            return call(*args, **kwargs)
        self._begin_wait()
        try:
            return call(*args, **kwargs)
        finally:
            self._end_wait()

    def _begin_wait(self) -> None:
        self._depth += 1
        if self._depth == 1:
            self._run(self._record)

    def _end_wait(self) -> None:
        self._depth -= 1
        if not self._depth:
            self._run(self._record)

    def _around_backward(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Time the wait for the gradients at the end of a backward pass.

        DDP and FSDP wait for their gradients in the engine's final callbacks. Ours is queued before theirs.
        A callback can be queued only during the pass. So `watch` hooks the graph's root, that hook (`queue`) queues
        the callback, and the callback (`begin`) opens the wait. The wait ends when the pass returns.
        """
        begun: list[bool] = []
        hooks = Patches(self._patches.feature)

        def begin() -> None:
            if not begun:
                begun.append(True)
                self._begin_wait()

        def queue(_gradients: object) -> None:
            torch.autograd.Variable._execution_engine.queue_callback(dynamo.hidden(begin))  # noqa: SLF001 - as DDP does

        def watch() -> None:
            # The first argument has the tensors to differentiate, usually just the loss.
            root = getattr(args[0][0], "grad_fn", None) if args and args[0] else None
            compiled = getattr(sys.modules.get("torch._dynamo.compiled_autograd"), "compiled_autograd_enabled", False)
            if root is not None and not compiled:
                hooks.register("autograd.graph.Node.register_prehook", root, queue)

        if self._is_sampling():
            self._run(watch)
        try:
            return run(*args, **kwargs)
        finally:
            hooks.remove()
            if begun:
                self._end_wait()
