"""A script that trains without a torch optimizer is reported early, and one that accumulates gradients is not."""

import gc

import pytest
import torch
from tests.restart.verify.test_verification import start
from tests.worker.hooked import install

from zrun.core.ipc.events import RankEventKind

__all__ = ["install", "start"]


@pytest.mark.parametrize(
    ("has_optimizer", "passes", "reported"), [(False, 20, True), (True, 999, False), (True, 1000, True)]
)
def test_backward_passes_without_a_step(start, install, has_optimizer, passes, reported):
    attempt = start(1, capture_loop=True)
    install(attempt.rank, "backward-loss")
    if not has_optimizer:
        attempt.optimizers.clear()
        gc.collect()
    for _ in range(passes):
        attempt.model(torch.ones(20)).sum().backward()
    assert attempt.of(RankEventKind.PROTECTION, "loop") == ["no-optimizer"] * reported
    assert attempt.of(RankEventKind.RESUME_RISK, "code") == ["loop-not-captured"] * reported
