"""Lists where and how a source file assigns each variable, attribute and item with a constant key."""

import ast
import linecache
import sys
import warnings
from collections import defaultdict
from enum import Enum, auto
from functools import cache, cached_property
from typing import Final, NamedTuple

from zrun.state.audit.variables.uses import ORDERINGS, FileUses, exits_early, local_names


class Form(Enum):
    INCREMENT = auto()
    """`n += 1` or `n = n + 1`."""
    CALL = auto()
    """`n = train_epoch(n)`."""
    UPDATE = auto()
    """Any other value that is computed from the old one, as in `n %= 10` or `ema[key] = 0.9 * ema[key] + weight`."""
    PART = auto()
    """A write at a position that varies, as in `queue[start:end] = keys`."""
    SHIFT = auto()
    """A move within a tensor, as in `queue[8:] = queue[:-8].clone()`."""
    CONSTANT = auto()
    LOOP_TARGET = auto()
    OTHER = auto()


FROM_OLD_VALUE: Final = frozenset({Form.INCREMENT, Form.CALL, Form.UPDATE})
_OVERWRITING_METHODS: Final = frozenset(
    {"copy_", "set_", "fill_", "zero_"}
    | {"bernoulli_", "cauchy_", "exponential_", "geometric_", "log_normal_", "normal_", "random_", "uniform_"}
)
"""A tensor's in-place methods that ignore its old values: those that copy or fill, and those that draw numbers."""


class Assignment(NamedTuple):
    form: Form
    file: str
    function: str
    """Such as `main` or `<module>`."""
    owner: str | None
    """For an attribute of `self`, the name of the method's class."""
    is_shared: bool
    """The function declares the name `global` or `nonlocal`, or writes in place into a variable from outside."""
    loops: tuple[range, ...]
    """The lines of the function's loops around the assignment, the outermost first."""
    line: int
    branch_end: int
    """The last line of the branch of an `if` that has the assignment, if there is one."""
    tests_old_value: bool
    """It is under a condition such as `if accuracy > best` or `if center is None`."""
    is_in_place: bool
    """It writes into the value, as `center.lerp_(mean, 0.1)` does, and the name keeps its object."""

    def always_precedes(self, other: "Assignment") -> bool:
        is_same_function = (self.file, self.function) == (other.file, other.function)
        return is_same_function and self.line <= other.line <= self.branch_end


