"""Tracks which steps the accelerator has finished, so that a device error can be traced to its batch.

The host runs ahead of the device, so a failed kernel may surface many steps later. One event per step bounds the
range of steps that can have caused it. The next attempt synchronizes after each step of that range, which makes the
error surface in its own step. Events are queried only on the training thread between steps, and so never while a CUDA
graph is being captured.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.guard import Guard
from zrun.core.hooks.patches import is_on
from zrun.watch.objects.devices import record_event, synchronize
from zrun.watch.objects.wrappers import as_object_list

MAX_PENDING: Final = 256
"""The most steps that wait with an event. Further ones get none, so an error is traced to a wider range of steps."""


class DeviceSteps:
    """The progress of the device that holds the model.

    Args:
        model: A module, or a list or mapping of modules.
        step: The step that training resumes after.
        sync_steps: The first and last step to synchronize, or empty.
        warn: Called if an error disables tracking.
        publish: Writes a finished step to the heartbeat, where it outlasts an abort by NCCL's watchdog.

    """

    def __init__(
        self,
        model: Any,
        step: int,
        sync_steps: Sequence[int],
        warn: Callable[[str], None],
        publish: Callable[[int], None],
    ) -> None:
        self._publish = publish
        self.last_finished_step = step
        """The newest step whose kernels are known to have succeeded."""
        # Also synchronize the step before the range, so that its error cannot surface in the range's first step.
        self._synchronized_steps = range(sync_steps[0] - 1, sync_steps[1] + 1) if sync_steps else range(0)
        self._pending: deque[tuple[int, torch.Event]] = deque()
        """The steps that the device may not have finished, oldest first, each with the event recorded at its end."""
        self._guard = Guard("device step tracking", warn)
        self._device = self._guard.wrap(_find_device)(model, in_use=bool(sync_steps)) if is_on("device-steps") else None

    def locates_errors(self, step: int) -> bool:
        """Return whether the step is synchronized, and the device has finished all steps before it."""
        return step in self._synchronized_steps and self.last_finished_step == step - 1

    def end_step(self, step: int) -> None:
        """Call after the step's body. In a synchronized step, raises the error of a kernel that failed."""
        self._observe(self._advance, step)

    def begin_step(self, step: int) -> None:
        """Call just before the step's body: the previous step may have finished while the batch was loading."""
        if self._pending:
            self._observe(lambda *_: self._poll(), step)

    def _observe(self, action: Callable[[torch.device, int], None], step: int) -> None:
        """Run an action that queries the device. Any error but a device error disables the tracking."""
        if self._device is None or self._guard.disabled:
            return

        device_error = None
        with self._guard:
            try:
                action(self._device, step)
            except RuntimeError as error:
                if device_error_code(str(error)) is None:
                    raise
                device_error = error
        # In other steps the error is left for the script's next device call to raise.
        if device_error is not None and step in self._synchronized_steps:
            raise device_error

    def _advance(self, device: torch.device, step: int) -> None:
        """Count the step as finished if the device is idle, and otherwise record an event for `_poll` to check."""
        if step in self._synchronized_steps:
            synchronize([device])
        stream = torch.accelerator.current_stream(device)
        if step in self._synchronized_steps or stream.query():
            self._finish(step)
            self._pending.clear()
            return

        self._poll()
        if len(self._pending) < MAX_PENDING:
            self._pending.append((step, record_event(device)))

    def _poll(self) -> None:
        while self._pending and self._pending[0][1].query():
            self._finish(self._pending.popleft()[0])

    def _finish(self, step: int) -> None:
        self.last_finished_step = step
        self._publish(step)


def _find_device(model: Any, *, in_use: bool) -> torch.device | None:
    """Prefer the model's device: touching the default device could create a context on another rank's GPU.

    `in_use` says that the job is known to use an accelerator, even if its parameters are offloaded.
    """
    modules = [module for module in as_object_list(model) if isinstance(module, torch.nn.Module)]
    devices = (parameter.device for module in modules for parameter in module.parameters())
    device = next((device for device in devices if device.type not in {"cpu", "meta"}), None)
    if device is None and in_use and torch.accelerator.is_available():
        return torch.accelerator.current_stream().device
    return device
