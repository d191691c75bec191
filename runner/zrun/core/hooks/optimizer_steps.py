"""Calls listeners before and after the step of every optimizer, without adding a graph break to a compiled step.

torch gets one global hook for each side of a step, `_before_step` and `_after_step`. They are never removed, so
listeners come and go without a recompilation. In eager code, a hook simply calls `notify`.

Under torch.compile, Dynamo traces the hooks, and a call of a listener would break the graph. But Dynamo does repeat an
assignment to a global variable each time the graph has run. So a compiled step goes like this:

1. The global `_after` (or `_before`) holds the only reference to a `_Trigger`.
2. The graph runs, and Dynamo then repeats the hook's `_after = optimizer`.
3. That frees the trigger. (An attribute would not do: Dynamo keeps its old value alive.)
4. The trigger's finalizer reads the optimizer from the global, puts a new trigger there, and calls the listeners.

This has three consequences in compiled code:

- Listeners run at the end of the graph, even those for the start of a step. See `may_notify_after_update`.
- Of several steps in one graph, they see the last.
- A listener's exception, which a finalizer cannot raise, waits in `_errors` for the next hook.
"""

from collections.abc import Callable
from typing import Any, Final

from zrun.core.hooks import dynamo
from zrun.core.hooks.table import AFTER_STEP, BEFORE_STEP

Listener = Callable[[Any], object]
_VARIABLES: Final = {BEFORE_STEP: "_before", AFTER_STEP: "_after"}
"""For each *side* of a step, the name of the global variable that holds its trigger."""
_before: object = None
_after: object = None
_compiled = False
"""Whether Dynamo has traced any optimizer's step in this process."""
_errors: list[BaseException] = []
_AFTER_CLOSURE: Final = "after the closure"
"""A third list of listeners, for those of BEFORE_STEP that need the gradients.

With `optimizer.step(closure=...)`, forward and backward run inside the step, so these wait until the closure returns.
"""
_listeners: dict[str, list[Listener]] = {_AFTER_CLOSURE: []}
"""BEFORE_STEP and AFTER_STEP become keys with their first listener, when their hook is registered with torch."""
_interceptors: list[Callable[[str, object], object]] = []
"""Holds the function that was given to `set_step_interceptor`, if any."""


def listen(
    side: str, register: Callable[[Any], object], listener: Listener, *, after_closure: bool = False
) -> Callable[[], None]:
    """Add a listener to the `side` BEFORE_STEP or AFTER_STEP, and return a function that removes it.

    `register` is torch's function for adding a global hook to that side. With `after_closure`, a step that is given
    `closure=` calls the listener each time that the closure has returned.
    """
    if side not in _listeners:
        _listeners[side] = []
        globals()[_VARIABLES[side]] = _Trigger(side)
        register(_before_step if side == BEFORE_STEP else _after_step)
    listeners = _listeners[_AFTER_CLOSURE if after_closure else side]
    listeners.append(listener)
    return lambda: listeners.remove(listener)


def set_step_interceptor(intercept: Callable[[str, object], object] | None) -> None:
    """From now on, skip the listeners whenever `intercept(side, optimizer)` returns True. None ends that.

    This is for the capture of a CUDA graph, in which a step is only recorded and updates nothing.
    """
    _interceptors[:] = [] if intercept is None else [intercept]


def may_notify_after_update(optimizer: object) -> bool:
    """Whether the listeners for the start of this optimizer's step may run after its update.

    That happens if the hook and the update are compiled into one graph. Most of torch's own optimizers avoid it,
    because their `step` has the decorator `_use_grad`, which ends the graph before the update.
    """
    if not _compiled:
        return False
    step: Any = getattr(type(optimizer), "step", None)
    while hasattr(step, "__wrapped__") and step.__code__.co_name != "_use_grad":
        step = step.__wrapped__
    # Arriving at the undecorated function means that none of the decorators was `_use_grad`.
    return not hasattr(step, "__wrapped__")


@dynamo.never_compile_frame
def _before_step(optimizer: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    global _before  # noqa: PLW0603 - see above
    if _errors:
        raise _errors.pop()
    if dynamo.is_tracing():
        _note_compiled()
        # After each run of the graph, this assignment frees the trigger, which calls the listeners.
        _before = optimizer
    elif _listeners[_AFTER_CLOSURE] and callable(kwargs.get("closure")):
        notify(BEFORE_STEP, optimizer, closure_follows=True)
        # torch calls the step with the arguments that this hook returns.
        return args, kwargs | {"closure": _then_notify(kwargs["closure"], optimizer)}
    else:
        notify(BEFORE_STEP, optimizer)
    return None


@dynamo.hide_from_compiler
def _then_notify(closure: Callable[..., Any], optimizer: object) -> Callable[..., Any]:
    """Wrap a step's closure, so that the listeners that wait for it are called when it returns."""

    def around(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loss = original(*args, **kwargs)
        notify(_AFTER_CLOSURE, optimizer)
        return loss

    return dynamo.wrap(closure, around)


@dynamo.never_compile_frame
def _after_step(optimizer: object, *_: object) -> None:
    global _after  # noqa: PLW0603 - see above
    if _errors:
        raise _errors.pop()
    if dynamo.is_tracing():
        _after = optimizer
    else:
        notify(AFTER_STEP, optimizer)


@dynamo.hide_from_compiler
def notify(side: str, optimizer: object, *, closure_follows: bool = False) -> None:
    """Call the listeners of one side."""
    if _interceptors and any(intercept(side, optimizer) for intercept in _interceptors):
        return
    # If no closure will call the listeners that wait for one, they are called now.
    closure_listeners = _listeners[_AFTER_CLOSURE] if side == BEFORE_STEP and not closure_follows else ()
    for listener in (*_listeners[side], *closure_listeners):
        listener(optimizer)


def _note_compiled() -> bool:
    """Record that a step has been compiled. The result is unused."""
    global _compiled  # noqa: PLW0603 - a fact about the process
    _compiled = True
    return True


# This is what `torch.compiler.assume_constant_result` does. Dynamo then really calls the function while it traces, and
# treats the result as a constant.
vars(_note_compiled)["_dynamo_marked_constant"] = True


class _Trigger:
    """Waits in a global variable, and calls the listeners when compiled code overwrites it with the optimizer."""

    def __init__(self, side: str) -> None:
        self._side = side
        self._name = _VARIABLES[side]
        self._variables = globals()

    @dynamo.never_compile_frame
    def __del__(self) -> None:
        optimizer = self._variables.get(self._name)
        # A trigger is also freed when the interpreter shuts down. The global then holds no optimizer.
        if optimizer is not None and type(optimizer) is not type(self):
            _after_graph(self._side, optimizer)


@dynamo.hide_from_compiler
def _after_graph(side: str, optimizer: object) -> None:
    """Put a new trigger in place for the next step, and call the listeners."""
    globals()[_VARIABLES[side]] = _Trigger(side)
    try:
        notify(side, optimizer)
    except BaseException as error:  # also what a signal handler raises
        _errors.append(error)
