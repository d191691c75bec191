"""Finds the loops around the training step, and the script's scopes while it is inside them."""

import ast
import functools
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any, Final

from zrun.training.loops.refusal import RefusalError
from zrun.training.loops.script import frames, syntax
from zrun.training.loops.script.frames import Scope
from zrun.training.loops.script.headers import Header, read_header
from zrun.worker.process.own_modules import file_of, is_user_module

_NEVER_OWN: Final = frozenset({"zrun", "torch", *sys.stdlib_module_names})
_REPEATING: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp, ast.Lambda)
LoopKey = tuple[int, syntax.Loop]
"""A loop, with the id of the frame that runs it."""


class OwnCode:
    """The script's code: the user's modules, and the installed package that has the step loop, if one has."""

    def __init__(self, package: str) -> None:
        self.package = package
        self._known: dict[str, bool] = {}

    def has(self, module: str) -> bool:
        if module not in self._known:
            is_in_package = module.partition(".")[0] == self.package and file_of(module) is not None
            self._known[module] = is_in_package or is_user_module(module)
        return self._known[module]

    def modules(self) -> list[str]:
        """Return the names of the imported modules, other than the script itself."""
        main = sys.modules["__main__"]
        plain = (name for name, one in list(sys.modules.items()) if type(one) is ModuleType and one is not main)
        return sorted(filter(self.has, plain))

    def texts(self) -> dict[str, str]:
        """Return the text of each file, as it was when first asked for."""
        files = (file_of(name) for name in ("__main__", *self.modules()))
        return {file: _read(file) for file in files if file is not None and file.endswith(".py")}

    def may_iterate_over(self, name: str) -> bool:
        """Whether the order of a set with this name may matter. It does not if the script only fills and asks it."""
        files = [file for file, text in self.texts().items() if name in text]
        return not name.isidentifier() or any(syntax.source_of(file).may_iterate_over(name) for file in files)

    def frames(self, innermost: FrameType) -> list[FrameType]:
        """Return the script's frames on the stack, the outermost first."""
        return [frame for frame in frames.callers(innermost) if self.has(frames.module_of(frame))][::-1]


@functools.cache
def _read(file: str) -> str:
    try:
        return Path(file).read_text(errors="replace")
    except OSError:
        return ""


@dataclass(frozen=True, slots=True)
class Level:
    """One loop of the nest. `depth` is the index of its frame among the script's frames."""

    depth: int
    module: str
    source: syntax.Source
    loop: syntax.Loop

    @property
    def place(self) -> str:
        return syntax.describe_line(self.source.file, self.loop.lineno)

    def targets(self, frame: FrameType) -> list[Any]:
        """Return the values that the header has assigned for the current pass."""
        if not isinstance(self.loop, ast.For):
            return []
        return _values_of(self.loop.target, {**frame.f_globals, **frames.variables_of(frame)})


