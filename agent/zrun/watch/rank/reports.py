"""Turns the values of `run.report()` into numbers without making the host wait for the accelerator."""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from zrun.watch.objects.devices import has_streams, record_event
from zrun.watch.objects.shards import is_sharded


@dataclass(frozen=True, slots=True)
class _Report:
    step: int
    values: dict[str, Any]
    copied: list[torch.Event]
    """The events that complete once the values have been copied to the host."""


class Reports:
    """Calls `deliver(step, values)` in the order of reporting, once the device has computed the values."""

    def __init__(self, deliver: Callable[[int, dict[str, Any]], None]) -> None:
        self._deliver = deliver
        self._pending: deque[_Report] = deque()

    @property
    def is_pending(self) -> bool:
        return bool(self._pending)

    def add(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Queue the values as they are now, for `flush`. Copies from a device are enqueued on its current stream."""
        self._pending.append(_Report(step, *_take(metrics)))

    def submit(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Like `add`, but also deliver all reports that are ready."""
        values, copy_events = _take(metrics)
        # A report must wait for its copies from the device, and also behind earlier reports, to keep the order.
        if copy_events or self._pending:
            self._pending.append(_Report(step, values, copy_events))
            self.flush(wait=False)
        else:
            self._deliver(step, values)

    def flush(self, *, wait: bool) -> None:
        """Deliver the reports that are ready, or with `wait` all of them."""
        while self._pending and (wait or all(event.query() for event in self._pending[0].copied)):
            report = self._pending.popleft()
            if wait:
                for event in report.copied:
                    event.synchronize()
            numbers = {name: value.item() for name, value in report.values.items() if isinstance(value, torch.Tensor)}
            self._deliver(report.step, report.values | numbers)


def _take(metrics: Mapping[str, Any]) -> tuple[dict[str, Any], list[torch.Event]]:
    """Return the values for the host, and the events after which those from a device are there."""
    values: dict[str, Any] = {}
    devices: set[torch.device] = set()
    for name, value in metrics.items():
        scalar = _device_scalar(value) if isinstance(value, torch.Tensor) and not value.is_cpu else None
        if scalar is None:
            values[name] = value.item() if hasattr(value, "item") else value
        else:
            values[name] = scalar.to("cpu", non_blocking=True)  # into pinned memory
            devices.add(scalar.device)
    return values, list(map(record_event, devices))


def is_readable(tensor: torch.Tensor) -> bool:
    """Whether `Reports` can take the tensor's one element without a wait or a collective."""
    on_host = type(tensor.detach()) is torch.Tensor and tensor.is_cpu and tensor.numel() == 1
    return on_host or _device_scalar(tensor) is not None


def _device_scalar(value: Any) -> torch.Tensor | None:
    """The plain one-element accelerator tensor behind `value`, if there is one."""
    if not isinstance(value, torch.Tensor) or not has_streams(value.device.type) or value.numel() != 1:
        return None
    plain = value.detach()
    # A replicated DTensor has its whole value on this rank. Reading any other DTensor would need a collective.
    if is_sharded(plain) and all(placement.is_replicate() for placement in plain.placements):
        plain = plain.to_local()
    return plain if type(plain) is torch.Tensor else None
