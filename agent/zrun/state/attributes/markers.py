"""Judges attributes that say "this was done", by reading what the script does when they say otherwise.

In `if not self.ready: ...; self.ready = True`, the flag must be restored if the work has changed what zrun saves, such
as a learning rate. It must not be if the work was lost with the process, such as a hook. If the source does not tell
which, the flag is restored and reported.
"""

import ast
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from types import FunctionType
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from zrun.state.attributes.attributes import Attributes, is_stateful
from zrun.state.attributes.method_source import (
    Method,
    MethodSource,
    assignments,
    chain_of,
    inputs_of,
    is_difference,
    is_own,
    targets_of,
)
from zrun.state.data.walker import CONTAINERS, attributes_of, is_generator
from zrun.watch.objects.digests import SCALARS, is_array
from zrun.watch.process.own_modules import is_user_module

_REGISTERS: Final = re.compile(r"register_\w*hook")
_CHANGES_STATE: Final = re.compile(
    r"\w*[^_]_|train|eval|to|step|zero_grad|backward|add_param_group|load_state_dict|(un)?freeze\w*|reset\w*"
    r"|update\w*|append|extend|add|clear|pop|remove|discard|manual_seed|all_reduce|broadcast|init\w*weights"
)
"""Calls that change what zrun saves. The first alternative matches torch's in-place methods, such as `copy_`."""
_LEAVES_NO_TRACE: Final = re.compile(
    r"print|_?log\w*|debug|info|warn\w*|error|rank_zero\w*|add_(scalar|text|image|histogram|figure|graph)s?|write\w*"
    r"|flush|close|_?save\w*|dump|touch|mkdir|makedirs|sleep|kill|raise_signal|barrier|wait\w*|synchronize|collect"
    r"|empty_cache|set_(description|postfix)"
)
"""Calls that produce output or wait, so it does not matter to the training whether they run again."""
_ADVANCES_BAR: Final = frozenset({"update", "advance"})
_DATA: Final = re.compile(r"\w*(dataset|dataloader|sampler)")
_ORDERINGS: Final = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)
_MAX_FOLLOWED_FUNCTIONS: Final = 16
_UNKNOWN: Final = object()


class Verdict(Enum):
    STATE = "restore it"
    PROCESS = "leave it to the new process"
    UNSURE = "restore it, and report that"


@dataclass
class _Effects:
    """What some statements change."""

    on_state: bool = False
    """They change something that zrun saves, such as a weight."""
    on_process: bool = False
    """They change something that a restart loses, such as a hook, a global or a dataset."""
    unknown: bool = False
    visited: set[FunctionType] = field(default_factory=set)


