"""Finds statements in the script's source, and names them in a way that survives edits elsewhere in the file."""

import ast
import functools
import hashlib
import io
import symtable
from collections.abc import Iterable, Iterator
from importlib.util import decode_source
from pathlib import Path
from types import CodeType
from typing import Final

from zrun.capture.refusal import RefusalError
from zrun.state.audit.usage import nested_code

Loop = ast.For | ast.While
FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_SCOPES: Final = (*FUNCTIONS, ast.ClassDef)
_ORDER_INDEPENDENT_CALLS: Final = frozenset(
    {"add", "update", "discard", "remove", "clear", "len", "sorted", "min", "max"}
)
"""The methods and functions whose effect does not depend on the order of a set."""


class SourceFile:
    """One file as it was first read. Get it from `source_of`."""

    def __init__(self, file: str) -> None:
        self.file = file
        with io.open_code(file) as stream:
            self.text = decode_source(stream.read())
        self.tree = ast.parse(self.text, file)
        self._codes = set(nested_code(compile(self.text, file, "exec", dont_inherit=True)))

        self._scopes: dict[tuple[str, int], ast.AST] = {("<module>", 1): self.tree}
        for node in ast.walk(self.tree):
            if isinstance(node, FUNCTIONS):
                # The `co_firstlineno` of a decorated function is the line of its first decorator.
                first_line = min(part.lineno for part in (node, *node.decorator_list))
                self._scopes[node.name, first_line] = node

    def add_rewritten(self, code: CodeType) -> None:
        """Accept code that was compiled from this source with its loops edited."""
        self._codes.update(nested_code(code))

    def scope_of(self, code: CodeType) -> ast.AST | None:
        """Return the module or function that `code` was compiled from, or None if this text did not produce it."""
        return self._scopes.get((code.co_name, code.co_firstlineno)) if code in self._codes else None

    @functools.cached_property
    def globals_of_functions(self) -> frozenset[str]:
        """The global names that any function or class in the file mentions."""
        tables = list(symtable.symtable(self.text, self.file, "exec").get_children())
        names: set[str] = set()
        for table in tables:  # grows during the iteration
            tables += table.get_children()
            names.update(symbol.get_name() for symbol in table.get_symbols() if symbol.is_global())
        return frozenset(names)

    @functools.cached_property
    def nonlocally_assigned_names(self) -> frozenset[str]:
        """The variables that some function of the file may assign from outside their scope."""
        declarations = (node for node in ast.walk(self.tree) if isinstance(node, (ast.Global, ast.Nonlocal)))
        return frozenset(name for node in declarations for name in node.names)

    def may_iterate_over(self, name: str) -> bool:
        """Whether the file uses a variable or attribute with this name in a way that could show a set's order."""
        return any(
            name in {getattr(node, "id", None), getattr(node, "attr", None)} and not _ignores_order(parent, node)
            for parent in ast.walk(self.tree)
            for node in ast.iter_child_nodes(parent)
        )

    def name_of(self, statement: ast.stmt) -> str:
        """Name a statement as DIGEST:INDEX:COUNT. The first of two identical loops in the file is `DIGEST:0:2`."""
        content = ast.dump(statement)
        equal = [node for node in ast.walk(self.tree) if type(node) is type(statement) and ast.dump(node) == content]
        return f"{_digest(content)}:{equal.index(statement)}:{len(equal)}"

    def find(self, name: str) -> ast.stmt | None:
        """Invert `name_of`. Return None if that statement was edited, or if a copy of it was added or removed."""
        digest, index, count = name.split(":")
        statements = (
            node for node in ast.walk(self.tree) if isinstance(node, ast.stmt) and not isinstance(node, _SCOPES)
        )
        equal = [statement for statement in statements if _digest(ast.dump(statement)) == digest]
        return equal[int(index)] if len(equal) == int(count) else None


def _ignores_order(parent: ast.AST, use: ast.AST) -> bool:
    """Return whether this use of a set cannot show its order, as in `seen.add(x)`, `len(seen)` or `x in seen`."""
    if isinstance(parent, ast.Attribute):
        return parent.attr in _ORDER_INDEPENDENT_CALLS
    if isinstance(parent, ast.Call):
        return ast.unparse(parent.func) in _ORDER_INDEPENDENT_CALLS
    return isinstance(parent, ast.Compare) or isinstance(getattr(use, "ctx", None), ast.Store)


@functools.cache
def source_of(file: str) -> SourceFile:
    """Return the source of a file. Raises RefusalError if it has none."""
    try:
        return SourceFile(file)
    except (OSError, SyntaxError, ValueError) as error:
        raise RefusalError(f"the source of {file} cannot be read ({error})") from None


def inner_statements(node: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements directly inside a node, also those of its handlers and cases."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        elif isinstance(child, (ast.ExceptHandler, ast.match_case)):
            yield from inner_statements(child)


def statements_at(scope: ast.AST, line: int) -> list[ast.stmt]:
    """Return the statements of one scope that cover a line, the outer ones first."""
    statements = []
    for statement in inner_statements(scope):
        if statement.lineno <= line <= last_line(statement):
            statements.append(statement)
            if not isinstance(statement, _SCOPES):
                statements += statements_at(statement, line)
    return statements


def loops_at(scope: ast.AST, line: int) -> list[Loop]:
    """Return the loops of one scope that have the line in their header or body, the outer ones first."""
    loops = (statement for statement in statements_at(scope, line) if isinstance(statement, (ast.For, ast.While)))
    # A line after the body is in the loop's `else` clause, which does not repeat.
    return [loop for loop in loops if line <= last_line(loop.body[-1])]


def last_line(node: ast.stmt | ast.expr) -> int:
    return node.end_lineno or node.lineno


def header_of(loop: Loop) -> ast.expr:
    return loop.iter if isinstance(loop, ast.For) else loop.test


def header_lines(loop: Loop) -> range:
    return range(loop.lineno, last_line(header_of(loop)) + 1)


def stored_names(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the variables that these nodes may bind. Those of comprehensions and inner functions do not count."""
    names: set[str] = set()
    for node in nodes:
        if isinstance(node, _SCOPES):
            names.add(node.name)
        elif isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
            names.add(node.id)
        elif not isinstance(node, ast.comprehension):
            names |= stored_names(ast.iter_child_nodes(node))
    return names


def describe_line(file: str, line: int) -> str:
    return f"{Path(file).name}:{line}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]
