"""Measures the share of a step in which the rank's GPU waits for other ranks. A straggler waits least.

The host only enqueues a device collective, so the wait is on the training stream. In one step out of eleven, each call
that can make that stream wait is put between two timed events. They are read once they are complete, so nothing
synchronizes. A wait that is not seen counts as work, which can hide a straggler but makes no rank look fast.

torch's own timings (TORCH_NCCL_ENABLE_TIMING) are not used. Neither NCCL backend can turn them off again, and torch
warns that they can hang its watchdog. They also measure the wrong thing: an overlapped collective of a rank that is
barely ahead lasts until its peer arrives, while that rank keeps computing.
"""

import math
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Final

import torch

from zrun.core import env
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.guard import Guard
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import Patches
from zrun.watch.collectives import recorder
from zrun.watch.collectives.wait_hooks import WaitHooks
from zrun.watch.collectives.wait_sample import WaitSample
from zrun.watch.rank.context import RankContext

EVERY_STEPS: Final = 11
"""The steps from one *sample*, or measured step, to the next.

It is a prime, so that the samples do not keep meeting the script's logging or evaluation.
"""
_BUDGET: Final = 0.001
"""The share of the training time that sampling may cost the host. Samples are taken less often to stay within it."""
_SAMPLES: Final = 3
"""The median of this many samples is published, so that one unusual step changes nothing."""


def install(patches: Patches, rank: RankContext) -> None:
    # With a single hardware queue, a timed event keeps communication and computation from overlapping.
    if env.get("CUDA_DEVICE_MAX_CONNECTIONS") != "1":
        rank.step_listeners.append(DeviceWaits(patches, rank).step_done)


class DeviceWaits:
    """Decides which steps are sampled, and publishes the result. It does nothing before a collective on a GPU."""

    def __init__(self, patches: Patches, rank: RankContext) -> None:
        self._patches = patches
        self._rank = rank
        self._guard = Guard("measuring the GPU's waits", self._stop_after_error)
        self._device: torch.device | None = None
        """The GPU of the rank's collectives. None until the hooks are attached."""
        self._next_action_step = 0
        """The next step at whose end there may be something to do."""
        self._sample = WaitSample(on_overflow=self._stop_after_overflow)
        self._cost_s = 0.0
        """The CPU time that this sample has cost the host."""
        self._shares: deque[float] = deque(maxlen=_SAMPLES)
        """For each of the latest samples, the share of the step that the GPU has waited."""
        self._run_uncompiled = dynamo.hide_from_compiler(self._run)

    @dynamo.never_compile_frame
    def step_done(self, step: int) -> None:
        if step >= self._next_action_step:
            self._run_uncompiled(partial(self._advance, step))

    def _run(self, action: Callable[[], None]) -> None:
        """Run an action that calls the device, and count its cost. A graph capture or device error ends the sample."""
        if self._guard.disabled or self._rank.is_forked_child:  # a forked child must not call CUDA
            return

        started = time.thread_time()
        with self._guard:
            try:
                if self._device is not None and self._is_capturing():
                    self._sample.abandon()
                else:
                    action()
            except RuntimeError as error:
                if device_error_code(str(error)) is None:
                    raise
                self._sample.abandon()  # the script's next device call raises it
        self._cost_s += time.thread_time() - started

    def _is_capturing(self) -> bool:
        """Return whether the rank's GPU is capturing a graph.

        Asking about another GPU than the rank's could create a context there.
        """
        assert self._device is not None
        with torch.cuda.device(self._device):
            return torch.cuda.is_current_stream_capturing()

    def _advance(self, step: int) -> None:
        """At the end of a step, do the next of: begin a sample, end it, read it."""
        sample = self._sample
        if self._device is None:
            self._attach(step)
        elif sample.is_recording():
            sample.end()
            if sample.is_empty():  # it had to be abandoned
                self._next_action_step = step + EVERY_STEPS
        elif sample.is_empty():
            self._cost_s = 0.0
            sample.begin(self._device)
        elif sample.is_readable():
            self._read(step)

    def _attach(self, step: int) -> None:
        """Attach the hooks once the rank has made a collective on a GPU."""
        device = recorder.collective_device()
        if device is None or device.type != "cuda":
            # Look again after steps 2, 4, 8 and 16, and then every EVERY_STEPS.
            self._next_action_step = step + min(step, EVERY_STEPS)
            return

        self._device = device
        self._publish(None)
        WaitHooks(self._patches, self._sample, self._run).attach()
        self._next_action_step = step + 1

    def _read(self, step: int) -> None:
        """Evaluate a complete sample, and choose the step of the next one."""
        started = time.thread_time()
        step_ms, waited_ms = self._sample.read()
        if step_ms > 0:
            self._shares.append(min(1.0, waited_ms / step_ms))
        if len(self._shares) == _SAMPLES:
            self._publish(median(self._shares))

        cost_ms = 1e3 * (self._cost_s + time.thread_time() - started)
        # A sample that costs 2 ms in a step of 100 ms is affordable every 20 steps. The budget applies only once there
        # are enough samples to publish a result.
        affordable_gap = math.ceil(cost_ms / (_BUDGET * max(step_ms, 1.0))) if len(self._shares) == _SAMPLES else 0
        # Sampling and reading have already taken two steps of the gap.
        self._next_action_step = step + max(EVERY_STEPS, affordable_gap) - 2

    def _stop_after_overflow(self) -> None:
        """Stop measuring for good, without a warning, because a step has more waits than a sample can hold."""
        self._guard.disabled = True
        self._publish(None)

    def _stop_after_error(self, warning: str) -> None:
        """Withdraw the result and warn, after the guard has caught an error."""
        self._sample.abandon()
        self._publish(None)
        self._rank.warn(warning)

    def _publish(self, share: float | None) -> None:
        if self._rank.heartbeat is not None:
            self._rank.heartbeat.put_device_wait(share)
