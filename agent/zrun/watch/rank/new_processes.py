"""Carries the set-ups of all features into a process that multiprocessing starts.

`Process.start` has one wrapper. It asks each feature that has called `subscribe` for a set-up, and carries them all:

- A forked process inherits its rank's hooks. One fork handler runs the set-ups.
- Under spawn and forkserver, the process unpickles its preparation data, imports the script, and then unpickles its
  Process object. A `PickledCode` in either one runs code there. See `subscribe_to_preparation` for the first.
"""

import os
import signal
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from typing import Any, Final, Generic, TypeVar

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import WORKER_LOOP

_Subscriber = TypeVar("_Subscriber")


@dataclass(frozen=True)
class PickledCode:
    """Runs `code`, with these global variables, in the process that unpickles it. That need not have zrun."""

    code: str
    variables: dict[str, Any] = field(default_factory=dict)

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (self.code, self.variables)


@dataclass
class NewProcess:
    """A process that is about to start."""

    process: Any
    """Its multiprocessing.Process."""

    @cached_property
    def function(self) -> tuple[str, str]:
        """The module and the name of its target."""
        target = getattr(self.process, "_target", None)
        return getattr(target, "__module__", ""), getattr(target, "__name__", "")

    @property
    def is_loader_worker(self) -> bool:
        """Whether it is a worker of torch's or torchdata's loader."""
        return self.function[1] == WORKER_LOOP


@dataclass(frozen=True, kw_only=True)
class ProcessSetUp:
    """What one feature needs done for one new process."""

    after_fork: Callable[[], object] | None = None
    """Runs in the process if it is forked."""
    before_arguments: Sequence[object] = ()
    """Otherwise these are pickled with it, ahead of the arguments of its target, such as a dataset."""
    after_arguments: Sequence[object] = ()
    """And these behind the arguments."""
    blocked_signals: Collection[int] = ()
    """Blocked during the start, so that the process inherits the block. A child of the fork server does not."""
    after_start: Callable[[BaseException | None], object] | None = None
    """Runs in the parent, with the error of `Process.start` if that has failed."""


class _SharedWrapper(Generic[_Subscriber]):
    """A wrapper that is in place for as long as it has subscribers."""

    def __init__(self, around: Callable[..., Any]) -> None:
        self.subscribers: dict[str, _Subscriber] = {}
        """By the name of their feature."""
        self._around = around
        self._unwrap: Callable[[], None] = lambda: None

    def add(self, patches: Patches, target: str, subscriber: _Subscriber) -> None:
        if not self.subscribers:
            shared = Patches(patches.feature, patches.module)  # the feature's own may be removed before the others
            shared.around(target, self._around)
            self._unwrap = shared.remove
        self.subscribers[patches.feature.name] = subscriber
        patches.on_remove(partial(self._remove, patches.feature.name))

    def _remove(self, name: str) -> None:
        self.subscribers.pop(name, None)
        if not self.subscribers:
            self._unwrap()


@dataclass
class _StartCall:
    process: Any
    set_ups: dict[str, ProcessSetUp] = field(default_factory=dict)
    guards: dict[str, Guard] = field(default_factory=dict)
    """Both by the name of their feature."""


class _Starting(threading.local):
    start: _StartCall | None = None
    """The call of `Process.start` that this thread is in."""


_thread: Final = _Starting()


def subscribe(patches: Patches, prepare: Callable[[NewProcess], ProcessSetUp | None]) -> None:
    """Call `prepare` before each `Process.start`. It and its set-up run under the feature's guard."""
    _register_fork_handler()
    _starts.add(patches, "BaseProcess.start", (prepare, patches.guard))


def subscribe_to_preparation(
    patches: Patches, target: str, prepare: Callable[[Mapping[str, ProcessSetUp]], Sequence[PickledCode]]
) -> None:
    """Have a process that is not forked run what `prepare` returns, before it imports the script.

    `prepare` gets the process's set-ups by the names of their features, and has no guard. `target` is the feature's
    name for `get_preparation_data`. Its module may first be imported inside `Process.start`, too late for `subscribe`.
    """
    _preparations.add(patches, target, prepare)


def _start(original: Callable[..., Any], process: Any, /) -> Any:
    outer_start = _thread.start
    if outer_start is not None and outer_start.process is process:  # another library's wrapper hid an earlier one
        return original(process)

    start = _StartCall(process)
    new_process = NewProcess(process)
    for name, (prepare, guard) in list(_starts.subscribers.items()):
        if (set_up := guard.call(prepare, new_process)) is not None:
            start.set_ups[name] = set_up
            start.guards[name] = guard

    set_ups = start.set_ups.values()
    try:
        _thread.start = start
        with _attached(process, set_ups), blocking([number for each in set_ups for number in each.blocked_signals]):
            result = original(process)
    except BaseException as error:
        _report_start(start, error)
        raise
    finally:
        _thread.start = outer_start
    _report_start(start, None)
    return result


@contextmanager
def _attached(process: Any, set_ups: Collection[ProcessSetUp]) -> Iterator[None]:
    """Give the Process object a first and a last attribute. Attributes are pickled and unpickled in order."""
    first = [code for set_up in set_ups for code in set_up.before_arguments]
    last = [code for set_up in set_ups for code in set_up.after_arguments]
    if not first and not last:
        yield
        return
    process.__dict__ = {"_zrun_first": first, **vars(process), "_zrun_last": last}
    try:
        yield
    finally:
        del vars(process)["_zrun_first"], vars(process)["_zrun_last"]


@contextmanager
def blocking(numbers: Collection[int]) -> Iterator[None]:
    """Block these signals in this thread, and so in the processes that it starts."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        if numbers:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _report_start(start: _StartCall, error: BaseException | None) -> None:
    for name, set_up in start.set_ups.items():
        if set_up.after_start is not None:
            with start.guards[name]:
                set_up.after_start(error)


@cache
def _register_fork_handler() -> None:
    """Not at import: handlers run in the order of registration, and the rank's context must be detached first."""
    os.register_at_fork(after_in_child=_after_fork)


def _after_fork() -> None:
    start = _thread.start
    if start is None:
        return
    _thread.start = None  # the process never returns from `start`, and may fork again
    for name, set_up in start.set_ups.items():
        if set_up.after_fork is not None:
            with start.guards[name]:
                set_up.after_fork()


def _get_preparation_data(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    data = original(*args, **kwargs)
    set_ups = {} if _thread.start is None else _thread.start.set_ups
    if codes := [code for prepare in list(_preparations.subscribers.values()) for code in prepare(set_ups)]:
        data["zrun"] = codes  # multiprocessing ignores this key, but the new process has to unpickle its value
    return data


_starts: Final = _SharedWrapper[tuple[Callable[[NewProcess], ProcessSetUp | None], Guard]](_start)
_preparations: Final = _SharedWrapper[Callable[[Mapping[str, ProcessSetUp]], Sequence[PickledCode]]](
    _get_preparation_data
)
