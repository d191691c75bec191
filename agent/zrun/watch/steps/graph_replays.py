"""Makes the optimizer steps inside a CUDA graph visible, so that a replayed step counts like any other.

Python runs `optimizer.step()` once, during the capture, when nothing is updated, and not at all during a replay. The
listeners of optimizer steps are therefore held back during a capture, and called at each replay of that graph.
"""

import weakref
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any, Final

import torch

from zrun.core.guard import Guard
from zrun.core.hooks import optimizer_steps
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import BEFORE_STEP
from zrun.watch.objects.devices import is_capturing
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_GRAPH_CLASSES: Final = ("cuda.CUDAGraph", "accelerator.Graph")
_Calls = list[tuple[str, "weakref.ref[Any]"]]
"""The notifications that were held back, in order. Each has BEFORE_STEP or AFTER_STEP, and the optimizer."""


class _Graphs:
    """Keeps, for each live graph, the optimizer steps of its latest capture."""

    def __init__(self, guard: Guard, replayed: Callable[[], None]) -> None:
        self._guard = guard
        self._on_replay = guard.wrap(replayed)
        self._calls_by_graph: weakref.WeakKeyDictionary[Any, _Calls] = weakref.WeakKeyDictionary()

    def capture_begin(self, original: Callable[..., Any], graph: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(graph, *args, **kwargs)
        with self._guard:
            self._calls_by_graph[graph] = []
            optimizer_steps.set_step_interceptor(self._guard.wrap(partial(_hold_back, self._calls_by_graph[graph])))
        return result

    def capture_end(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        optimizer_steps.set_step_interceptor(None)
        return original(*args, **kwargs)

    def replay(self, original: Callable[..., Any], graph: Any, *args: Any, **kwargs: Any) -> Any:
        calls: _Calls = []
        with self._guard:
            calls = self._calls_by_graph.get(graph, [])
        # A replay cannot be paused for a listener. So of [BEFORE, AFTER, BEFORE, AFTER], from two optimizers, the first
        # is sent before the replay and the other three after it.
        before = list(takewhile(lambda call: call[0] == BEFORE_STEP, calls))
        _notify(before)
        result = original(graph, *args, **kwargs)
        _notify(calls[len(before) :])
        self._on_replay()
        return result


def _hold_back(calls: _Calls, side: str, optimizer: object) -> bool:
    """Keep a notification for the graph's replays. Return False if the step is not being captured."""
    if not is_capturing(torch.accelerator.current_stream()):  # another stream, or the capture has failed
        return False
    calls.append((side, weakref.ref(optimizer)))
    return True


def _notify(calls: _Calls) -> None:
    for side, reference in calls:
        if (optimizer := reference()) is not None:
            optimizer_steps.notify(side, optimizer)


def install(patches: Patches, rank: RankContext) -> None:
    """Hook the capture and the replay of graphs. A replay is progress even if its graph has no optimizer step."""
    training = training_of(rank)

    def replayed() -> None:
        if training.in_training_thread():
            rank.report_progress()

    graphs = _Graphs(patches.guard, replayed)
    for name in _GRAPH_CLASSES:
        for method in (graphs.capture_begin, graphs.capture_end, graphs.replay):
            patches.around(f"{name}.{method.__name__}", method)
