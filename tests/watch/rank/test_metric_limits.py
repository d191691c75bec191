"""A large report never freezes the loss."""

import json

import pytest

from zrun.core.ipc.heartbeat import METRICS_MAX
from zrun.watch.rank.metrics import BoundedMetrics

SCORES = {f"evaluation/benchmark_{n:02}/accuracy": n / 7 for n in range(18)}


@pytest.mark.parametrize("report", [SCORES, {f"m{n:02}": n for n in range(200)}, {"sample": "x" * 900}, {"odd": {1}}])
@pytest.mark.parametrize("at", [1, 10])
def test_the_loss_always_fits(report, at):
    metrics = BoundedMetrics()
    for step in range(1, 31):
        if step in (at, 20):
            metrics.update(report)
        published = metrics.update({"loss": 1 / step})
        assert len(json.dumps(published)) <= METRICS_MAX
        assert published["loss"] == 1 / step
