"""Error isolation for instrumentation: a failing recorder, hook or watcher is disabled and training continues."""

import functools
from collections.abc import Callable
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

from zrun.core.diagnosis.script_errors import is_for_script
from zrun.core.errors import ZrunError, message_of

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Guard:
    """Turns the first error of one component into a warning and marks the component as disabled.

    `wrap` skips the function once the guard is disabled. A `with` block always runs, so check `disabled` first.
    Never guard a call into the script's own code. Code that runs in every step should prefer `wrap`, which is cheaper.

    Args:
        name: The component, as named in the warning.
        warn: Called once, with the warning.

    """

    def __init__(self, name: str, warn: Callable[[str], None]) -> None:
        self.name = name
        self.disabled = False
        self._on_error: Callable[[Exception], None] = functools.partial(_warn_disabled, name, warn)

    @classmethod
    def with_error_handler(cls, on_error: Callable[[Exception], None]) -> "Guard":
        """Return a guard that passes its first error to `on_error`, in the place of the warning."""
        guard = cls("", print)
        guard._on_error = on_error
        return guard

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> bool:
        return error is not None and self.absorbs(error)

    def absorbs(self, error: BaseException) -> bool:
        """Disable the component for `error`. Returns False instead if the error is meant for the script."""
        if not isinstance(error, Exception) or is_for_script(error):
            return False
        if not self.disabled:
            self.disabled = True
            self._on_error(error)
        return True

    def wrap(self, function: Callable[_P, _T]) -> Callable[_P, _T | None]:
        """Return a guarded `function`, which returns None if it fails or is disabled."""

        @functools.wraps(function)
        def guarded(*args: _P.args, **kwargs: _P.kwargs) -> _T | None:
            try:
                return None if self.disabled else function(*args, **kwargs)
            except Exception as error:
                if not self.absorbs(error):
                    raise
                return None

        return guarded

    def call(self, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T | None:
        """Call `function` as `wrap(function)` would."""
        try:
            return None if self.disabled else function(*args, **kwargs)
        except Exception as error:
            if not self.absorbs(error):
                raise
            return None

    def around(self, hook: Callable[..., Any]) -> Callable[..., Any]:
        """Guard a hook that is called as `hook(original, ...)`, and without which that call is still right.

        If the hook's own code fails, the call has the outcome that `original` has had, or is made now if it was not.
        A ZrunError is raised on purpose, and stands.
        """

        def guarded(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if self.disabled:
                return original(*args, **kwargs)
            results: list[Any] = []
            errors: list[BaseException] = []

            def record(*args: Any, **kwargs: Any) -> Any:
                errors.clear()  # the hook may repeat a call that has failed
                try:
                    results[:] = [original(*args, **kwargs)]
                except BaseException as error:
                    errors.append(error)
                    raise
                return results[0]

            try:
                try:
                    return hook(record, *args, **kwargs)
                except Exception as error:
                    is_of_original = bool(errors) and error is errors[0]
                    if is_of_original or isinstance(error, ZrunError) or not self.absorbs(error):
                        raise
                # This follows the `except` clause, so that the hook's error is not the context of the script's.
                if errors:
                    raise errors[0]
                return results[0] if results else original(*args, **kwargs)
            finally:
                errors.clear()  # the exception's traceback refers to this frame

        return guarded


class CheckGuard(Guard):
    """A guard around a check. A ZrunError is what the check has found, and stands."""

    def absorbs(self, error: BaseException) -> bool:
        return not isinstance(error, ZrunError) and super().absorbs(error)


class RestoreGuard(CheckGuard):
    """A guard around code that is optional, except while it `is_restoring`. A ZrunError stands in any case."""

    is_restoring = False

    def absorbs(self, error: BaseException) -> bool:
        return not self.is_restoring and super().absorbs(error)


def summarize(error: Exception) -> str:
    """Return the error's class and the first line of its message."""
    reason = message_of(error).partition("\n")[0]
    return f"{type(error).__name__}: {reason}"


def _warn_disabled(name: str, warn: Callable[[str], None], error: Exception) -> None:
    warn(f"{name} was disabled after an error ({summarize(error)})")
