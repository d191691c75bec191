"""Follows a frame from within a loop's body to the top of its next iteration. Nothing is traced at any other time.

A loop can be resumed only from the top of an iteration, but no hook of zrun runs there. So after the optimizer's step,
`sys.settrace` reports the loop's lines, until the header has run and the body begins again.

The *header* is the expression after `in`. While it runs, the trace also collects its *feeders*: the generators and
iterator objects that produce the next item, whose variables must be saved too.

The `dynamo` decorators keep torch.compile from compiling the trace functions.
"""

import dis
import os
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, Final

from zrun.capture.script import frames, syntax
from zrun.capture.script.frames import Scope
from zrun.core.hooks import dynamo

_TRANSPARENT: Final = frozenset({"zrun", "torch", "tqdm", "rich"})
"""Packages whose iterators only pass items on, or are followed elsewhere."""
_RETURNS: Final = frozenset(code for name, code in dis.opmap.items() if name in {"RETURN_VALUE", "RETURN_CONST"})


class Feeders:
    """Collects the generators and iterator objects that a loop's header draws its next item from.

    No variable need refer to them, so they can be found only while they run. Call `on_call` from a trace function.
    """

    def __init__(self, loop_frame: FrameType) -> None:
        self._chain = {loop_frame}
        """The loop's frame, and the frames of generators and `__next__` methods that were called from the chain."""
        self._generators: list[FrameType] = []
        self._objects: list[Any] = []

    @dynamo.never_compile_frame
    def on_call(self, frame: FrameType) -> None:
        if frame.f_back in self._chain and frame not in self._chain:
            self._add(frame)

    @dynamo.hide_from_compiler
    def _add(self, frame: FrameType) -> None:
        code = frame.f_code
        is_generator = frames.is_generator_frame(frame)
        if not is_generator and code.co_name != "__next__":
            return
        self._chain.add(frame)
        # Such a frame has nothing to save. It is in the chain, because it may draw from a generator that has.
        if frames.module_of(frame).partition(".")[0] in _TRANSPARENT or code.co_name == "<genexpr>":
            return
        if is_generator:
            self._generators.append(frame)
        elif code.co_argcount:
            # The first argument of `__next__` is the iterator itself.
            self._objects.append(frame.f_locals[code.co_varnames[0]])

    def scopes(self) -> list[Scope]:
        """Return the variables of the generators that are suspended, and the objects."""
        # A generator whose last instruction was a return has ended.
        suspended = [frame for frame in self._generators if frame.f_code.co_code[frame.f_lasti] not in _RETURNS]
        scopes = []
        for number, frame in enumerate(suspended):
            variables = frames.live_variables_of(frame)
            name = f"{frame.f_code.co_name}(generator {number})"
            assign = partial(frames.assign, frame)
            # All these variables count as assigned by the loop, because a restart's set-up may not have made them.
            scopes.append(
                Scope(name, variables, assign, loop_assigned_names=frozenset(variables), position=frame.f_lasti)
            )
        if self._objects:
            objects = {f"iterator{number}": iterator for number, iterator in enumerate(self._objects)}
            scopes.append(Scope("(header)", objects, assign=lambda _: None, loop_assigned_names=frozenset(objects)))
        return scopes

    def generator_positions(self) -> list[Any]:
        """Return how far each suspended generator has come, as `[instruction offset, [[name, integer], ...]]`.

        Unlike `scopes`, it includes the variables that the generator will not read again.
        """
        positions: list[Any] = []
        for frame in self._generators:
            if frame.f_code.co_code[frame.f_lasti] not in _RETURNS:
                numbers = [[name, value] for name, value in frames.variables_of(frame).items() if type(value) is int]
                positions.append([frame.f_lasti, sorted(numbers)])
        return positions


class Tracer:
    """Runs one line trace at a time, and tells `arrived` where it has ended.

    `arrived` gets the frame and its feeders at the top of the body, or None twice if the loop has ended. What it raises
    is raised in the frame. If an exception may be what has ended the loop, `failed` is called in its place.
    """

    def __init__(
        self, arrived: Callable[[FrameType | None, Feeders | None], None], failed: Callable[[], object]
    ) -> None:
        self._arrived = arrived
        self._failed = failed
        self._has_raised = False
        self._frame: FrameType | None = None
        self._previous_frame_trace: Any = None
        self._header_lines = range(0)
        self._loop_lines = range(0)
        self._feeders: Feeders | None = None
        """It is set once the trace has come to the loop's header."""
        self._pid = os.getpid()
        # Each access to a method makes a new object. These two are kept, so that `is` can recognize them.
        self._global_trace = self._on_call
        self._frame_trace = self._on_event

    @property
    def is_armed(self) -> bool:
        return self._frame is not None

    @property
    def was_displaced(self) -> bool:
        """Whether a debugger has taken over since `arm`."""
        return self.is_armed and sys.gettrace() is not self._global_trace

    def arm(self, frame: FrameType, loop: syntax.Loop) -> None:
        """Begin the trace. No other trace function may be set."""
        self._frame = frame
        self._has_raised = False
        self._header_lines = syntax.header_lines(loop)
        self._loop_lines = range(loop.lineno, syntax.last_line(loop.body[-1]) + 1)
        self._previous_frame_trace = frame.f_trace
        frame.f_trace = self._frame_trace
        sys.settrace(self._global_trace)

    def disarm(self) -> None:
        """End the trace without a call of `arrived`. Call it in the traced thread."""
        if sys.gettrace() is self._global_trace:
            sys.settrace(None)
        if self._frame is not None and self._frame.f_trace is self._frame_trace:
            self._frame.f_trace = self._previous_frame_trace
        self._frame = None
        self._previous_frame_trace = None
        self._feeders = None

    @dynamo.never_compile_frame
    def _on_call(self, frame: FrameType, _event: str, _argument: object) -> None:
        if os.getpid() != self._pid:  # a loader worker that was forked meanwhile
            sys.settrace(None)
        elif self._feeders is not None:
            self._feeders.on_call(frame)

    @dynamo.never_compile_frame
    def _on_event(self, frame: FrameType, event: str, argument: Any) -> None:
        """Follow the loop's frame: through the rest of the body, through the header, and to the body's first line."""
        if event == "exception":
            # `argument` is (type, value, traceback). StopIteration is only the normal end of an iterator.
            self._has_raised |= not issubclass(argument[0], StopIteration)
        elif event == "return" or (event == "line" and frame.f_lineno not in self._loop_lines):
            self._end(None)  # the loop has ended
        elif event == "line" and frame.f_lineno in self._header_lines:
            self._feeders = self._feeders or Feeders(frame)
        elif event == "line" and self._feeders is not None:
            self._end(frame)  # the first line after the header is the top of the body

    @dynamo.hide_from_compiler
    def _end(self, frame: FrameType | None) -> None:
        feeders = None if frame is None else self._feeders
        self.disarm()
        if frame is None and self._has_raised:
            self._failed()
        else:
            self._arrived(frame, feeders)


def trace_feeders(loop_frame: FrameType) -> Feeders:
    """Collect the feeders while a loop fetches its next item. The caller ends that with `sys.settrace(None)`."""
    feeders = Feeders(loop_frame)
    pid = os.getpid()

    @dynamo.never_compile_frame
    def on_call(frame: FrameType, _event: str, _argument: object) -> None:
        if os.getpid() == pid:
            feeders.on_call(frame)
        else:  # a loader worker that was forked meanwhile
            sys.settrace(None)

    sys.settrace(on_call)
    return feeders