class FileAssignments(ast.NodeVisitor):
    """What one file assigns. It is empty if the file cannot be parsed."""

    def __init__(self, file: str) -> None:
        self.variables: dict[str, list[Assignment]] = defaultdict(list)
        self.members: dict[str, list[Assignment]] = defaultdict(list)
        """Attributes and items by their last name, which is `step` for both `state.step` and `state["step"]`."""
        self.calls: dict[str, list[Assignment]] = defaultdict(list)
        """By its last name, the places at which a function is called."""
        self.divisors: set[str] = set()
        """The attributes by which another attribute is divided, as in `self.total / self.count`."""
        self.locals_lines: set[int] = set()
        """The lines that call `locals()`, and may keep its result."""
        self._file = file
        self._function = "<module>"
        self._class: str | None = None
        self._shared: set[str] = set()
        self._locals: set[str] | None = None
        """None outside a function."""
        self._loops: tuple[range, ...] = ()
        self._branch_end = sys.maxsize
        self._tested: set[str] = set()
        """What the conditions around the current line compare, and those of the early exits before it."""
        self._tested_by_flag: dict[str, set[str]] = {}
        """The same for a line such as `is_best = accuracy > best`."""

        self._text = "".join(linecache.getlines(file))
        self.is_known = bool(self._text)
        try:
            self.visit(_parse(self._text))
        except (SyntaxError, ValueError, RecursionError):  # such as after an edit
            self.is_known = False

    @cached_property
    def uses(self) -> FileUses:
        return FileUses(_parse(self._text if self.is_known else ""))

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        outer_class = self._class
        self._class = node.name
        self.visit_FunctionDef(node)
        self._class = outer_class

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> None:
        outer = (self._function, self._shared, self._locals, self._loops, self._tested)
        self._function = node.name
        self._shared = set()
        self._locals = local_names(node)
        self._loops = ()
        self.generic_visit(node)
        self._function, self._shared, self._locals, self._loops, self._tested = outer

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
        outer_tested = self._tested
        self.generic_visit(node)
        self._loops = self._loops[:-1]
        self._tested = outer_tested

    def visit_While(self, node: ast.While) -> None:
        self.visit_For(node)

    def visit_If(self, node: ast.If) -> None:
        self.visit(node.test)
        outer_end = self._branch_end
        outer_tested = self._tested
        tested = outer_tested | self._tested_in(node.test)
        for branch in (node.body, node.orelse):
            self._tested = tested
            for statement in branch:
                self._branch_end = branch[-1].end_lineno or outer_end
                self.visit(statement)
        self._branch_end = outer_end
        self._tested = tested if exits_early(node) else outer_tested

    def _tested_in(self, condition: ast.expr) -> set[str]:
        tested: set[str] = set()
        for node in ast.walk(condition):
            if isinstance(node, ast.Name):
                tested.update(self._tested_by_flag.get(node.id, ()))
            elif isinstance(node, ast.Compare) and isinstance(node.ops[0], (*ORDERINGS, ast.Is)):
                tested.update(map(_last_name, ast.walk(node)))
        return tested

    def visit_Assign(self, node: ast.Assign) -> None:
        for target in node.targets:
            self._add_value(target, node.value)
            if isinstance(target, ast.Name) and isinstance(node.value, (ast.Compare, ast.BoolOp)):
                self._tested_by_flag[target.id] = self._tested_in(node.value)
        self.generic_visit(node)

    def visit_AnnAssign(self, node: ast.AnnAssign | ast.NamedExpr) -> None:
        if node.value is not None:
            self._add_value(node.target, node.value)
        self.generic_visit(node)

    def visit_NamedExpr(self, node: ast.NamedExpr) -> None:
        self.visit_AnnAssign(node)

    def visit_AugAssign(self, node: ast.AugAssign) -> None:
        self._add(node.target, Form.INCREMENT if isinstance(node.op, ast.Add) else Form.UPDATE)
        if _is_through_data(node.target):
            self._add_write(node.target, Form.UPDATE)
        self.generic_visit(node)

    def visit_BinOp(self, node: ast.BinOp) -> None:
        if isinstance(node.op, ast.Div) and isinstance(node.left, ast.Attribute):
            self.divisors.update(part.attr for part in ast.walk(node.right) if isinstance(part, ast.Attribute))
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        self.calls[_last_name(node.func)].append(self._describe(node, Form.OTHER))
        if _is_call_of_locals(node):
            self.locals_lines.add(node.lineno)
        match node.func:
            case ast.Attribute(value=receiver, attr="load_state_dict"):
                is_update = any(_reads(value, receiver) for value in node.args)
                self._add(receiver, Form.UPDATE if is_update else Form.OTHER, is_in_place=True)
            case ast.Attribute(value=receiver, attr=method) if _is_in_place(method):
                tensor = _written_tensor(receiver)
                is_update = method not in _OVERWRITING_METHODS or any(_reads(value, tensor) for value in node.args)
                self._add_write(receiver, Form.UPDATE if is_update else _form_of_write(receiver))
                if _last_name(receiver) == "init" and node.args:  # torch.nn.init
                    self._add(node.args[0], Form.OTHER, is_in_place=True)
        self.generic_visit(node)

    def visit_keyword(self, node: ast.keyword) -> None:
        if node.arg == "out":
            self._add(node.value, Form.OTHER, is_in_place=True)
        if node.arg or not _is_call_of_locals(node.value):  # `**locals()` passes on only a copy
            self.generic_visit(node)

    def _add_value(self, target: ast.expr, value: ast.expr) -> None:
        if _written_tensor(target) is not target:
            self._add_write(target, _form_of_assignment(target, value))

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

    def _add_write(self, target: ast.expr, form: Form) -> None:
        self._add(_written_tensor(target), form, is_in_place=True)

    def _describe(self, target: ast.expr, form: Form) -> Assignment:
        return Assignment(
            form,
            self._file,
            self._function,
            owner=None,
            is_shared=False,
            loops=self._loops,
            line=target.lineno,
            branch_end=self._branch_end,
            tests_old_value=_last_name(target) in self._tested,
            is_in_place=False,
        )

    def _add(self, target: ast.expr, form: Form, *, is_in_place: bool = False) -> None:
        assignment = self._describe(target, form)._replace(is_in_place=is_in_place)
        match target:
            case ast.Tuple(elts=targets) | ast.List(elts=targets):
                for inner in targets:
                    self._add(inner, form)
            case ast.Name(id=name):
                is_outer = is_in_place and self._locals is not None and name not in self._locals
                self.variables[name].append(assignment._replace(is_shared=is_outer or name in self._shared))
            case ast.Attribute(value=ast.Name(id="self"), attr=name):
                self.members[name].append(assignment._replace(owner=self._class))
            case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
                self.members[name].append(assignment)
            case ast.Subscript(value=container) if form in FROM_OLD_VALUE:
                self._add(container, Form.UPDATE)


