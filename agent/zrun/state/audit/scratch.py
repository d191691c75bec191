"""Finds attributes that a class always overwrites before it reads them, from the source of its methods.

Such a scratch value carries nothing from one step to the next. Whatever is unclear counts as a read of the old value.

After `self.noise.normal_()`, reading `self.noise` is *fresh*. In `self.total = self.total + loss`, the read is *stale*.
An attribute is scratch if it has fresh reads and no stale ones, and zrun then does not warn that it is unsaved.
"""

import ast
import inspect
import textwrap
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from zrun.state.audit.usage import code_of, usage_of

_OVERWRITES: Final = frozenset({"fill_", "copy_", "zero_", "normal_", "uniform_", "random_", "bernoulli_"})
_METADATA: Final = frozenset({"shape", "size", "numel", "ndim", "dim", "dtype", "device"})
_CALLED_FROM_OUTSIDE: Final = frozenset({"forward", "step", "__call__"})
_BRANCHES: Final = (ast.If, ast.IfExp)
_MAY_NOT_RUN: Final = (
    *(ast.For, ast.While, ast.Try, ast.Match, ast.FunctionDef),
    *(ast.BoolOp, ast.Lambda, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp),
)
_Overwritten = frozenset[str]
"""The *places* that have been overwritten on every path so far: "x" for `self.x`, or "x[i]" for `self.x[i]`."""


@lru_cache(maxsize=1024)
def is_scratch(kind: type, attribute: str, *, tensor: bool) -> bool:
    """Whether the class reads the attribute only after overwriting it.

    A test such as `self.noise is None` usually decides whether to allocate memory. So it counts as a read only if the
    attribute is no `tensor`, and no write is in place, as `self.buffers[i].zero_()` is.
    """
    try:
        methods = _methods(kind, attribute)
    except (OSError, TypeError, SyntaxError):  # there is no source, or a library uses the attribute too
        return False

    flow = _AttributeFlow(attribute, methods)
    # Start from each method that outside code may call, with nothing overwritten yet. A method that the class calls
    # itself is taken for a helper. Only calls in `overrides[-1]`, the most derived version, are sure to be made.
    called_by_class = {
        name for overrides in methods.values() for node in ast.walk(overrides[-1]) if (name := _called_method(node))
    }
    entry_points = methods.keys() - (called_by_class - _CALLED_FROM_OUTSIDE)
    for name in entry_points:  # the other methods are followed from their callers
        for method in methods[name]:
            flow.visit_method(method, frozenset())
    return flow.fresh_reads > 0 and not flow.stale_reads and (tensor or flow.in_place or not flow.has_stale_test)


def _methods(kind: type, attribute: str) -> dict[str, list[ast.AST]]:
    """The user's methods by name, those of base classes first. Raises TypeError if a library uses the attribute."""
    methods: dict[str, list[ast.AST]] = {}
    for base in reversed(kind.__mro__):
        for name, member in vars(base).items():
            # `__init__` is left out, because it runs before the first step and so carries nothing between steps.
            codes = [code for code in code_of(member) if name != "__init__"]
            if codes and base in usage_of(kind).user_classes:
                # `codes` also has the functions nested in the method, which its source includes already.
                outermost = [code for code in codes if code.co_name == codes[0].co_name]
                methods.setdefault(name, []).extend(
                    ast.parse(textwrap.dedent(inspect.getsource(code))).body[0] for code in outermost
                )
            elif any(attribute in code.co_names for code in codes):
                raise TypeError
    return methods


def _own_attribute(node: ast.AST) -> str | None:
    """Return "x" if the node is `self.x`, and otherwise None."""
    own = isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "self"
    return node.attr if own else None  # type: ignore[attr-defined]


def _called_method(node: ast.AST) -> str | None:
    return _own_attribute(node.func) if isinstance(node, ast.Call) else None


def _is_everything(index: ast.AST) -> bool:
    return ast.unparse(index) in {":", "...", "()"}