class Nest:
    """The loops around the step, the outermost first, and the calls that lead from the script's start to them.

    It holds no frame, because that would keep the script's objects alive.
    """

    def __init__(self, own: OwnCode, levels: list[Level], calls: list[tuple[syntax.Source, ast.stmt]]) -> None:
        self.own = own
        self.levels = levels
        self.calls = calls
        """The current statement of each of the script's frames, except the last."""
        self._step_code: CodeType | None = None
        self._marker: Callable[[], object] = lambda: None

    @functools.cached_property
    def headers(self) -> dict[int, Header]:
        """Those of the `for` loops, by level. Ask once the script has imported its modules."""
        texts = self.own.texts()
        return {
            number: read_header(level.source, level.loop, texts, is_outermost=not number)
            for number, level in enumerate(self.levels)
            if isinstance(level.loop, ast.For)
        }

    def is_entered_at(self, number: int, stack: list[FrameType]) -> bool:
        """Whether the script's frames, which end in the loop of that level, have come there by the known calls."""
        depth = self.levels[number].depth
        return len(stack) == depth + 1 and all(
            frame.f_code.co_filename == source.file and call.lineno <= frame.f_lineno <= syntax.last_line(call)
            for frame, (source, call) in zip(stack[:depth], self.calls, strict=False)
        )

    # While the script trains

    def bind(self, step_frame: FrameType, on_return: Callable[[], object]) -> None:
        """Remember the frame that runs the outermost loop, and call `on_return` when that is gone."""
        self._step_code = step_frame.f_code
        marker = _Marker()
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
        """Whether the stack is inside the outermost loop, but above the step loop or a call that leads to it."""
        statements = [*(call for _, call in self.calls), self.levels[-1].loop]
        for frame, statement in zip(self.own.frames(innermost), statements, strict=False):
            if not statement.lineno <= frame.f_lineno <= syntax.last_line(statement):
                return frame.f_lineno < statement.lineno and self.is_running(innermost)
        return False

    def step_frame(self, innermost: FrameType) -> FrameType | None:
        """Return the frame of the step loop, if the stack is inside that."""
        frame = next((one for one in frames.callers(innermost) if one.f_code is self._step_code), None)
        if frame is None or not _is_inside(self.levels[-1].loop, frame.f_lineno):
            return None
        return frame if self.is_entered_at(len(self.levels) - 1, self.own.frames(frame)) else None

    # Scopes

    def scopes(self, innermost: FrameType, *, only_live: bool) -> list[Scope]:
        """Return the scopes of the script's frames and modules. `only_live` is for the top of the step loop."""
        found: list[Scope] = []
        for depth, frame in enumerate(self.own.frames(innermost)):
            if only_live:
                variables = frames.live_variables_of(frame, self.levels[-1].loop if frame is innermost else None)
            else:
                variables = frames.variables_of(frame)
            name = frames.module_of(frame) if frame.f_code.co_name == "<module>" else frame.f_code.co_name
            while name in sys.modules.keys() - {"__main__"} or any(name == one.name for one in found):
                name += "()"
            late = frozenset(variables) if depth > self.levels[0].depth else self._assigned(depth)
            found.append(Scope(name, variables, partial(frames.assign, frame), late))
        for name in self.own.modules():
            members = vars(sys.modules[name])
            variables = {key: one for key, one in members.items() if not frames.is_special(key)}
            plain = {key: one for key, one in variables.items() if not isinstance(one, ModuleType)}
            found.append(Scope(name, plain, members.update))
        return found

    @functools.cache  # noqa: B019 - a process has one nest
    def _assigned(self, depth: int) -> frozenset[str]:
        return frozenset(syntax.stored_names(level.loop for level in self.levels if level.depth == depth))


class _Marker:
    """Sits in a frame's `f_trace`, where it identifies the frame and dies with it. As a trace function it is idle."""

    def __call__(self, *_: object) -> None:
        return None


def loops_around(innermost: FrameType) -> list[tuple[FrameType, syntax.Loop]]:
    """Return the loops on the stack, the outermost first. Those of torch, zrun and Python itself do not count."""
    found: list[tuple[FrameType, syntax.Loop]] = []
    for frame in frames.callers(innermost):
        module = frames.module_of(frame)
        is_foreign = module.partition(".")[0] in _NEVER_OWN and not is_user_module(module)
        if is_foreign or frame.f_code.co_filename.startswith("<"):
            continue
        scope = syntax.source_of(frame.f_code.co_filename).scope_of(frame.f_code)
        if scope is not None:
            found[:0] = [(frame, loop) for loop in syntax.loops_at(scope, frame.f_lineno)]
    return found


def find_nest(
    innermost: FrameType, around_backward: Collection[LoopKey], reads_loader: Callable[[CodeType, range], bool]
) -> tuple[Nest, FrameType] | None:
    """Return the nest around an optimizer's step and the step loop's frame, or None if it is in no loop.

    The step loop is the outermost one whose header `reads_loader`, or else the innermost one that is also
    `around_backward`. Raises RefusalError if the nest could not be entered again.
    """
    around = loops_around(innermost)
    if around_backward:
        around = [(frame, loop) for frame, loop in around if (id(frame), loop) in around_backward]
    if not around:
        return None
    reading = (one for one in around if reads_loader(one[0].f_code, syntax.header_lines(one[1])))
    step_frame, step_loop = next(reading, around[-1])
    own = OwnCode(frames.module_of(step_frame).partition(".")[0])
    stack = own.frames(step_frame)

    levels = []
    for frame, loop in around[: around.index((step_frame, step_loop)) + 1]:
        source = syntax.source_of(frame.f_code.co_filename)
        if frame in stack:
            levels.append(Level(stack.index(frame), frames.module_of(frame), source, loop))
        elif levels:
            raise RefusalError(f"the loop at {syntax.describe_line(source.file, loop.lineno)} belongs to a library")
    if not levels:
        raise RefusalError(f"the training loop in {step_frame.f_code.co_filename} is not part of a module")
    nest = Nest(own, levels, [_current_call(frame) for frame in stack[:-1]])
    _check(nest, stack)
    return nest, step_frame