@cache
def source_of(file: str) -> FileAssignments:
    return FileAssignments(file)


def _parse(text: str) -> ast.Module:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python has shown those of this file already
        return ast.parse(text)


def _last_name(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
    return ""


def _is_in_place(method: str) -> bool:
    return method.endswith("_") and not method.startswith("_")


def _written_tensor(target: ast.expr) -> ast.expr:
    """Return `queue` for `queue[:8]`, `queue.data` and `queue.mul_(2)`, which all share its memory."""
    match target:
        case ast.Subscript(value=tensor) if not _last_name(target):
            return _written_tensor(tensor)
        case ast.Attribute(value=tensor, attr="data"):
            return _written_tensor(tensor)
        case ast.Call(func=ast.Attribute(value=tensor, attr=method)) if _is_in_place(method):
            return _written_tensor(tensor)
    return target


def _is_through_data(target: ast.expr) -> bool:
    match target:
        case ast.Attribute(attr="data"):
            return True
        case ast.Subscript(value=tensor) | ast.Call(func=ast.Attribute(value=tensor)):
            return _is_through_data(tensor)
    return False


def _form_of_assignment(target: ast.expr, value: ast.expr) -> Form:
    """Classify an assignment to a tensor's items or `data`."""
    if not _reads(value, _written_tensor(target)):
        return _form_of_write(target)
    return Form.SHIFT if isinstance(target, ast.Subscript) and not _reads(value, target) else Form.UPDATE


def _form_of_write(target: ast.expr) -> Form:
    """Classify a write of new values into a tensor. `buffer[:count]` is overwritten, as it always begins at 0."""
    if not isinstance(target, ast.Subscript):
        return Form.OTHER
    indices = target.slice.elts if isinstance(target.slice, ast.Tuple) else [target.slice]
    starts = [index.lower if isinstance(index, ast.Slice) else index for index in indices]
    varies = any(isinstance(node, ast.Name) for start in starts if start for node in ast.walk(start))
    return Form.PART if varies else Form.OTHER


def _reads(value: ast.AST, target: ast.expr) -> bool:
    if type(value) is type(target) and ast.unparse(value) == ast.unparse(target):
        return True
    if isinstance(value, ast.Attribute) and value.attr in {"dtype", "device", "shape"}:  # these are not its values
        return False
    # In `mask = stack([resize(mask) for mask in masks])`, the comprehension has a `mask` of its own.
    loops: list[ast.comprehension] = getattr(value, "generators", [])
    if any(_reads(loop.target, target) for loop in loops):
        return _reads(loops[0].iter, target)
    return any(_reads(part, target) for part in ast.iter_child_nodes(value))


def _is_call_of_locals(node: ast.expr) -> bool:
    match node:
        case ast.Call(func=ast.Name(id="locals" | "vars"), args=[]):
            return True
    return False