class _AttributeFlow:
    """Follows one attribute through methods in the order of evaluation, and into the methods that they call.

    Each visit takes what has been overwritten before a node, and returns what has been after it. A read of an
    overwritten place counts as *fresh*, and any other as *stale*. After a branch, only what both sides have overwritten
    remains.
    """

    def __init__(self, attribute: str, methods: dict[str, list[ast.AST]]) -> None:
        self._attribute = attribute
        self._methods = methods
        self._running: list[ast.AST] = []
        """The call stack of the methods being followed, which stops a recursion."""
        self._aliases: dict[str, str] = {}
        """The current method's locals that stand for the attribute, as after `noise = self.noise`."""
        self._returns: list[_Overwritten] = []
        """What was overwritten at each `return` of the current method."""
        self._results: dict[tuple[ast.AST, _Overwritten], _Overwritten] = {}
        """Caches the results of `visit_method`."""
        self.fresh_reads = self.stale_reads = 0
        self.in_place = False
        """Whether some write goes into the existing value, as `copy_`, `out=` and `[:] =` do."""
        self.has_stale_test = False
        """Whether the old value is compared with None, or asked for its shape or the like."""

    def visit_method(self, method: ast.AST, overwritten: _Overwritten) -> _Overwritten:
        """Follow one method, and return what is overwritten at all its exits."""
        if method in self._running:
            return overwritten
        if (method, overwritten) not in self._results:
            callers_state = (self._aliases, self._returns)
            self._aliases = {}
            self._returns = []
            self._running.append(method)
            at_end = self._visit_all(ast.iter_child_nodes(method), overwritten)
            self._results[method, overwritten] = at_end.intersection(*self._returns)
            self._running.pop()
            self._aliases, self._returns = callers_state
        return self._results[method, overwritten]

    def _place(self, node: ast.AST) -> str | None:
        """Return the place that `node` names, such as "x" for `self.x.data[:]`, or None if it is not the attribute."""
        if _own_attribute(node) == self._attribute:
            return self._attribute
        if isinstance(node, ast.Name):
            return self._aliases.get(node.id)
        if isinstance(node, ast.Attribute) and node.attr == "data":
            return self._place(node.value)
        if isinstance(node, ast.Subscript) and (whole := self._place(node.value)):
            return whole if _is_everything(node.slice) else f"{whole}[{ast.unparse(node.slice)}]"
        return None

    def _visit_all(self, nodes: Iterable[ast.AST], overwritten: _Overwritten) -> _Overwritten:
        for node in nodes:
            overwritten = self._visit(node, overwritten)
        return overwritten

    def _visit(self, node: Any, overwritten: _Overwritten) -> _Overwritten:
        """Count the node if it reads the attribute, and otherwise look inside it."""
        if place := self._place(node):
            # Overwriting "x" has also overwritten "x[i]".
            if any(place == written or place.startswith(f"{written}[") for written in overwritten):
                self.fresh_reads += 1
            else:
                self.stale_reads += 1
        elif isinstance(node, ast.Attribute) and node.attr in _METADATA and self._place(node.value):
            self.has_stale_test |= self._attribute not in overwritten  # `self.noise.shape` does not read the content
        elif self._attribute in (getattr(node, "attr", None), getattr(node, "value", None)):
            self.stale_reads += 1  # `other.noise`, or the string in getattr(self, "noise")
        elif isinstance(node, ast.Compare) and ast.unparse(node).endswith((" is None", " is not None")):
            # `self.noise is None` does not read the content either.
            if self._place(node.left):
                self.has_stale_test |= self._attribute not in overwritten
            else:
                overwritten = self._visit_all(ast.iter_child_nodes(node), overwritten)
        else:
            overwritten = self._visit_compound(node, overwritten)
        return overwritten

    def _visit_compound(self, node: Any, overwritten: _Overwritten) -> _Overwritten:
        """Visit the parts of a node, in the order and on the paths in which they run."""
        if isinstance(node, ast.Assign):
            return self._visit_assign(node, overwritten)
        if isinstance(node, ast.Call):
            return self._visit_call(node, overwritten)

        if isinstance(node, _BRANCHES):
            overwritten = self._visit(node.test, overwritten)
            if_true, if_false = (
                self._visit_all(branch if isinstance(branch, list) else [branch], overwritten)
                for branch in (node.body, node.orelse)
            )
            return if_true & if_false
        if isinstance(node, _MAY_NOT_RUN):
            # Its reads count, but later code cannot rely on its writes.
            for _, part in ast.iter_fields(node):
                parts = part if isinstance(part, list) else [part]
                self._visit_all([child for child in parts if isinstance(child, ast.AST)], overwritten)
            return overwritten
        overwritten = self._visit_all(ast.iter_child_nodes(node), overwritten)
        if isinstance(node, ast.Return):
            self._returns.append(overwritten)
        return overwritten

    def _visit_assign(self, node: ast.Assign, overwritten: _Overwritten) -> _Overwritten:
        first = node.targets[0]
        # `noise = self.noise` reads no content, and only gives the attribute a second name.
        if len(node.targets) == 1 and isinstance(first, ast.Name) and self._place(node.value) == self._attribute:
            self._aliases[first.id] = self._attribute
            return overwritten

        overwritten = self._visit(node.value, overwritten)
        for target in node.targets:
            if isinstance(target, ast.Name):
                if target.id in self._aliases:
                    self.stale_reads += 1  # an alias that is assigned again can no longer be followed
            elif place := self._place(target):
                if isinstance(target, ast.Subscript) and _is_everything(target.slice):
                    self.in_place = True
                overwritten |= {place}
            else:
                overwritten = self._visit(target, overwritten)
        return overwritten

    def _visit_call(self, node: ast.Call, overwritten: _Overwritten) -> _Overwritten:
        """Visit a call. It may overwrite a place, as in `self.x.copy_(y)` or `out=self.x`, or enter another method."""
        function = node.func
        written = None
        inputs: list[ast.AST] = [function, *node.args]
        if isinstance(function, ast.Attribute) and function.attr in _OVERWRITES:
            written = self._place(function.value)
            if written:
                inputs = list(node.args)  # the `self.x` in `self.x.copy_(y)` is not a read
        for keyword in node.keywords:
            if keyword.arg == "out" and (place := self._place(keyword.value)):
                written = place
            else:
                inputs.append(keyword.value)

        overwritten = self._visit_all(inputs, overwritten)
        if written:
            self.in_place = True
            return overwritten | {written}

        # For `self.helper()`, follow every version of that method, and keep what all of them have overwritten.
        called = self._methods.get(_called_method(node) or "", [])
        results = [self.visit_method(method, overwritten) for method in called]
        return frozenset.intersection(*results) if results else overwritten
