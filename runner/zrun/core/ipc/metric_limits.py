"""Fits a script's latest metrics into the rank's fixed-size shared-memory block. The loss always fits."""

import json
from collections.abc import Mapping
from typing import Any

from zrun.core.ipc.heartbeat import METRICS_MAX
from zrun.core.metrics.losses import loss_priority


class BoundedMetrics:
    """The latest value of each metric, for the status. Losses have priority, then the names that came first."""

    def __init__(self) -> None:
        self._values: dict[str, Any] = {}

    def update(self, reported: Mapping[str, Any]) -> dict[str, Any]:
        """Merge one report and return the metrics to publish."""
        values = {**self._values, **reported}
        if _size(values) > METRICS_MAX:
            fitting, room = set(), METRICS_MAX
            for name in sorted(values, key=lambda name: -loss_priority(name)):
                if (size := _size({name: values[name]})) <= room:  # its braces count as much as a separator
                    fitting.add(name)
                    room -= size
            values = {name: value for name, value in values.items() if name in fitting}
        self._values = values
        return values


def _size(values: dict[str, Any]) -> int:
    try:
        return len(json.dumps(values))
    except (TypeError, ValueError):
        return METRICS_MAX + 1