class DoneMarkers:
    """Decides whether a resume restores a *marker*, which is an attribute that says that some work was done.

    It finds the `if` statements that test the marker, and collects the effects of the work that they guard.
    `is_saved(owner, name)` says whether the state that is being restored has that attribute.

    The first row that applies gives the verdict:

        the attribute is the position up to which a progress bar was drawn              PROCESS
        the work affects only the process, and nothing but its tests reads the marker   PROCESS
        the work affects the process in some way                                        UNSURE
        the work has unknown effects, and depends on the marker alone                   UNSURE
        otherwise                                                                       STATE

    The `owner` is the object that has the attribute, and the `finder` knows which objects zrun saves. Expressions are
    handled as lists of `names`: `self.bar.update` is `["self", "bar", "update"]`.
    """

    def __init__(self, finder: Attributes, source: MethodSource, is_saved: Callable[[Any, str], bool]) -> None:
        self._finder = finder
        self._source = source
        self._is_saved = is_saved

    def judge(self, owner: Any, attribute: str) -> Verdict:
        """Decide about a plain value that differs from the one that the new process has."""
        methods = self._source.using(type(owner), attribute)
        if any(self._is_drawn_position(owner, attribute, method) for method in methods):
            return Verdict.PROCESS

        effects = _Effects()
        tests: list[ast.AST] = []
        is_unconditional = False
        for method in methods:
            for test, work, always_sets_marker in _guards(method.tree, attribute):
                tests.append(test)
                is_unconditional |= always_sets_marker and not isinstance(test, ast.BoolOp)
                self._follow(work, method, owner, effects, skipped=attribute)

        reads = sum(_count_reads(method.tree, attribute) for method in methods)
        is_read_only_by_tests = reads == sum(_count_reads(test, attribute) for test in tests)
        if effects.on_process and is_read_only_by_tests and not (effects.on_state or effects.unknown):
            return Verdict.PROCESS
        # Work that also depends on the step or on a loss would not be done again by the framework's resume either.
        is_unsure = effects.on_process or (effects.unknown and is_unconditional)
        return Verdict.UNSURE if is_unsure else Verdict.STATE

    def _is_drawn_position(self, owner: Any, attribute: str, method: Method) -> bool:
        """Recognize `self.bar.update(step - self.attribute)`, where the bar is a new one."""
        for call in (node for node in ast.walk(method.tree) if isinstance(node, ast.Call)):
            names = chain_of(call.func)
            if names[:1] != ["self"] or names[-1] not in _ADVANCES_BAR or len(names) != 3:
                continue
            if self._is_state(attributes_of(owner).get(names[1])):
                continue
            for node in inputs_of(method.tree, call):
                if is_difference(node) and is_own(node.right, attribute):
                    return True
        return False

    def _follow(self, work: list[Any], method: Method, owner: Any, effects: _Effects, skipped: str = "") -> None:
        """Add the effects of statements in `method`, apart from those on the attribute `skipped`."""
        for node in _executed(work):
            if isinstance(node, ast.Call) and _REGISTERS.fullmatch((chain_of(node.func) or [""])[-1]):
                effects.on_process = True
            elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
                names = chain_of(node.value.func)
                if names[:-1] != ["self", skipped] and not _REGISTERS.fullmatch((names or [""])[-1]):
                    self._add_call(names or [""], method, owner, effects)
            for target in targets_of(node):
                if not is_own(target, skipped):
                    self._add_assignment(target, getattr(node, "value", None), method, owner, effects)

    def _add_assignment(self, target: ast.AST, value: Any, method: Method, owner: Any, effects: _Effects) -> None:
        names = chain_of(target) or [""]
        is_global = _is_global(names[0], method)
        if isinstance(target, ast.Name) and not is_global:
            return  # a local variable
        if names[0] == "self" and len(names) == 2:
            # An unsaved attribute, such as a reference to the model, is lost unless the new set-up has made it too.
            is_saved = self._is_saved(owner, names[1])
            effects.on_state |= is_saved
            effects.on_process |= not is_saved and attributes_of(owner).get(names[1]) is None
        elif is_global:
            is_known = len(names) > 1 and self._is_tracked(method.function.__globals__.get(names[0]))
            # Replacing `forward` patches code, which no checkpoint holds, even if the object itself is saved.
            effects.on_state |= is_known and names[-1] != "forward"
            effects.on_process |= not is_known or names[-1] == "forward"
        elif isinstance(value, ast.Lambda) or names[-1] == "forward" or any(map(_DATA.fullmatch, names[:-1])):
            effects.on_process = True
        else:
            effects.on_state = True

    def _add_call(self, names: list[str], method: Method, owner: Any, effects: _Effects) -> None:
        """Add the effects of a call. A function of the script is followed, and any other is judged by its name."""
        name = names[-1]
        if _LEAVES_NO_TRACE.fullmatch(name):
            return

        receiver = _resolve(names[:-1], owner)
        if len(names) == 1:
            callee = method.function.__globals__.get(name) if _is_global(name, method) else None
        else:
            callee = getattr(type(receiver), name, None)
        is_scripts = is_user_module(getattr(callee, "__module__", None) or "")
        parsed = self._source.parse(callee) if is_scripts else None
        is_unsaved = receiver is not _UNKNOWN and receiver is not owner and not self._is_state(receiver)

        if is_unsaved or any(map(_DATA.fullmatch, names[:-1])):
            effects.on_process = True
        elif parsed is not None and len(effects.visited) < _MAX_FOLLOWED_FUNCTIONS:
            if parsed.function not in effects.visited:
                effects.visited.add(parsed.function)
                self._follow(parsed.body, parsed, receiver, effects)
        elif _CHANGES_STATE.fullmatch(name) or (receiver is not owner and is_stateful(receiver)):
            effects.on_state = True
        else:
            effects.unknown = True

    def _is_state(self, value: Any) -> bool:
        """Whether a change inside this attribute's value would have been saved."""
        if value is None or isinstance(value, (Dataset, DataLoader, Sampler)):
            return False
        is_data = type(value) in SCALARS or isinstance(value, (torch.Tensor, *CONTAINERS)) or is_array(value)
        is_saved_whole = isinstance(value, nn.Module) or is_stateful(value) or is_generator(value)
        return is_data or is_saved_whole or self._finder.is_known(value) or self._finder.is_owner(value)

    def _is_tracked(self, value: Any) -> bool:
        """Whether a global variable is a part of the training that zrun saves."""
        is_root = any(value is owner for owner in self._finder.owners().values())
        return is_root or (self._finder.is_known(value) and self._is_state(value))


