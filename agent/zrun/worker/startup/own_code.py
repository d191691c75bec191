"""Decides whether the user's code may have changed a library before the script imported another one.

The import record cannot see a patched attribute. So once the script has imported a module of the user's, a standby
preloads a library only if all of the user's code up to that import is *plain*: nothing but imports, definitions, and
assignments to its own names. That includes the script itself, which could call into those modules.

The rank only notes how far each file has run (`OwnCodeTracker`). The standby reads the source (`is_plain`), and judges
all branches, since the next attempt may take another.

A call could do anything. It is plain only as a part of such a statement, and only if both the function and its
positional arguments come from the standard library or from literals, as in `logger = logging.getLogger(__name__)`.
A decorator is a call too, but may also be one of torch's.
"""

import ast
import builtins
import functools
import os
import sys
import warnings
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

from zrun.watch.process import own_modules

_RUN_BY_NAME: Final = frozenset({"eval", "exec", "runpy", "unittest"})
"""The parts of the standard library that run or patch whatever a string names."""
_CALLED_BY_PYTHON: Final = frozenset({"__init_subclass__", "__set_name__", "__class_getitem__"})
"""The methods that the definition of another class calls."""


class Executed(NamedTuple):
    """How far a file's top level has run."""

    file: str
    version: str
    line: int | None
    """None for a module that has ended."""

    def is_current(self) -> bool:
        return _version(self.file) == self.version


def _version(file: str) -> str:
    try:
        status = os.stat(file)  # noqa: PTH116 - called for each import
    except OSError:
        return ""
    return f"{status.st_size}:{status.st_mtime_ns}"


class OwnCodeTracker:
    """Follows the script and the user's modules from one outermost import to the next."""

    def __init__(self) -> None:
        self._latest: tuple[str, Sequence[str] | None] | None = None
        self._running: dict[str, int] = {}
        self._first_version = functools.cache(_version)

    def advance(self, module: str, path: Sequence[str] | None) -> list[Executed]:
        """Return what has run since the last call. `module` is about to be imported from the finder's `path`."""
        ended = [*self._running]
        if self._latest is not None and (latest_file := users_file(*self._latest)):
            ended.append(latest_file)
        self._latest = module, path
        self._running = _running_lines()
        lines: dict[str, int | None] = {**dict.fromkeys(ended), **self._running}
        return [Executed(file, self._first_version(file), line) for file, line in lines.items()]


def users_file(name: str, path: Sequence[str] | None) -> str | None:
    """Return the file of a module that the script has imported from the finder's `path`, if it is the user's."""
    file = own_modules.file_of(name)
    # A module whose import has failed is not in sys.modules, but has run up to its error.
    if name not in sys.modules and (spec := PathFinder.find_spec(name, path)):
        file = spec.origin
    return file if file and own_modules.is_user_file(file) else None


def _running_lines() -> dict[str, int]:
    """Return the current line of the script, and of each module of the user's that is being imported."""
    # While `-m` imports the script's package, `__main__` is still zrun's.
    has_started = getattr(sys.modules["__main__"], "__package__", None) != "zrun.worker"
    script = own_modules.file_of("__main__") if has_started else None
    lines = {script: sys.maxsize} if script else {}  # another thread cannot tell the script's line
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - a finder gets no other hint
    while frame is not None:
        file = frame.f_globals.get("__file__") if frame.f_code.co_name == "<module>" else None
        if file and (file == script or own_modules.is_user_file(file)):
            lines[file] = frame.f_lineno or sys.maxsize
        frame = frame.f_back
    return lines


def is_plain(executed: Executed, user_packages: Collection[str]) -> bool:
    """Whether the file is unchanged, and plain as far as it has run. `user_packages` may shadow standard ones."""
    tree = _parse(executed.file)
    if tree is None or not executed.is_current():
        return False
    # Python calls a module's `__getattr__` for another module's import statement.
    if any(isinstance(node, ast.FunctionDef) and node.name == "__getattr__" for node in tree.body):
        return False
    return _Scope(executed.line, sys.stdlib_module_names - {*user_packages, *_RUN_BY_NAME}).are_plain(tree.body)


def _parse(file: str) -> ast.Module | None:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return ast.parse(Path(file).read_bytes())
    except (OSError, SyntaxError, ValueError, RecursionError):  # such as a compiled module
        return None


