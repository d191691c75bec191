"""Finds the variables that may still be read at a point in a function. The others, such as logits, are not saved.

Such a variable is *live*. Before `loss = model(batch)`, `model` and `batch` are live, but `loss` is not, because its
old value is replaced without being read. The entry point is `live_at`, at the end.

The analysis works on the syntax tree, which changes less between versions of Python than bytecode does. In doubt, a
variable counts as live.
"""

import ast
import functools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from types import CodeType
from typing import Final

from zrun.capture.refusal import RefusalError
from zrun.capture.script import syntax

Names = frozenset[str]
_REFLECTION: Final = frozenset({"locals", "globals", "eval", "exec"})
"""Code that can reach one of these may read any variable."""


@dataclass(frozen=True, slots=True)
class _Exits:
    """What is live where `break`, `continue` and an exception lead."""

    broken: Names = frozenset()
    continued: Names = frozenset()
    raised: Names = frozenset()


class _LivenessFlow:
    """Works backwards through one scope, and notes what is live before each statement.

    Each method takes the variables that are live `after` its statements, and returns those that are live before them.
    If {loss, step} are live after `loss = model(batch)`, then {model, batch, step} are live before it.
    """

    def __init__(self, scope: ast.AST) -> None:
        self.live: dict[ast.stmt, Names] = {}
        self._block(list(syntax.inner_statements(scope)), frozenset(), _Exits())

    def _block(self, statements: Sequence[ast.stmt], after: Names, exits: _Exits) -> Names:
        for statement in reversed(statements):
            # Any statement may raise, so whatever an exception's handler reads is live before it.
            after = self._statement(statement, after, exits) | exits.raised
            # Loops and `finally` blocks are analysed more than once, so keep what earlier visits have found.
            self.live[statement] = self.live.get(statement, frozenset()) | after
        return after

    def _statement(self, node: ast.stmt, after: Names, exits: _Exits) -> Names:
        if isinstance(node, (ast.For, ast.While)):
            return self._loop(node, after, exits)
        if isinstance(node, ast.If):
            return reads(node.test) | self._block(node.body, after, exits) | self._block(node.orelse, after, exits)
        if isinstance(node, ast.With):
            header = reads(*node.items)
            # Under `contextlib.suppress`, an exception leads to the code after the block.
            may_swallow = "suppress" in ast.unparse(node.items)  # type: ignore[arg-type]
            inner = replace(exits, raised=exits.raised | after) if may_swallow else exits
            bound = _bound(item.optional_vars for item in node.items)
            return header | (self._block(node.body, after, inner) - bound)
        if isinstance(node, ast.Try):
            return self._try(node, after, exits)

        if isinstance(node, (ast.Break, ast.Continue)):
            return exits.broken if isinstance(node, ast.Break) else exits.continued
        if isinstance(node, (ast.Return, ast.Raise)):
            return reads(node)
        if isinstance(node, ast.Assign):
            return reads(node) | (after - _bound(node.targets))
        if isinstance(node, (*syntax.FUNCTIONS, ast.ClassDef)):
            return reads(node) | (after - {node.name})
        return self._unknown(node, after, exits)

    def _unknown(self, node: ast.stmt, after: Names, exits: _Exits) -> Names:
        """Handle any other statement, such as `match`, as if its inner statements could run in any order."""
        inside = [inner for inner in ast.walk(node) if isinstance(inner, ast.stmt) and inner is not node]
        live = reads(node) | after
        if inside:  # one of them may be a `break`, a `continue` or a `raise`
            live |= exits.broken | exits.continued | exits.raised
        self.live.update(dict.fromkeys(inside, live))
        return live

    def _loop(self, loop: syntax.Loop, after: Names, exits: _Exits) -> Names:
        """Go through the body until nothing more becomes live at the loop's *turn*, where each iteration begins.

        The *header* is the iterable of a `for`, which is read once before the loop, or the condition of a `while`.
        """
        is_for = isinstance(loop, ast.For)
        target = loop.target if isinstance(loop, ast.For) else None
        # At the turn, the loop may end and go to its `else`. A `while` reads its condition there. A `for` assigns to
        # its target, which may read a variable too, as in `for self.step in steps`.
        at_turn = self._block(loop.orelse, after, exits) | reads(target if is_for else syntax.header_of(loop))
        while True:
            in_body = self._block(loop.body, at_turn, replace(exits, broken=after, continued=at_turn))
            grown = at_turn | (in_body - _bound([target]))
            if grown == at_turn:
                return at_turn | reads(syntax.header_of(loop))
            at_turn = grown

    def _try(self, node: ast.Try, after: Names, exits: _Exits) -> Names:
        """Work backwards: through `finally`, with and without an exception, then the handlers, `else` and the body."""
        after = self._block(node.finalbody, after, exits)
        exits = replace(exits, raised=self._block(node.finalbody, exits.raised, exits))
        handled = exits.raised
        for handler in node.handlers:
            handled |= reads(handler.type) | self._block(handler.body, after, exits)
        return self._block(node.body, self._block(node.orelse, after, exits), replace(exits, raised=handled))