def _resolve(names: list[str], owner: Any) -> Any:
    """Return the object that `self.a.b` stands for. Local variables and imported modules are unknown."""
    value = owner if names[:1] == ["self"] else _UNKNOWN
    for name in names[1:]:
        if value is _UNKNOWN:
            break
        members = attributes_of(value)
        value = (members.get("_modules", {}) | members).get(name, _UNKNOWN)
    return _UNKNOWN if value is None else value


def _guards(tree: ast.AST, attribute: str) -> Iterator[tuple[ast.AST, list[Any], bool]]:
    """Yield each test of the marker, the work that depends on it, and whether that work always sets the marker.

    It recognizes three forms:

        if not self.done:      if self.done:       if not self.done:
            work()                 return              work()
            self.done = True   work()              self.done = True
                               self.done = True
    """
    for parent in ast.walk(tree):
        for block in (getattr(parent, name, None) for name in ("body", "orelse")):
            statements = block if isinstance(block, list) else []
            for index, node in enumerate(statements):
                if not (isinstance(node, ast.If) and _tests_marker(node.test, attribute)):
                    continue

                following = statements[index + 1 :]
                leaves_early = isinstance(node.body[-1], (ast.Return, ast.Continue))
                branches = [node.body, node.orelse, following if leaves_early else []]
                marking = [
                    branch for branch in branches if any(_sets(statement, attribute) for statement in _executed(branch))
                ]
                for branch in marking:
                    yield node.test, branch, any(_sets(statement, attribute) for statement in branch)
                if not marking and any(_sets(statement, attribute) for statement in following):
                    yield node.test, node.body, True


def _tests_marker(test: ast.AST, attribute: str) -> bool:
    """Whether `test` reads the attribute as a marker. An attribute in a test like `loss < self.best` is no marker."""
    for node in ast.walk(test):
        is_ordering = isinstance(node, ast.Compare) and any(isinstance(operator, _ORDERINGS) for operator in node.ops)
        if is_ordering and _count_reads(node, attribute):
            return False
    return _count_reads(test, attribute) > 0


def _count_reads(tree: ast.AST, attribute: str) -> int:
    count = 0
    written = {id(target) for target, _ in assignments(tree)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
            count += is_own(node, attribute) and id(node) not in written
        elif isinstance(node, ast.Call) and chain_of(node.func) in (["getattr"], ["hasattr"]):
            count += any(
                isinstance(argument, ast.Constant) and argument.value == attribute for argument in node.args[1:2]
            )
    return count


def _sets(node: ast.AST, attribute: str) -> bool:
    """Whether the statement assigns the marker, or adds to it as a set. `self.count += 1` does not qualify."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        return chain_of(node.value.func) == ["self", attribute, "add"]
    return not isinstance(node, ast.AugAssign) and any(is_own(target, attribute) for target in targets_of(node))


def _executed(statements: list[Any]) -> Iterator[ast.AST]:
    """Yield all nodes but those inside nested functions, which run later."""
    nodes = list(statements)
    for node in nodes:  # grows during the iteration
        if not isinstance(node, (ast.FunctionDef, ast.Lambda)):
            yield node
            nodes += ast.iter_child_nodes(node)


def _is_global(name: str, method: Method) -> bool:
    code = method.function.__code__
    return bool(name) and name not in (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
