"""Tells from a source file what each variable is used for, which separates training state from a sum for the log.

A value *flows* into whatever is assigned from it, into the parameters to which it is passed, and into the result of a
function that returns it. The order of the lines is not considered.
"""

import ast
from collections import defaultdict
from itertools import permutations
from typing import Final, NamedTuple


class Symbol(NamedTuple):
    scope: str
    """The function of a local variable, the class for `self`, or "" for a global."""
    path: str
    """As the walk writes it, such as `state[best]`. A function's name stands for its result."""


TRAINING: Final = Symbol("", "<training>")
"""Stands for a call of `backward()`, and for the settings in an optimizer's `param_groups`."""
ORDERINGS: Final = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


class FileUses(ast.NodeVisitor):
    def __init__(self, tree: ast.AST) -> None:
        self.flows: dict[Symbol, set[Symbol]] = defaultdict(set)
        self.compared: set[Symbol] = set()
        """What is compared by size with another variable, as in `accuracy > best`."""
        self.opponents: dict[Symbol, set[Symbol]] = defaultdict(set)
        """For each of those, what is on the other side."""
        self.copied_from: dict[Symbol, set[Symbol]] = defaultdict(set)
        """What is assigned to each without any arithmetic, as in `best = accuracy` or `best = max(best, accuracy)`."""
        self.conditions: list[tuple[range, set[Symbol]]] = []
        """For each `if`, its lines, and what it tests. Likewise for the lines that an early exit skips."""
        self.orderings: list[tuple[range, set[Symbol], set[Symbol]]] = []
        """For each comparison in an `if`: some lines, what is the lower side there, and what the higher."""
        self.computed_from: dict[Symbol, set[Symbol]] = defaultdict(set)
        """What is assigned to each with arithmetic."""
        self._class = ""
        self._result = Symbol("", "")
        self._scope_by_name: dict[str, str] = {}
        self._param_groups: set[Symbol] = set()
        self.visit(tree)

    def generic_visit(self, node: ast.AST) -> None:
        for block in (getattr(node, "body", None), getattr(node, "orelse", None)):
            if isinstance(block, list):
                self._add_early_exits(block)
        super().generic_visit(node)

    def _add_early_exits(self, block: list[ast.stmt]) -> None:
        """The lines after `if error >= best: return` are its `else`, for each tested variable that they replace."""
        for index, statement in enumerate(block[:-1]):
            if not isinstance(statement, ast.If) or not exits_early(statement):
                continue
            rest = block[index + 1 :]
            if any(map(_trains, rest)):  # it skips a step, as for a loss far above the previous one
                continue
            replaced: set[Symbol] = set()
            for assignment in (later for later in rest if isinstance(later, ast.Assign)):
                targets = set[Symbol]().union(*map(self._symbols_in, assignment.targets))
                replaced |= targets - self._symbols_in(assignment.value)
            self.conditions.append((_lines_of(rest), replaced & self._symbols_in(statement.test)))
            self._add_orderings(statement.test, rest, holds=False)

    def _add_orderings(self, test: ast.expr, block: list[ast.stmt], *, holds: bool) -> None:
        """Note which side of each comparison is the lower in a block that runs if the test `holds`, or if it fails."""
        match test:
            case ast.BoolOp(values=parts):
                for part in parts:
                    self._add_orderings(part, block, holds=holds)
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                self._add_orderings(operand, block, holds=not holds)
            case ast.Compare(left=left, ops=[operator], comparators=[right]) if isinstance(operator, ORDERINGS):
                lower, higher = (left, right) if isinstance(operator, (ast.Lt, ast.LtE)) == holds else (right, left)
                self.orderings.append((_lines_of(block), self._symbols_in(lower), self._symbols_in(higher)))

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        outer_class = self._class
        self._class = node.name
        self.generic_visit(node)
        self._class = outer_class

    def visit_FunctionDef(self, node: ast.FunctionDef) -> None:
        outer = (self._result, self._scope_by_name)
        parameters = [parameter.arg for parameter in (*node.args.posonlyargs, *node.args.args)]
        if parameters[:1] == ["self"]:
            self._result = Symbol(self._class, f"self.{node.name}")
            del parameters[0]
        else:
            self._result = Symbol("", node.name)
        for position, name in enumerate(parameters):
            self.flows[Symbol(node.name, str(position))].add(Symbol(node.name, name))

        self._scope_by_name = self._scope_by_name | dict.fromkeys(local_names(node), node.name)
        self.generic_visit(node)
        self._result, self._scope_by_name = outer

    def visit_Return(self, node: ast.Return) -> None:
        self._flow(node, self._result)
        self.generic_visit(node)

    def visit_For(self, node: ast.For) -> None:
        self._assign(node.target, node.iter)
        if _has_param_groups(node.iter):
            self._param_groups |= self._symbols_in(node.target)
        self.generic_visit(node)

    def visit_If(self, node: ast.If) -> None:
        self.conditions.append((_lines_of([node]), self._symbols_in(node.test)))
        self._add_orderings(node.test, node.body, holds=True)
        if node.orelse:
            self._add_orderings(node.test, node.orelse, holds=False)
        self.generic_visit(node)

    def visit_Assign(self, node: ast.Assign) -> None:
        for target in node.targets:
            self._assign(target, node.value)
        self.generic_visit(node)

    def visit_AugAssign(self, node: ast.AugAssign | ast.AnnAssign) -> None:
        if node.value is not None:
            self._assign(node.target, node.value)
        self.generic_visit(node)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        self.visit_AugAssign(node)

    def visit_Compare(self, node: ast.Compare) -> None:
        sides = [self._symbols_in(side) for side in (node.left, *node.comparators)]
        if isinstance(node.ops[0], ORDERINGS) and all(sides):
            self.compared.update(*sides)
            for side, other_side in permutations(sides, 2):
                for symbol in side:
                    self.opponents[symbol] |= other_side
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        match node.func:
            case ast.Attribute(attr="backward"):
                self._flow(node, TRAINING)
            case ast.Attribute(value=items, attr="append"):
                self._assign(items, node)
            case ast.Name(id=function) | ast.Attribute(value=ast.Name(id="self"), attr=function):
                for position, argument in enumerate(node.args):
                    self._flow(argument, Symbol(function, str(position)))
                for keyword in node.keywords:
                    self._flow(keyword.value, Symbol(function, keyword.arg or ""))
        self.generic_visit(node)

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        match target:
            case ast.Tuple(elts=targets) | ast.List(elts=targets):
                values = value.elts if isinstance(value, ast.Tuple) else [value] * len(targets)
                for pair in zip(targets, values, strict=False):
                    self._assign(*pair)
            case ast.Subscript(value=group) if _has_param_groups(group) or self._symbol(group) in self._param_groups:
                self._flow(value, TRAINING)
            case _ if symbol := self._symbol(target):
                self._flow(value, symbol)
                has_arithmetic = any(isinstance(part, ast.BinOp) for part in ast.walk(value))
                origins = self.computed_from if has_arithmetic else self.copied_from
                origins[symbol] |= self._symbols_in(value)
            case ast.Subscript(value=container, slice=index):
                self._assign(container, value)
                self._assign(container, index)

    def _flow(self, value: ast.AST, target: Symbol) -> None:
        for symbol in self._symbols_in(value):
            self.flows[symbol].add(target)

    def _symbols_in(self, node: ast.AST) -> set[Symbol]:
        return {symbol for part in ast.walk(node) if (symbol := self._symbol(part))}

    def _symbol(self, node: ast.AST) -> Symbol | None:
        match node:
            case ast.Name(id="self"):
                return Symbol(self._class, "self")
            case ast.Name(id=name):
                return Symbol(self._scope_by_name.get(name, ""), name)
            case ast.Attribute(value=value, attr=name) if holder := self._symbol(value):
                return Symbol(holder.scope, f"{holder.path}.{name}")
            case ast.Subscript(value=value, slice=ast.Constant(value=str(key))) if holder := self._symbol(value):
                return Symbol(holder.scope, f"{holder.path}[{key}]")
        return None


def exits_early(node: ast.If) -> bool:
    return isinstance(node.body[-1], (ast.Return, ast.Continue))


def _trains(statement: ast.stmt) -> bool:
    methods = (node.func for node in ast.walk(statement) if isinstance(node, ast.Call))
    return any(isinstance(method, ast.Attribute) and method.attr in {"backward", "step"} for method in methods)


def _lines_of(block: list[ast.stmt]) -> range:
    return range(block[0].lineno, (block[-1].end_lineno or block[-1].lineno) + 1)


def _has_param_groups(node: ast.expr) -> bool:
    return any(isinstance(part, ast.Attribute) and part.attr == "param_groups" for part in ast.walk(node))


def local_names(function: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> set[str]:
    names = set()
    for node in ast.walk(function):
        match node:
            case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                names.add(name)
    shared = [node.names for node in function.body if isinstance(node, (ast.Global, ast.Nonlocal))]
    return names.difference(*shared)
