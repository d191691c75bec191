"""Finds the nest around an optimizer's step, and refuses one that a restart could not enter again.

The *nest* is the loop that takes the training steps, together with the loops around it, in whatever functions.

A restart enters it again by evaluating each loop's *header*, the expression after `in`, and skipping to the saved
iteration. Each loop is a *level*, and level 0 is the outermost. To *refuse* is to raise RefusalError, after which zrun
leaves the resume to the script.
"""

import ast
import sys
from collections.abc import Callable, Collection, Iterable
from types import CodeType, FrameType
from typing import Final

from zrun.capture.refusal import RefusalError
from zrun.capture.script import frames, headers, pending, syntax
from zrun.capture.script.nest import Level, Nest
from zrun.capture.script.own_code import OwnCode
from zrun.watch.process.own_modules import is_user_module

_IGNORED_PACKAGES: Final = frozenset({"zrun", "torch", *sys.stdlib_module_names})
_COMPREHENSIONS_AND_LAMBDA: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp, ast.Lambda)
LoopKey = tuple[int, syntax.Loop]
"""A loop, with the id of the frame that runs it."""


def loops_around(innermost: FrameType) -> list[tuple[FrameType, syntax.Loop]]:
    """Return the loops on the stack, the outermost first. Those of torch, zrun and Python itself do not count."""
    loops: list[tuple[FrameType, syntax.Loop]] = []
    for frame in frames.callers(innermost):
        module = frames.module_of(frame)
        is_foreign = module.partition(".")[0] in _IGNORED_PACKAGES and not is_user_module(module)
        # Generated code, with a file name such as "<string>", has no source in which to look for loops.
        if is_foreign or frame.f_code.co_filename.startswith("<"):
            continue
        scope = syntax.source_of(frame.f_code.co_filename).scope_of(frame.f_code)
        if scope is not None:
            loops[:0] = [(frame, loop) for loop in syntax.loops_at(scope, frame.f_lineno)]
    return loops


def find_nest(
    innermost: FrameType, around_backward: Collection[LoopKey], reads_loader: Callable[[CodeType, range], bool]
) -> tuple[Nest, FrameType] | None:
    """Return the nest around an optimizer's step and the step loop's frame, or None if the step is in no loop.

    The candidates are the loops on the stack that also enclosed `backward()`, which `around_backward` lists. The step
    loop is the outermost candidate whose header reads from a DataLoader, or else the innermost candidate.
    `reads_loader` tells that from a header's lines. Raises RefusalError if the nest could not be entered again.
    """
    loops = loops_around(innermost)
    # This drops a loop such as `for optimizer in optimizers: optimizer.step()`, which is only a part of one step.
    if around_backward:
        loops = [(frame, loop) for frame, loop in loops if (id(frame), loop) in around_backward]
    if not loops:
        return None

    loader_loops = ((frame, loop) for frame, loop in loops if reads_loader(frame.f_code, syntax.header_lines(loop)))
    step_frame, step_loop = next(loader_loops, loops[-1])
    # The package that has the step loop counts as the script's own code. `stack` has only the frames of such code.
    own = OwnCode(frames.module_of(step_frame).partition(".")[0])
    stack = own.frames(step_frame)

    levels = []
    for frame, loop in loops[: loops.index((step_frame, step_loop)) + 1]:
        source = syntax.source_of(frame.f_code.co_filename)
        # A library's loop around the whole nest is ignored. A library's loop inside the nest is refused.
        if frame in stack:
            levels.append(Level(stack.index(frame), frames.module_of(frame), source, loop))
        elif levels:
            raise RefusalError(f"the loop at {syntax.describe_line(source.file, loop.lineno)} belongs to a library")
    if not levels:
        raise RefusalError(f"the training loop in {step_frame.f_code.co_filename} is not part of a module")
    nest = Nest(own, levels, [_current_call(frame) for frame in stack[:-1]])
    _check(nest, stack)
    return nest, step_frame


