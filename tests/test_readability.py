"""Keeps three habits that make code hard to read out of the source. ruff has no rule for them."""

import ast

import pytest
from tests.support.repository import ROOT

VAGUE_NAMES = {"one", "found"}
VAGUE_NAME = "name this variable with a noun"
PACKED_ASSIGNMENT = "write one assignment per line"
PACKED_CONDITION = "use an if statement or a named function"


def bound_name(node):
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return node.id
    if isinstance(node, ast.arg):
        return node.arg
    if isinstance(node, ast.ExceptHandler | ast.MatchAs | ast.MatchStar):
        return node.name
    return None


def is_packed_assignment(node):
    """`a, b = x, y`, unless it is a swap, in which a target is also one of the values."""
    if not (isinstance(node, ast.Assign) and isinstance(node.value, ast.Tuple)):
        return False
    targets = {ast.unparse(part) for target in node.targets if isinstance(target, ast.Tuple) for part in target.elts}
    return bool(targets) and targets.isdisjoint(map(ast.unparse, node.value.elts))


def is_packed_condition(node):
    """A conditional expression that contains another, is looped over, or is a statement."""
    if isinstance(node, ast.IfExp):
        return any(isinstance(inner, ast.IfExp) for inner in ast.walk(node) if inner is not node)
    if isinstance(node, ast.For | ast.AsyncFor | ast.comprehension):
        return isinstance(node.iter, ast.IfExp)
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.IfExp)


def complaints(source):
    fields = set()  # a class's fields are no variables, and their names may be stored
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef):
            fields.update(statement.target for statement in node.body if isinstance(statement, ast.AnnAssign))
        elif bound_name(node) in VAGUE_NAMES and node not in fields:
            yield node.lineno, VAGUE_NAME
        elif is_packed_assignment(node):
            yield node.lineno, PACKED_ASSIGNMENT
        elif is_packed_condition(node):
            yield getattr(node, "iter", node).lineno, PACKED_CONDITION


def test_the_source_is_free_of_them():
    paths = [path for root in ("runner", "agent", "dashboard") for path in (ROOT / root).rglob("*.py")]
    assert paths
    assert [f"{path}:{line}: {advice}" for path in paths for line, advice in complaints(path.read_text())] == []


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("[one for one in ranks]", [VAGUE_NAME]),
        ("lambda found: 0", [VAGUE_NAME]),
        ("class Note:\n    found: int", []),
        ("a, b = x, y", [PACKED_ASSIGNMENT]),
        ("a, b = b, a", []),
        ("pending, self.queue = self.queue, []", []),
        ("a, b = pair", []),
        ("a = b if c else d if e else f", [PACKED_CONDITION]),
        ("for a in b if c else d: pass", [PACKED_CONDITION]),
        ("[a for a in (b if c else d)]", [PACKED_CONDITION]),
        ("a() if b else c()", [PACKED_CONDITION]),
        ("a = b if c else d", []),
    ],
)
def test_each_habit_is_recognized(source, expected):
    assert [advice for _, advice in complaints(source)] == expected
