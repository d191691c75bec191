"""The optimizer steps in a graph reach the listeners at each replay, and not during the capture."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from zrun.core.hooks.patches import Patches, acquire
from zrun.core.hooks.table import AFTER_STEP, BEFORE_STEP, FEATURES
from zrun.watch.steps import graph_replays


@pytest.fixture
def world(monkeypatch):
    """A stand-in for torch's graph classes, and the log of what happens."""
    log, capturing = [], Mock(return_value=False)

    class Graph:
        def capture_begin(self):
            capturing.return_value = True

        def capture_end(self):
            capturing.return_value = False

        def replay(self):
            log.append("launch")

    monkeypatch.setattr(graph_replays, "is_capturing", capturing)
    monkeypatch.setattr(graph_replays, "training_of", Mock())
    monkeypatch.setattr(torch.accelerator, "current_stream", Mock())
    feature = FEATURES["cuda-graphs"]
    optional = [hook.target for hook in feature.hooks if not hook.required]
    rank = SimpleNamespace(warn=log.append, report_progress=lambda: log.append("progress"))
    graph_replays.install(Patches(feature, SimpleNamespace(cuda=SimpleNamespace(CUDAGraph=Graph)), optional), rank)
    steps = acquire("steps")
    steps.on_step(BEFORE_STEP, lambda _: log.append("before"))
    steps.on_step(AFTER_STEP, lambda _: log.append("after"))
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
    yield SimpleNamespace(log=log, capturing=capturing, graph=Graph(), optimizer=optimizer)
    steps.remove()
    Graph().capture_end()


def test_a_replay_is_the_step_of_the_latest_capture_and_always_progress(world):
    world.graph.capture_begin()
    world.optimizer.step()
    world.graph.capture_end()
    assert world.log == []
    world.graph.replay()
    assert world.log == ["before", "launch", "after", "progress"]
    world.log.clear()
    world.graph.capture_begin()
    world.graph.capture_end()
    world.graph.replay()
    assert world.log == ["launch", "progress"]


def test_steps_count_again_after_a_capture_that_failed_and_was_never_ended(world):
    world.graph.capture_begin()
    world.capturing.return_value = False
    world.optimizer.step()
    assert world.log == ["before", "after"]
