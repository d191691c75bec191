"""Checks that every value that the script's training loop needs is in a variable, since zrun saves only variables.

Python holds values outside any variable in two cases:

    history.append((evaluate(), train_epoch()))   # the result of evaluate(), while the epoch trains
    with swapped_weights(model): train_epoch()    # whatever the context manager keeps until its exit

Inside the epoch loop, a resume would compute them again, from the weights and variables of a later moment. So `check`
raises RefusalError, after which zrun leaves the resume to the script.

The *step loop* takes the training steps. The *nest* has that loop and those around it as its `levels`, outermost first.
Its `calls` lead to the step loop: one (source, running statement) for each frame but the last, which has that loop.
"""

import ast
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import FrameType
from typing import Any, Final

from zrun.capture.refusal import RefusalError
from zrun.capture.script import headers, syntax
from zrun.capture.script.nest import Nest

_CLOCK: Final = re.compile(r"time|perf_counter|monotonic|\bnow\b|\bEvent\b")


def check(nest: Nest, stack: list[FrameType]) -> None:
    """Raise RefusalError if a frame inside the outermost loop holds such a value.

    `stack` has the script's frames, and a *depth* is an index into it. With the epoch loop in `main`:

        depth   frame         running statement         scope that is examined
        0       the module    main()                    none, since it is outside all loops
        1       main          train_epoch()             the epoch loop
        2       train_epoch   for batch in loader: ...  the whole function
    """
    outermost = nest.levels[0]
    running_statements = [*nest.calls, (nest.levels[-1].source, nest.levels[-1].loop)]
    for depth in range(outermost.depth, len(stack)):
        source, statement = running_statements[depth]
        scope = outermost.loop if depth == outermost.depth else source.scope_of(stack[depth].f_code)
        assert scope is not None

        is_in_call = depth < len(nest.calls)  # true of all frames but the step loop's
        if is_in_call and (held := _held_value(stack[depth], source, scope, statement)):
            place = syntax.describe_line(source.file, statement.lineno)
            raise RefusalError(f"{place} holds {held} while it trains; assign that to a variable first")

        for enclosing in syntax.statements_at(scope, statement.lineno):
            items = enclosing.items if isinstance(enclosing, ast.With) else []
            for item in items:
                script_sources = nest.own.texts()
                if _computes_state(item, script_sources):
                    place = syntax.describe_line(source.file, enclosing.lineno)
                    raise RefusalError(f"the context manager at {place} keeps values that are in no variable")


def _held_value(frame: FrameType, source: syntax.SourceFile, scope: ast.AST, statement: ast.stmt) -> str | None:
    """Name a value that the statement has computed before its current call, and that may have changed since."""
    call_start = _current_position(frame)
    # Only an assignment's right side is examined. `total += train_epoch()` also holds the old `total`, but that value
    # stays in its variable, and so is saved, unless the call itself assigns it.
    root = statement.value if isinstance(statement, (ast.Assign, ast.AugAssign)) else statement
    changeable_names = _changeable_names(source, scope, statement)

    for node in _operands(root):
        # Only an operand that ends before the current call begins has been computed already.
        if (syntax.last_line(node), node.end_col_offset or 0) > call_start:
            continue
        if isinstance(node, ast.Call):
            return "the result of another call"
        # An attribute or an item, such as `stats.loss`, may always have changed.
        if not isinstance(node, ast.Name) or node.id in changeable_names:
            return ast.unparse(node)
    return None


def _changeable_names(source: syntax.SourceFile, scope: ast.AST, statement: ast.stmt) -> set[str]:
    """Return the variables for which a resume may read another value than the one that the statement holds.

        before = evaluate()              # a resume would run this again, with later weights
        gain = before - train_epoch()    # and so hold another `before`

    A later line does not count, since it runs only after the call has returned. A variable that a function assigns as
    a global or nonlocal always counts, since it can change during the call.
    """
    assignments = (node for node in ast.walk(scope) if isinstance(node, (ast.Assign, ast.AugAssign)))
    assigned_earlier = syntax.stored_names(node for node in assignments if node.lineno < statement.lineno)
    return {*assigned_earlier, *source.nonlocally_assigned_names}


def _current_position(frame: FrameType) -> tuple[int, int]:
    """Return the line and the column at which the frame's current expression begins, or zeros if they are unknown."""
    # Python 3.10 has no `co_positions`. There no operand counts as computed, so a held value goes unnoticed.
    positions: Iterable[tuple[Any, ...]] = getattr(frame.f_code, "co_positions", tuple)()
    instruction = frame.f_lasti // 2  # each takes two bytes
    position = next(islice(positions, instruction, None), None)
    if position is None:
        return 0, 0
    line, _end_line, column, _end_column = position
    return line or 0, column or 0


def _operands(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the calls and the values that are read. What is called, such as `history.append`, is no operand."""
    if isinstance(node, (ast.Call, ast.Name, ast.Attribute, ast.Subscript)):
        yield node
    for child in ast.iter_child_nodes(node):
        if isinstance(node, ast.Call) and child is node.func:
            # But it may contain a call, as in `get_log().append`.
            yield from (inner for inner in ast.walk(child) if isinstance(inner, ast.Call))
        else:
            yield from _operands(child)


def _computes_state(item: ast.withitem, texts: Mapping[str, str]) -> bool:
    """Return whether a `with` item creates a context manager of the script's that computes a value when entered.

    For example, it may keep `backup = copy(weights)` until its exit. A timer that only reads a clock does not count.
    `texts` has the source of each of the script's files.
    """
    if not isinstance(item.context_expr, ast.Call):
        return False

    name = headers.name_of_call(item.context_expr)
    # Collect the code that runs on entry. The name may be that of a @contextmanager function, or of a class.
    entering = list(_nodes_before_yield(name, texts))
    # A class is harmless in `with Manager() as manager`, because its attributes are saved through that variable.
    if item.optional_vars is None:
        entering += _nodes_of_entering_methods(name, texts)

    for node in entering:
        if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
            is_computed = not isinstance(node.value, (ast.Name, ast.Constant))
            if is_computed and not _CLOCK.search(ast.unparse(node.value)):
                return True
    return False


def _nodes_before_yield(name: str, texts: Mapping[str, str]) -> Iterator[ast.AST]:
    """Yield the statements before the first `yield` in the script's generator functions of this name."""
    for function in filter(headers.yields, headers.find_functions({name}, texts)):
        first_yield = min(node.lineno for node in ast.walk(function) if isinstance(node, (ast.Yield, ast.YieldFrom)))
        yield from (node for node in ast.walk(function) if isinstance(node, ast.stmt) and node.lineno < first_yield)


def _nodes_of_entering_methods(name: str, texts: Mapping[str, str]) -> Iterator[ast.AST]:
    """Yield the nodes of `__init__` and `__enter__` in the script's classes of this name."""
    for file, text in texts.items():
        if f"class {name}" not in text:
            continue
        for node in ast.walk(syntax.source_of(file).tree):
            if not isinstance(node, ast.ClassDef) or node.name != name:
                continue
            for method in node.body:
                if isinstance(method, ast.FunctionDef) and method.name in {"__init__", "__enter__"}:
                    yield from ast.walk(method)
