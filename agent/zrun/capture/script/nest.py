"""The loops around the training step, and the script's scopes while it is inside them.

The *nest* is the *step loop*, which takes the training steps, together with the loops around it. In this script, the
nest has two levels and two calls:

    def train():
        for batch in loader: ...    # level 1, the step loop, at depth 2
    def main():
        for epoch in range(9):      # level 0, at depth 1
            train()                 # the call at depth 1
    main()                          # the call at depth 0

A *scope* has the variables of one frame or module. A loop's *header* is the expression after `in`.
`own` tells the script's own code from libraries, whose frames do not count toward a depth.
"""

import ast
import functools
import sys
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from types import CodeType, FrameType, ModuleType
from typing import Any

from zrun.capture.refusal import RefusalError
from zrun.capture.script import frames, syntax
from zrun.capture.script.frames import Scope
from zrun.capture.script.headers import Header, read_header
from zrun.capture.script.own_code import OwnCode


@dataclass(frozen=True, slots=True)
class Level:
    """One loop of the nest. `depth` is the index of its frame among the script's frames."""

    depth: int
    module: str
    source: syntax.SourceFile
    loop: syntax.Loop

    @property
    def place(self) -> str:
        return syntax.describe_line(self.source.file, self.loop.lineno)

    def loop_variable_values(self, frame: FrameType) -> list[Any]:
        """Return the current values of `i`, `x` and `y` in `for i, (x, y) in ...`. A `while` loop has none."""
        if not isinstance(self.loop, ast.For):
            return []
        return _values_of(self.loop.target, {**frame.f_globals, **frames.variables_of(frame)})


class _FrameMarker:
    """Stands in for a weak reference to a frame, which Python does not offer.

    Only the frame's `f_trace` holds the marker, so it identifies that frame and dies with it. Python may call whatever
    is in `f_trace`, so the marker is a trace function that does nothing.
    """

    def __call__(self, *_: object) -> None:
        return None