def _current_call(frame: FrameType) -> tuple[syntax.Source, ast.stmt]:
    source = syntax.source_of(frame.f_code.co_filename)
    place = syntax.describe_line(source.file, frame.f_lineno)
    scope = source.scope_of(frame.f_code)
    if scope is None:
        raise RefusalError(f"{place} calls the training loop from code that is not a plain function of that file")
    call = syntax.statements_at(scope, frame.f_lineno)[-1]
    repeating = (node for node in ast.walk(call) if isinstance(node, _REPEATING))
    calls_inside = (one for node in repeating for one in ast.walk(node) if isinstance(one, ast.Call))
    if sys.version_info >= (3, 12) and any(one.lineno == frame.f_lineno for one in calls_inside):
        raise RefusalError(f"{place} may call the training loop from a comprehension")  # it has no frame of its own
    return source, call


def _check(nest: Nest, stack: list[FrameType]) -> None:
    if frames.module_of(stack[0]) != "__main__":
        raise RefusalError(f"the loop at {nest.levels[0].place} does not run in the script's main thread")
    for frame in stack:
        is_import = frame.f_code.co_name == "<module>" and frame is not stack[0]
        if is_import or frames.is_generator_frame(frame):
            place = syntax.describe_line(frame.f_code.co_filename, frame.f_lineno)
            raise RefusalError(f"{place} trains {'during an import' if is_import else 'inside a generator'}")
    for depth in range(nest.levels[0].depth, len(stack) - 1):
        source, statement = nest.calls[depth]
        if _has_called_before(stack[depth], statement):
            place = syntax.describe_line(source.file, statement.lineno)
            raise RefusalError(f"{place} holds the result of another call while it trains; assign that to a variable")
    for number, level in enumerate(nest.levels):
        if problem := _find_obstacle(nest, number):
            raise RefusalError(f"the loop at {level.place} {problem}")


def _has_called_before(frame: FrameType, statement: ast.stmt) -> bool:
    """Whether a call has ended before the current one began. Its result would be computed again, from later weights."""
    positions: Iterable[tuple[Any, ...]] = getattr(frame.f_code, "co_positions", tuple)()
    line, _, column, _ = next(islice(positions, frame.f_lasti // 2, None), (None,) * 4)
    calls = (node for node in ast.walk(statement) if isinstance(node, ast.Call))
    return any((syntax.last_line(call), call.end_col_offset or 0) <= (line or 0, column or 0) for call in calls)


def _find_obstacle(nest: Nest, number: int) -> str | None:
    loop = nest.levels[number].loop
    if loop.body[0].lineno in syntax.header_lines(loop):
        return "has its body on the line of its header"
    if not isinstance(loop, ast.For):
        return None
    header = nest.headers[number]
    assigned = syntax.stored_names(loop.body)
    targets = syntax.stored_names([loop.target])
    if number + 1 < len(nest.levels) and (reused := targets & assigned):
        return f"assigns its own variable {min(reused)} again"
    stored = (node for node in ast.walk(loop) if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store))
    changed = (header.variables & (assigned | targets)) | (header.attributes & {node.attr for node in stored})
    if number and changed:
        return f"changes {min(changed)}, on which its header depends"
    return header.obstacle(is_outermost=not number)


def _is_inside(loop: syntax.Loop, line: int | None) -> bool:
    """A few instructions have no line."""
    return line is None or loop.lineno <= line <= syntax.last_line(loop.body[-1])


def _values_of(target: ast.expr, variables: Mapping[str, Any]) -> list[Any]:
    if isinstance(target, ast.Name):
        return [variables.get(target.id)]
    if isinstance(target, ast.Attribute):
        return [getattr(_values_of(target.value, variables)[0], target.attr, None)]
    if isinstance(target, ast.Starred):
        return _values_of(target.value, variables)
    if isinstance(target, (ast.Tuple, ast.List)):
        return [value for part in target.elts for value in _values_of(part, variables)]
    raise RefusalError(f"the loop in line {target.lineno} assigns {ast.unparse(target)}")


def keys_of(loops: Iterable[tuple[FrameType, syntax.Loop]]) -> set[LoopKey]:
    return {(id(frame), loop) for frame, loop in loops}
