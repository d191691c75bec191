"""Hides hooks from torch.compile, so that a script gets the graphs, breaks and recompilations it has without zrun.

Dynamo can meet a hook in two ways:

- It *traces* a call to the hook as part of the script's function. `is_tracing()` is then true, and the hook reduces to
  the call that it wraps. Such a call is not observed.
- The hook *runs* between two graphs, while Dynamo's callback is offered every new frame. The hook's first frame is
  marked as skipped, and it removes the callback until it returns or calls the wrapped function.

Until `connect` has found torch, nothing can be compiled and these functions only pass calls on.

`torch.compiler.disable` would be simpler, but it breaks the graph and imports Dynamo.

The tools are `never_compile_frame` for a single frame, `hide_from_compiler` for a whole function of zrun's, and
`wrap` and `wrap_with_observer` for a hook around a library's function.
"""

import functools
import sys
from collections.abc import Callable, Generator
from types import CodeType
from typing import Any, TypeVar

from zrun.core.guard import Guard

_F = TypeVar("_F", bound=Callable[..., Any])
Observation = Generator[None, tuple[Any, BaseException | None], None]
"""One call of an observer. It yields once for the observed call, and receives that call's result and exception."""
Observer = Callable[..., Observation | None]


def _nothing(*_: object) -> Any:
    return None


is_tracing: Callable[[], bool] = _nothing
"""Call it as `dynamo.is_tracing()`, because `connect` replaces it."""
_swap_callback: Callable[[Any], Any] = _nothing
"""Sets Dynamo's callback for new frames, and returns the previous one. None turns Dynamo off."""
_skip_code: Callable[[CodeType], None] = _nothing
_skipped: set[CodeType] = set()
"""The code of all `never_compile_frame` functions, so that `connect` can mark those from before torch's import."""


def connect() -> None:
    """Start using torch if it has been imported. This does not import Dynamo itself, which takes a second."""
    global is_tracing, _swap_callback, _skip_code  # noqa: PLW0603 - Dynamo must see torch's own function
    torch: Any = sys.modules.get("torch")
    # Return if this has been done already, or if torch's import has not got far enough.
    if is_tracing is not _nothing or not hasattr(torch, "compiler"):
        return

    eval_frame = torch._C._dynamo.eval_frame  # noqa: SLF001 - the public functions import Dynamo
    if hasattr(eval_frame, "skip_code"):  # torch 2.6
        _skip_code = eval_frame.skip_code
    else:
        # Skip the frame itself, and treat the frames that it calls as usual.
        strategy = eval_frame._FrameExecStrategy(eval_frame._FrameAction.SKIP, eval_frame._FrameAction.DEFAULT)  # noqa: SLF001
        _skip_code = lambda code: eval_frame.set_code_exec_strategy(code, strategy)  # noqa: E731

    for code in list(_skipped):
        _skip_code(code)
    _swap_callback = eval_frame.set_eval_frame
    is_tracing = torch.compiler.is_dynamo_compiling


def never_compile_frame(function: _F) -> _F:
    """Never compile this function's own frame. Dynamo may still trace calls to it, and compile what it calls."""
    if function.__code__ not in _skipped:
        _skipped.add(function.__code__)
        _skip_code(function.__code__)
    return function


def hide_from_compiler(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls `function` out of Dynamo's sight, and does nothing in traced code."""

    @never_compile_frame
    def call(*args: Any, **kwargs: Any) -> Any:
        if is_tracing():
            return None
        callback = _swap_callback(None)
        try:
            return function(*args, **kwargs)
        finally:
            _swap_callback(callback)

    return call


def wrap(original: Callable[..., Any], around: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that looks like `original` and calls `around(original, ...)`. Dynamo sees only `original`."""

    @functools.wraps(original)
    @never_compile_frame
    def hooked(*args: Any, **kwargs: Any) -> Any:
        if is_tracing():
            return original(*args, **kwargs)
        callback = _swap_callback(None)
        # In eager code, Dynamo was not on, so there is nothing to turn on again.
        if callback is None:
            return around(original, *args, **kwargs)
        try:
            return around(_with_dynamo_on(original, callback), *args, **kwargs)
        finally:
            _swap_callback(callback)

    return hooked


def wrap_with_observer(original: Callable[..., Any], observer: Observer, guard: Guard) -> Callable[..., Any]:
    """Return a function that calls `original` exactly once, and lets `observer` look on.

    The observer gets the call's arguments. A plain function runs before the call and returns None. A generator runs up
    to `result, error = yield` before the call, and to its end afterwards.

    It is one function without `with` blocks, because it runs several times in each step.
    """

    @functools.wraps(original)
    @never_compile_frame
    def hooked(*args: Any, **kwargs: Any) -> Any:
        if is_tracing() or guard.disabled:
            return original(*args, **kwargs)

        # Run the observer up to its yield, with Dynamo off.
        callback = _swap_callback(None)
        try:
            observation = observer(*args, **kwargs)
            # The yield gives None. So True, the default, means that the generator has returned without yielding.
            if observation is not None and next(observation, True):
                observation = None
        except Exception as failure:
            observation = None
            if not guard.absorbs(failure):
                raise
        finally:
            _swap_callback(callback)
        if observation is None:
            return original(*args, **kwargs)

        # Make the call, and then resume the observer with its result or exception.
        outcome: tuple[Any, BaseException | None] = (None, None)
        try:
            outcome = (original(*args, **kwargs), None)
            return outcome[0]
        except BaseException as error:
            outcome = (None, error)
            raise
        finally:
            callback = _swap_callback(None)
            try:
                observation.send(outcome)
            except StopIteration:
                pass
            except Exception as failure:
                if not guard.absorbs(failure):
                    raise
            finally:
                del outcome  # the exception's traceback refers to this frame
                _swap_callback(callback)

    return hooked


def _with_dynamo_on(original: Callable[..., Any], callback: object) -> Callable[..., Any]:
    """Return a function that turns Dynamo on again for the duration of a call to `original`."""

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        _swap_callback(callback)
        try:
            return original(*args, **kwargs)
        finally:
            _swap_callback(None)

    return call
