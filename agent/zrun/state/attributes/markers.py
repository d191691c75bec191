"""Judges *markers*, attributes that say "this was done", by reading what the script does when they say otherwise.

In `if not self.ready: ...; self.ready = True`, the flag must be restored if the work has changed what zrun saves, such
as a learning rate. It must not be if the work was lost with the process, such as a hook. If the source does not tell
which, the flag is restored and reported.
"""

import ast
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Any, Final, NamedTuple

from zrun.state.attributes.effects import Effects, executed_nodes
from zrun.state.attributes.method_source import (
    MethodSource,
    assignments,
    chain_of,
    inputs_of,
    is_difference,
    is_own,
    targets_of,
)
from zrun.state.data.object_access import attributes_of

_ORDERINGS: Final = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


class Verdict(Enum):
    STATE = "restore it"
    PROCESS = "leave it to the new process"
    UNSURE = "restore it, and report that"


class _GuardedWork(NamedTuple):
    """Statements that run or not, depending on a test of the marker."""

    test: ast.AST
    statements: list[ast.stmt]
    always_sets_marker: bool
    """False if the marker is set only in a nested block, such as a further `if`."""


def judge_marker(owner: Any, attribute: str, source: MethodSource, effects: Effects) -> Verdict:
    """Decide about a plain attribute whose saved value differs from the one that the new process has.

    Pass a new `effects`. It collects the work that the attribute guards, and then tells what that work changes.
    """
    methods = source.methods_mentioning(type(owner), attribute)

    # A special case: the attribute says how far a progress bar has been drawn. Unless the bar is saved too, the new
    # process has a new bar at 0, so the attribute must start over with it.
    for method in methods:
        for bar in _bars_drawn_from(method.tree, attribute):
            if not effects.is_state(attributes_of(owner).get(bar)):
                return Verdict.PROCESS

    tests: list[ast.AST] = []
    depends_only_on_marker = False
    for method in methods:
        for work in _find_guarded_work(method.tree, attribute):
            tests.append(work.test)
            has_other_condition = isinstance(work.test, ast.BoolOp)  # as in `if not self.done and step == 100`
            if work.always_sets_marker and not has_other_condition:
                depends_only_on_marker = True
            effects.add(work.statements, method, owner, skipped=attribute)

    if effects.changes_process_state:
        # The restart has lost this work, so it should run again. That is safe only if the work cannot change the saved
        # state a second time, and if no other code needs the attribute's saved value.
        reads = sum(_count_reads(method.tree, attribute) for method in methods)
        has_other_readers = reads != sum(_count_reads(test, attribute) for test in tests)
        if has_other_readers or effects.changes_saved_state or effects.has_unknown_effect:
            return Verdict.UNSURE
        return Verdict.PROCESS

    # Without zrun, a resumed script would repeat work that depends on the marker alone. Restoring the marker prevents
    # that, which deserves a report if we cannot tell what the work does.
    if effects.has_unknown_effect and depends_only_on_marker:
        return Verdict.UNSURE
    return Verdict.STATE


def _bars_drawn_from(tree: ast.AST, attribute: str) -> Iterator[str]:
    """Yield "bar" for each call like `self.bar.update(step - self.attribute)`."""
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        match chain_of(call.func):
            case ["self", bar, "update" | "advance"]:
                if any(is_difference(node) and is_own(node.right, attribute) for node in inputs_of(tree, call)):
                    yield bar


def _find_guarded_work(tree: ast.AST, attribute: str) -> Iterator[_GuardedWork]:
    """Yield the work that depends on each test of the marker.

    It recognizes three forms:

        if not self.done:      if self.done:       if not self.done:
            work()                 return              work()
            self.done = True   work()              self.done = True
                               self.done = True
    """
    for node, following in _if_statements(tree):
        if not _tests_marker(node.test, attribute):
            continue

        leaves_early = isinstance(node.body[-1], (ast.Return, ast.Continue))
        branches = [node.body, node.orelse, following if leaves_early else []]
        # In the first two forms, the work is the branch that sets the marker. `executed_nodes` includes the nested
        # blocks, whereas `branch` itself has only the top-level statements.
        marking_branches = [branch for branch in branches if _any_sets(executed_nodes(branch), attribute)]
        for branch in marking_branches:
            yield _GuardedWork(node.test, branch, always_sets_marker=_any_sets(branch, attribute))
        # In the third form, the marker is set after the `if`.
        if not marking_branches and _any_sets(following, attribute):
            yield _GuardedWork(node.test, node.body, always_sets_marker=True)


def _if_statements(tree: ast.AST) -> Iterator[tuple[ast.If, list[ast.stmt]]]:
    """Yield each `if`, with the statements that follow it in its block."""
    for parent in ast.walk(tree):
        for block in (getattr(parent, name, None) for name in ("body", "orelse")):
            statements = block if isinstance(block, list) else []
            for index, node in enumerate(statements):
                if isinstance(node, ast.If):
                    yield node, statements[index + 1 :]


def _tests_marker(test: ast.AST, attribute: str) -> bool:
    """Whether `test` reads the attribute as a marker. An attribute in a test like `loss < self.best` is no marker."""
    for node in ast.walk(test):
        is_ordering = isinstance(node, ast.Compare) and any(isinstance(operator, _ORDERINGS) for operator in node.ops)
        if is_ordering and _count_reads(node, attribute):
            return False
    return _count_reads(test, attribute) > 0


def _count_reads(tree: ast.AST, attribute: str) -> int:
    """Count the reads of `self.attribute`, including those through `getattr` and `hasattr`."""
    count = 0
    # To Python, `self.seen.add(name)` loads `self.seen`. Here it counts as a write.
    written = {id(target) for target, _ in assignments(tree)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
            count += is_own(node, attribute) and id(node) not in written
        elif isinstance(node, ast.Call) and chain_of(node.func) in (["getattr"], ["hasattr"]):
            count += any(
                isinstance(argument, ast.Constant) and argument.value == attribute for argument in node.args[1:2]
            )
    return count


def _any_sets(nodes: Iterable[ast.AST], attribute: str) -> bool:
    return any(_sets(node, attribute) for node in nodes)


def _sets(node: ast.AST, attribute: str) -> bool:
    """Whether the statement assigns the marker, or adds to it as a set. `self.count += 1` does not qualify."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        return chain_of(node.value.func) == ["self", attribute, "add"]
    return not isinstance(node, ast.AugAssign) and any(is_own(target, attribute) for target in targets_of(node))