class Nest:
    """The loops around the step, the outermost first, and the calls that lead from the script's start to them.

    It holds no frame, because that would keep the script's objects alive.
    """

    def __init__(self, own: OwnCode, levels: list[Level], calls: list[tuple[syntax.SourceFile, ast.stmt]]) -> None:
        self.own = own
        self.levels = levels
        self.calls = calls
        """The current statement of each of the script's frames, except the last."""
        self._step_code: CodeType | None = None
        """After `mark_outermost_frame`, the code of the function that has the step loop."""
        self._marker: Callable[[], object] = lambda: None
        """After `mark_outermost_frame`, a weak reference to the `_FrameMarker` in the frame of the outermost loop."""

    @functools.cached_property
    def headers(self) -> dict[int, Header]:
        """Return the headers of the `for` loops, by level. Ask once the script has imported its modules."""
        texts = self.own.texts()
        return {
            number: read_header(level.source, level.loop, texts, is_outermost=not number)
            for number, level in enumerate(self.levels)
            if isinstance(level.loop, ast.For)
        }

    def is_entered_at(self, number: int, stack: list[FrameType]) -> bool:
        """Return whether `stack` has reached the loop of level `number` through the nest's `calls`."""
        depth = self.levels[number].depth
        return len(stack) == depth + 1 and all(
            frame.f_code.co_filename == source.file and call.lineno <= frame.f_lineno <= syntax.last_line(call)
            for frame, (source, call) in zip(stack[:depth], self.calls, strict=False)
        )

    # While the script trains

    def mark_outermost_frame(self, step_frame: FrameType, on_return: Callable[[], object]) -> None:
        """Mark the frame that runs the outermost loop, and call `on_return` when that frame is freed."""
        self._step_code = step_frame.f_code
        marker = _FrameMarker()
        self._marker = weakref.ref(marker)
        weakref.finalize(marker, on_return).atexit = False
        self.own.frames(step_frame)[self.levels[0].depth].f_trace = marker

    def is_running(self, innermost: FrameType | None) -> bool:
        """Whether the stack is still inside the same run of the outermost loop."""
        marker = self._marker()
        level = self.levels[0]
        return marker is not None and any(
            frame.f_trace is marker and _is_inside(level.loop, frame.f_lineno) for frame in frames.callers(innermost)
        )

    def is_in_prologue(self, innermost: FrameType) -> bool:
        """Return whether the script is at the start of an epoch.

        It is then inside the outermost loop, at a line before the step loop or before a call that leads there.
        """
        # Follow the stack from the outside, along the calls that lead to the step loop. The first frame that is at
        # another statement decides: before the expected one, the epoch's steps are yet to come.
        statements = [*(call for _, call in self.calls), self.levels[-1].loop]
        for frame, statement in zip(self.own.frames(innermost), statements, strict=False):
            if not statement.lineno <= frame.f_lineno <= syntax.last_line(statement):
                return frame.f_lineno < statement.lineno and self.is_running(innermost)
        return False

    def step_frame(self, innermost: FrameType) -> FrameType | None:
        """Return the frame of the step loop, if the stack is inside that."""
        frame = next((caller for caller in frames.callers(innermost) if caller.f_code is self._step_code), None)
        if frame is None or not _is_inside(self.levels[-1].loop, frame.f_lineno):
            return None
        return frame if self.is_entered_at(len(self.levels) - 1, self.own.frames(frame)) else None

    # Scopes

    def scopes(self, innermost: FrameType, *, only_live: bool) -> list[Scope]:
        """Return the scopes of the script's frames and modules.

        `only_live` leaves out the variables that will not be read again. It is valid only at the top of the step loop.
        """
        scopes: list[Scope] = []
        for depth, frame in enumerate(self.own.frames(innermost)):
            if only_live:
                variables = frames.live_variables_of(frame, self.levels[-1].loop if frame is innermost else None)
            else:
                variables = frames.variables_of(frame)

            name = frames.module_of(frame) if frame.f_code.co_name == "<module>" else frame.f_code.co_name
            # A function may be named like a module or another function, but each scope needs a name of its own.
            while name in sys.modules.keys() - {"__main__"} or any(name == scope.name for scope in scopes):
                name += "()"

            # A restarted script may lack the variables that the loops assign, so the scope lists them. In a function
            # that is called from inside the outermost loop, that applies to every variable.
            assigned_by_loops = frozenset(variables) if depth > self.levels[0].depth else self._assigned(depth)
            scopes.append(Scope(name, variables, partial(frames.assign, frame), assigned_by_loops))

        for name in self.own.modules():
            members = vars(sys.modules[name])
            variables = {key: member for key, member in members.items() if not frames.is_special(key)}
            non_modules = {key: member for key, member in variables.items() if not isinstance(member, ModuleType)}
            scopes.append(Scope(name, non_modules, members.update))
        return scopes

    @functools.cache  # noqa: B019 - a process has one nest
    def _assigned(self, depth: int) -> frozenset[str]:
        """Return the variables that the nest's loops assign in the frame at this depth."""
        return frozenset(syntax.stored_names(level.loop for level in self.levels if level.depth == depth))


def _is_inside(loop: syntax.Loop, line: int | None) -> bool:
    """Return whether a line belongs to the loop. The few instructions that have no line count as inside."""
    return line is None or loop.lineno <= line <= syntax.last_line(loop.body[-1])


def _values_of(target: ast.expr, variables: Mapping[str, Any]) -> list[Any]:
    """Return the values of a loop's target as a flat list, so three values for `i, (x, y)`."""
    if isinstance(target, ast.Name):
        return [variables.get(target.id)]
    if isinstance(target, ast.Attribute):
        return [getattr(_values_of(target.value, variables)[0], target.attr, None)]
    if isinstance(target, ast.Starred):
        return _values_of(target.value, variables)
    if isinstance(target, (ast.Tuple, ast.List)):
        return [value for part in target.elts for value in _values_of(part, variables)]
    raise RefusalError(f"the loop in line {target.lineno} assigns {ast.unparse(target)}")
