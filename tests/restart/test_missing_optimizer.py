"""A script that trains without a torch optimizer is reported early, and one that accumulates gradients is not."""

import gc
from pathlib import Path

import pytest
import torch
from tests.support.restart.verification import start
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


@pytest.mark.parametrize(("read", "has_loaded"), [("epoch.json", None), ("data.txt", False)])
def test_a_restart_that_reads_what_the_training_wrote_may_have_resumed(start, install, read, has_loaded):
    def begin(number):
        attempt = start(number)
        install(attempt.rank, "backward-loss")
        attempt.optimizers.clear()
        gc.collect()
        return attempt

    def train(attempt):
        for _ in range(20):
            attempt.model(torch.ones(20)).sum().backward()

    first = begin(1)
    Path("data.txt").write_text("downloaded by the set-up")
    train(first)
    Path("epoch.json").write_text("1")

    second = begin(2)
    Path(read).read_text()
    train(second)
    assert second.of(RankEventKind.PROTECTION, "has_loaded") == [has_loaded]


@pytest.mark.parametrize(("inside", "loop"), [(False, "plain"), (True, "generator")])
def test_a_loop_inside_a_generator_is_told_apart_because_it_cannot_be_captured(start, inside, loop):
    attempt = start(1)
    if inside:
        next(attempt.train(2) for _ in range(1))
    else:
        attempt.train(2)
    assert attempt.of(RankEventKind.PROTECTION, "loop") == [loop]
