"""Lists where and how a source file assigns each variable, attribute and item with a constant key."""

import ast
import linecache
import sys
import warnings
from collections import defaultdict
from enum import Enum, auto
from functools import cache
from typing import Final, NamedTuple


class Form(Enum):
    INCREMENT = auto()
    """`n += 1` or `n = n + 1`."""
    CALL = auto()
    """`n = train_epoch(n)`."""
    UPDATE = auto()
    """Any other value that is computed from the old one, as in `n %= 10` or `ema[key] = 0.9 * ema[key] + weight`."""
    CONSTANT = auto()
    LOOP_TARGET = auto()
    OTHER = auto()


FROM_OLD_VALUE: Final = frozenset({Form.INCREMENT, Form.CALL, Form.UPDATE})


class Assignment(NamedTuple):
    form: Form
    file: str
    function: str
    """Such as `main` or `<module>`."""
    owner: str | None
    """For an attribute of `self`, the name of the method's class."""
    is_shared: bool
    """The function declares the name `global` or `nonlocal`."""
    loops: tuple[range, ...]
    """The lines of the function's loops around the assignment, the outermost first."""
    line: int
    branch_end: int
    """The last line of the branch of an `if` that has the assignment, if there is one."""

    def always_precedes(self, other: "Assignment") -> bool:
        is_same_function = (self.file, self.function) == (other.file, other.function)
        return is_same_function and self.line <= other.line <= self.branch_end


class FileAssignments(ast.NodeVisitor):
    """What one file assigns. It is empty if the file cannot be parsed."""

    def __init__(self, file: str) -> None:
        self.variables: dict[str, list[Assignment]] = defaultdict(list)
        self.members: dict[str, list[Assignment]] = defaultdict(list)
        """Attributes and items by their last name, which is `step` for both `state.step` and `state["step"]`."""
        self.divisors: set[str] = set()
        """The attributes by which another attribute is divided, as in `self.total / self.count`."""
        self.locals_lines: set[int] = set()
        """The lines that call `locals()`, and may keep its result."""
        self._file = file
        self._function = "<module>"
        self._class: str | None = None
        self._shared: set[str] = set()
        self._loops: tuple[range, ...] = ()
        self._branch_end = sys.maxsize

        text = "".join(linecache.getlines(file))
        self.is_known = bool(text)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Python has shown those of this file already
                self.visit(ast.parse(text))
        except (SyntaxError, ValueError, RecursionError):  # such as after an edit
            self.is_known = False

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        outer_class = self._class
        self._class = node.name
        self.visit_FunctionDef(node)
        self._class = outer_class

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> None:
        outer = (self._function, self._shared, self._loops)
        self._function = node.name
        self._shared = set()
        self._loops = ()
        self.generic_visit(node)
        self._function, self._shared, self._loops = outer

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> None:
        self.visit_FunctionDef(node)

    def visit_Global(self, node: ast.Global) -> None:
        self._shared.update(node.names)

    def visit_Nonlocal(self, node: ast.Nonlocal) -> None:
        self._shared.update(node.names)

    def visit_For(self, node: ast.For | ast.While) -> None:
        self._loops += (range(node.lineno, (node.end_lineno or node.lineno) + 1),)
        if isinstance(node, ast.For):
            self._add(node.target, Form.LOOP_TARGET)
        self.generic_visit(node)
        self._loops = self._loops[:-1]

    def visit_While(self, node: ast.While) -> None:
        self.visit_For(node)

    def visit_If(self, node: ast.If) -> None:
        self.visit(node.test)
        outer_end = self._branch_end
        for branch in (node.body, node.orelse):
            for statement in branch:
                self._branch_end = branch[-1].end_lineno or outer_end
                self.visit(statement)
        self._branch_end = outer_end

    def visit_Assign(self, node: ast.Assign) -> None:
        for target in node.targets:
            self._add_value(target, node.value)
        self.generic_visit(node)

    def visit_AnnAssign(self, node: ast.AnnAssign | ast.NamedExpr) -> None:
        if node.value is not None:
            self._add_value(node.target, node.value)
        self.generic_visit(node)

    def visit_NamedExpr(self, node: ast.NamedExpr) -> None:
        self.visit_AnnAssign(node)

    def visit_AugAssign(self, node: ast.AugAssign) -> None:
        self._add(node.target, Form.INCREMENT if isinstance(node.op, ast.Add) else Form.UPDATE)
        self.generic_visit(node)

    def visit_BinOp(self, node: ast.BinOp) -> None:
        if isinstance(node.op, ast.Div) and isinstance(node.left, ast.Attribute):
            self.divisors.update(part.attr for part in ast.walk(node.right) if isinstance(part, ast.Attribute))
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        if _is_call_of_locals(node):
            self.locals_lines.add(node.lineno)
        self.generic_visit(node)

    def visit_keyword(self, node: ast.keyword) -> None:
        if node.arg or not _is_call_of_locals(node.value):  # `**locals()` passes on only a copy
            self.generic_visit(node)

    def _add_value(self, target: ast.expr, value: ast.expr) -> None:
        if isinstance(target, (ast.Tuple, ast.List)):
            values = value.elts if isinstance(value, ast.Tuple) else [value] * len(target.elts)
            for pair in zip(target.elts, values, strict=False):
                self._add_value(*pair)
        elif isinstance(value, ast.Constant):
            self._add(target, Form.CONSTANT)
        elif not _reads(value, target):
            self._add(target, Form.OTHER)
        elif isinstance(value, ast.Call):
            self._add(target, Form.CALL)
        elif isinstance(value, ast.BinOp) and isinstance(value.op, ast.Add):
            self._add(target, Form.INCREMENT)
        else:
            self._add(target, Form.UPDATE)

    def _add(self, target: ast.expr, form: Form) -> None:
        assignment = Assignment(
            form,
            self._file,
            self._function,
            owner=None,
            is_shared=False,
            loops=self._loops,
            line=target.lineno,
            branch_end=self._branch_end,
        )
        match target:
            case ast.Tuple(elts=targets) | ast.List(elts=targets):
                for inner in targets:
                    self._add(inner, form)
            case ast.Name(id=name):
                self.variables[name].append(assignment._replace(is_shared=name in self._shared))
            case ast.Attribute(value=ast.Name(id="self"), attr=name):
                self.members[name].append(assignment._replace(owner=self._class))
            case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
                self.members[name].append(assignment)
            case ast.Subscript(value=container) if form in FROM_OLD_VALUE:
                self._add(container, Form.UPDATE)


@cache
def source_of(file: str) -> FileAssignments:
    return FileAssignments(file)


def _reads(value: ast.expr, target: ast.expr) -> bool:
    text = ast.unparse(target)
    return any(type(part) is type(target) and ast.unparse(part) == text for part in ast.walk(value))


def _is_call_of_locals(node: ast.expr) -> bool:
    match node:
        case ast.Call(func=ast.Name(id="locals" | "vars"), args=[]):
            return True
    return False