def _current_call(frame: FrameType) -> tuple[syntax.SourceFile, ast.stmt]:
    """Return the statement with which an outer frame has called the next. Raises RefusalError."""
    source = syntax.source_of(frame.f_code.co_filename)
    place = syntax.describe_line(source.file, frame.f_lineno)
    scope = source.scope_of(frame.f_code)
    if scope is None:
        raise RefusalError(f"{place} calls the training loop from code that is not a plain function of that file")

    call = syntax.statements_at(scope, frame.f_lineno)[-1]  # the innermost statement at this line

    # `[train(epoch) for epoch in range(9)]` is a loop that a restart cannot enter again. Before Python 3.12, it has a
    # frame of its own, which is refused above. Since then, it shows only in the statement's syntax.
    repeating = (node for node in ast.walk(call) if isinstance(node, _COMPREHENSIONS_AND_LAMBDA))
    calls_inside = (inner for node in repeating for inner in ast.walk(node) if isinstance(inner, ast.Call))
    if sys.version_info >= (3, 12) and any(inner.lineno == frame.f_lineno for inner in calls_inside):
        raise RefusalError(f"{place} may call the training loop from a comprehension")
    return source, call


def _check(nest: Nest, stack: list[FrameType]) -> None:
    """Raise RefusalError if a restart could not come back to this place in the nest."""
    if frames.module_of(stack[0]) != "__main__":
        raise RefusalError(f"the loop at {nest.levels[0].place} does not run in the script's main thread")
    for frame in stack:
        is_import = frame.f_code.co_name == "<module>" and frame is not stack[0]
        if is_import or frames.is_generator_frame(frame):
            place = syntax.describe_line(frame.f_code.co_filename, frame.f_lineno)
            raise RefusalError(f"{place} trains {'during an import' if is_import else 'inside a generator'}")

    # This refuses values that are in no variable, like the result of `evaluate()` in `log(evaluate(), train())`.
    pending.check(nest, stack)
    for number, level in enumerate(nest.levels):
        if problem := _find_obstacle(nest, number, stack[level.depth]):
            raise RefusalError(f"the loop at {level.place} {problem}")


def _find_obstacle(nest: Nest, number: int, frame: FrameType) -> str | None:
    """Return why the loop of level `number` could not be entered again, as the end of a sentence, or None."""
    loop = nest.levels[number].loop
    # zrun goes by line numbers to tell whether the script is in a loop's header or in its body.
    if loop.body[0].lineno in syntax.header_lines(loop):
        return "has its body on the line of its header"
    if not isinstance(loop, ast.For):
        return None  # the remaining checks concern an iterator, and a `while` loop has none
    if hidden := headers.find_hidden_iterator(loop, frame.f_globals | frames.variables_of(frame)):
        return f"uses itertools.{hidden}(), whose position cannot be seen"

    header = nest.headers[number]
    assigned_in_body = syntax.stored_names(loop.body)
    loop_variables = syntax.stored_names([loop.target])
    encloses_step_loop = number + 1 < len(nest.levels)
    # A restart recognizes the saved iteration by the loop's variables, so they must keep the header's values.
    if encloses_step_loop and (reused := loop_variables & assigned_in_body):
        return f"assigns its own variable {min(reused)} again"

    assigned_attributes = (
        node for node in ast.walk(loop) if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    )
    changed = (header.variables & (assigned_in_body | loop_variables)) | (
        header.attributes & {node.attr for node in assigned_attributes}
    )
    # A restart evaluates an inner header with the saved variables, as in `for i in range(n): n -= 1`.
    if number > 0 and changed:
        return f"changes {min(changed)}, on which its header depends"

    # `header.generators` are the script's own generator functions, as in `for lr in schedule():`. Nothing counts the
    # iterations of such a loop, unless enumerate() or zip() adds a counter.
    if encloses_step_loop and header.generators and header.calls.isdisjoint({"enumerate", "zip"}):
        return f"draws from {min(header.generators)}(); assign that to a variable, and use enumerate()"
    return header.obstacle(is_outermost=number == 0)


def keys_of(loops: Iterable[tuple[FrameType, syntax.Loop]]) -> set[LoopKey]:
    return {(id(frame), loop) for frame, loop in loops}