@dataclass
class _Scope:
    """Judges the statements of a module or a class in their order, and tracks where its names come from."""

    last_line: int | None
    standard_packages: Collection[str]
    origins: dict[str, str] = field(default_factory=dict)
    """For each bound name: "standard", "torch" or "other". A literal counts as standard."""

    def are_plain(self, statements: Iterable[ast.stmt]) -> bool:
        return all(self._is_plain(node) for node in statements if _first_line(node) <= (self.last_line or sys.maxsize))

    def _is_plain(self, node: ast.stmt) -> bool:
        match node:
            case ast.Import() | ast.ImportFrom():
                self._bind_imports(node)
                return True
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                return self._is_plain_function(node)
            case ast.ClassDef():
                return self._is_plain_class(node)
            case ast.Assign() | ast.AnnAssign():
                return self._is_plain_assignment(node)
            case ast.If() if self.last_line is None and ast.unparse(node.test) == "__name__ == '__main__'":
                return self.are_plain(node.orelse)
            case ast.If():
                return self._has_plain_calls(node.test) and self.are_plain([*node.body, *node.orelse])
            case ast.Try():
                handlers = [statement for handler in node.handlers for statement in handler.body]
                return self.are_plain([*node.body, *handlers, *node.orelse, *node.finalbody])
            case ast.Pass() | ast.Expr(ast.Constant()) | ast.Raise() | ast.Assert():
                return self._has_plain_calls(node)
        return type(node).__name__ == "TypeAlias"  # from Python 3.12

    def _is_plain_function(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
        is_plain = self._are_plain_decorators(node.decorator_list) and self._has_plain_calls(node.args, node.returns)
        is_property = [*map(ast.unparse, node.decorator_list)] == ["property"]  # its setter is a standard decorator
        self._bind(node.name, "standard" if is_property else "other")
        return is_plain and node.name not in _CALLED_BY_PYTHON

    def _is_plain_class(self, node: ast.ClassDef) -> bool:
        metaclasses = [keyword.value for keyword in node.keywords if keyword.arg == "metaclass"]
        is_plain = (
            self._are_plain_decorators([*node.decorator_list, *metaclasses])
            and self._has_plain_calls(*node.bases, *node.keywords)
            and _Scope(self.last_line, self.standard_packages, {**self.origins}).are_plain(node.body)
        )
        self._bind(node.name, "other")
        return is_plain

    def _is_plain_assignment(self, node: ast.Assign | ast.AnnAssign) -> bool:
        targets = node.targets if isinstance(node, ast.Assign) else [node.target]
        parts = [part for target in targets for part in ast.walk(target)]
        if any(isinstance(part, ast.Attribute | ast.Subscript) for part in parts) or not self._has_plain_calls(node):
            return False
        if node.value is not None:
            origin = "standard" if self._origins(node.value) <= {"standard"} else "other"
            for part in parts:
                if isinstance(part, ast.Name):
                    self._bind(part.id, origin)
        return True

    def _are_plain_decorators(self, decorators: Iterable[ast.expr]) -> bool:
        for decorator in decorators:
            call = decorator if isinstance(decorator, ast.Call) else ast.Call(decorator, [], [])
            is_known = self._origins(call.func) <= {"standard", "torch"}
            if not is_known or not self._has_plain_calls(*call.args, *call.keywords):
                return False
        return True

    def _has_plain_calls(self, *nodes: ast.AST | None) -> bool:
        for node in nodes:
            if node is None or isinstance(node, ast.Lambda):
                continue
            if isinstance(node, ast.Call) and not self._origins(node.func, *node.args) <= {"standard"}:
                return False
            # All preloaded libraries appear there at once, so code that looks at it could tell.
            if isinstance(node, ast.Attribute) and ast.unparse(node) == "sys.modules":
                return False
            if not self._has_plain_calls(*ast.iter_child_nodes(node)):
                return False
        return True

    def _origins(self, *nodes: ast.AST) -> set[str]:
        """Return the origins of all names in these expressions."""
        names = {part.id for node in nodes for part in ast.walk(node) if isinstance(part, ast.Name)}
        built_in = {*vars(builtins), "__file__"} - _RUN_BY_NAME
        return {self.origins.get(name, "standard" if name in built_in else "other") for name in names}

    def _bind_imports(self, node: ast.Import | ast.ImportFrom) -> None:
        for alias in node.names:
            module = alias.name if isinstance(node, ast.Import) else "." * node.level + (node.module or "")
            package = module.partition(".")[0]
            origin = "torch" if package == "torch" else "other"
            name = alias.asname or alias.name.partition(".")[0]
            self._bind(name, "standard" if package in self.standard_packages else origin)

    def _bind(self, name: str, origin: str) -> None:
        """A name that branches bind in different ways may be either."""
        self.origins[name] = origin if self.origins.get(name, origin) == origin else "other"


def _first_line(node: ast.stmt) -> int:
    return min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
