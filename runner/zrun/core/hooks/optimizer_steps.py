"""Calls listeners before and after the step of every optimizer, without adding a graph break to a compiled step.

torch gets one hook for each side, which is never removed, so listeners come and go without a recompilation.

A hook that Dynamo traces cannot call a listener. It stores the optimizer in an attribute instead, and Dynamo repeats
that store each time the graph has run. The store frees the `_Trigger` that the attribute held, whose finalizer calls
the listeners and puts a new trigger in place. So in compiled code:

- Listeners run at the end of the graph, even those for the start of a step. `compiled` tells them so in advance.
- Of several steps in one graph, they see the last.
- A listener's exception, which a finalizer cannot raise, is raised by the next hook.
"""

from collections.abc import Callable
from typing import Any

from zrun.core.hooks import dynamo

Listener = Callable[[Any], object]
compiled = False
"""Dynamo has traced an optimizer's step in this process."""
_errors: list[BaseException] = []


class _Side:
    """The start or the end of a step."""

    def __init__(self) -> None:
        self.listeners: list[Listener] = []
        self.slot: object = _Trigger(self)

    def notify(self, optimizer: object) -> None:
        for listener in tuple(self.listeners):
            listener(optimizer)

    def notify_after_graph(self) -> None:
        optimizer, self.slot = self.slot, _Trigger(self)
        try:
            self.notify(optimizer)
        except BaseException as error:  # also what a signal handler raises
            _errors.append(error)


class _Trigger:
    def __init__(self, side: _Side) -> None:
        self._side = side

    @dynamo.skipped
    def __del__(self) -> None:
        if self._side.slot is not self:  # otherwise the interpreter is shutting down
            _notify_after_graph(self._side)


_notify = dynamo.hidden(_Side.notify)
_notify_after_graph = dynamo.hidden(_Side.notify_after_graph)
_sides: dict[object, _Side] = {}


def listen(register: Callable[[Any], object], listener: Listener) -> Callable[[], None]:
    """Add a listener to the side whose hooks torch's `register` takes. Returns a function that removes it."""
    if register not in _sides:
        _sides[register] = _Side()
        register(_make_hook(_sides[register]))
    listeners = _sides[register].listeners
    listeners.append(listener)
    return lambda: listeners.remove(listener)


def _make_hook(side: _Side) -> Callable[..., None]:
    @dynamo.skipped
    def hook(optimizer: object, *_: object) -> None:
        if _errors:
            raise _errors.pop()
        if dynamo.is_tracing():
            _note_compiled()
            side.slot = optimizer
        else:
            _notify(side, optimizer)

    return hook


def _note_compiled() -> bool:
    global compiled  # noqa: PLW0603 - a fact about the process
    compiled = True
    return True


vars(_note_compiled)["_dynamo_marked_constant"] = True  # as assume_constant_result does: Dynamo calls it while tracing