def reads(*nodes: ast.AST | None) -> Names:
    """Return the variables that must exist for these nodes to run."""
    names = set()
    for node in (inner for root in nodes if root is not None for inner in ast.walk(root)):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
            names.add(node.target.id)
        elif is_call_of_locals(node):
            names.add("locals")  # so that `vars()` counts as _REFLECTION too
    return frozenset(names)


def is_call_of_locals(node: ast.AST) -> bool:
    if not isinstance(node, ast.Call) or node.args:
        return False
    return isinstance(node.func, ast.Name) and node.func.id in {"locals", "vars"}


def _bound(targets: Iterable[ast.expr | None]) -> set[str]:
    """Return the variables that an assignment to these targets is sure to replace."""
    names: set[str] = set()
    for target in targets:
        if isinstance(target, ast.Name):
            names.add(target.id)
        elif isinstance(target, (ast.Tuple, ast.List)):
            names |= _bound(target.elts)
    return names


_flow_of: Final = functools.cache(_LivenessFlow)


@functools.cache
def live_at(code: CodeType, file: str, line: int, top_of: syntax.Loop | None = None) -> Names | None:
    """Return the live variables of a frame within `line`, or before the body of the loop `top_of`. None means all."""
    try:
        source = syntax.source_of(file)
    except RefusalError:
        return None
    if (scope := source.scope_of(code)) is None:
        return None

    if top_of is not None:
        current_statements = [top_of.body[0]]
    else:
        # Leave out a compound statement whose body has begun before this line, because its start has run already.
        covering = syntax.statements_at(scope, line)
        current_statements = [
            statement
            for statement in covering
            if not any(inner.lineno < line for inner in syntax.inner_statements(statement))
        ]
        # On a line such as `else:`, that leaves nothing, so fall back on the enclosing statements.
        current_statements = current_statements or covering

    flow = _flow_of(scope)
    # A closure may read its variables at any time.
    live = {*code.co_cellvars, *code.co_freevars}
    live.update(*(flow.live[statement] for statement in current_statements))

    # A resume evaluates the headers of the enclosing loops again.
    live |= reads(*map(syntax.header_of, syntax.loops_at(scope, line)))
    # The objects of the enclosing `with` statements have yet to be exited.
    blocks = (statement for statement in syntax.statements_at(scope, line) if isinstance(statement, ast.With))
    managers = [item for block in blocks for item in block.items]
    live |= reads(*(item.context_expr for item in managers)) | _bound(item.optional_vars for item in managers)

    # At the top level of a module, the variables are globals, which any function may read.
    if scope is source.tree:
        live |= source.globals_of_functions

    # Any variable may be live if the line has no statement, or if code such as `eval` can still run.
    return frozenset(live) if current_statements and _REFLECTION.isdisjoint(live) else None
