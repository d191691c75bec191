"""Parses the methods that use an attribute, so that `markers` and `clocks` can tell what the attribute is for.

The functions below answer questions about the syntax trees. No code of the script is run.
"""

import ast
import inspect
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, fields, is_dataclass
from types import FunctionType
from typing import Any, Final, TypeGuard

from zrun.state.audit.usage import functions_of, names_in

_INSERTS: Final = frozenset({"add", "append", "appendleft", "setdefault"})


@dataclass(frozen=True, slots=True)
class Method:
    function: Any
    tree: ast.AST

    @property
    def body(self) -> list[ast.stmt]:
        return next((node.body for node in ast.walk(self.tree) if isinstance(node, ast.FunctionDef)), [])


class MethodSource:
    """Parses each function once, when it is first needed. Functions whose source is unavailable are skipped."""

    def __init__(self) -> None:
        self._parsed: dict[FunctionType, Method | None] = {}

    def methods_mentioning(self, kind: type, attribute: str) -> list[Method]:
        """Return the methods of a class and of its bases that mention `attribute`."""
        members = (member for base in kind.__mro__ for member in vars(base).values())
        users = (function for member in members for function in functions_of(member) if attribute in names_in(function))
        return [method for function in users if (method := self._parse_cached(function)) is not None]

    def set_by_constructor(self, kind: Any) -> set[str]:
        """Return the attributes that every new instance of a class gets."""
        if is_dataclass(kind):
            return {field.name for field in fields(kind) if field.init}
        constructor = self.parse(kind.__init__)
        statements = constructor.body if constructor is not None else []
        chains = [chain_of(target) for statement in statements for target in targets_of(statement)]
        # Python stores `self.__x` under another name than the source shows, so such attributes are left out.
        return {
            chain[1] for chain in chains if len(chain) == 2 and chain[0] == "self" and not chain[1].startswith("__")
        }

    def parse(self, member: Any) -> Method | None:
        """Return the function behind a method, property or decorator, with its tree."""
        functions = list(functions_of(member))
        # Prefer the outermost function that was defined under the method's name. A decorator's wrapper only copies
        # `__name__`, and its code keeps a name such as "wrapper".
        named = (function for function in functions if function.__code__.co_name == function.__name__)
        return self._parse_cached(next(named, functions[-1])) if functions else None

    def _parse_cached(self, function: FunctionType) -> Method | None:
        if function not in self._parsed:
            try:
                source = inspect.getsource(function.__code__)
                # A method's source is indented, so it parses only inside a block. Removing the indentation instead
                # would fail if a string of several lines reaches further left.
                tree = ast.parse(f"if True:\n{textwrap.indent(source, ' ')}")
                self._parsed[function] = Method(function, tree)
            except (OSError, TypeError, SyntaxError):
                self._parsed[function] = None
        return self._parsed[function]


def chain_of(node: ast.AST) -> list[str]:
    """Return the names in an expression: `self.meters[key].update` gives ["self", "meters", "update"].

    An attribute of something unnamed, as in `f().x`, gives ["", "x"]. Any other expression gives [].
    """
    if isinstance(node, ast.Name):
        return [node.id]
    if isinstance(node, ast.Attribute):
        return [*(chain_of(node.value) or [""]), node.attr]
    if isinstance(node, ast.Subscript):
        return chain_of(node.value)
    return []


def is_own(node: ast.AST, attribute: str) -> bool:
    """Whether the expression is `self.attribute`, or an item of it."""
    return chain_of(node) == ["self", attribute]


def targets_of(node: ast.AST) -> list[ast.AST]:
    """Return what a statement assigns to, with tuples taken apart."""
    targets: list[ast.AST] = []
    if isinstance(node, ast.Assign):
        targets += node.targets
    elif isinstance(node, (ast.AugAssign, ast.AnnAssign, ast.NamedExpr)):
        targets.append(node.target)
    for target in targets:  # grows during the iteration
        if isinstance(target, (ast.Tuple, ast.List)):
            targets += target.elts
    return [target for target in targets if not isinstance(target, (ast.Tuple, ast.List))]


def inputs_of(tree: ast.AST, expression: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of an expression, and of those from which the function `tree` computes its variables.

    A subtraction is yielded without its operands: `time.time() - start` is a duration, and no reading of a clock.
    """
    nodes = [expression]
    variables: set[str] = set()
    for node in nodes:  # grows during the iteration
        yield node
        if isinstance(node, ast.Name) and node.id not in variables:
            variables.add(node.id)
            nodes += [value for target, value in assignments(tree) if chain_of(target) == [node.id]]
        elif not is_difference(node):
            nodes += ast.iter_child_nodes(node)


def is_difference(node: ast.AST) -> TypeGuard[ast.BinOp]:
    return isinstance(node, ast.BinOp) and isinstance(node.op, ast.Sub)


def assignments(tree: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    """Yield each target and the expression that goes into it, also by a call such as `append`."""
    for node in ast.walk(tree):
        value = getattr(node, "value", None)
        if isinstance(value, ast.AST):
            yield from ((target, value) for target in targets_of(node))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _INSERTS:
            yield from ((node.func.value, argument) for argument in node.args)
