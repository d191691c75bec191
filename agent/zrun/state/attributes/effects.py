"""Estimates from the source whether some statements change what zrun saves, or what a restart loses.

markers.py uses this to decide whether a flag such as `self.done` should be restored:

    if not self.done:
        self.model.register_forward_hook(...)
        self.done = True

A restart loses the hook, so this block must run again, and the flag must not be restored. Had the block called
`self.model.requires_grad_(False)`, its effect would be in the saved state, and the flag should be restored with it.

Expressions are handled as lists of `names`: `self.bar.update` is `["self", "bar", "update"]`. The name "" stands for an
expression that has none, such as the result of a call.
"""

import ast
import re
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from zrun.core import lazy_imports
from zrun.state.attributes.attributes import Attributes
from zrun.state.attributes.fingerprints import is_stateful
from zrun.state.attributes.method_source import Method, MethodSource, chain_of, is_own, targets_of
from zrun.state.data.object_access import attributes_of
from zrun.state.data.walker import CONTAINERS, is_random_generator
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
_DATA: Final = re.compile(r"\w*(dataset|dataloader|sampler)")
"""The names of the data pipeline's objects, which a restarted script builds anew."""
_MAX_FOLLOWED_FUNCTIONS: Final = 16
_UNKNOWN: Final = object()


class Effects:
    """Collects the effects of the statements given to `add`, in which `self` stands for the object `owner`.

    The `finder` knows which objects zrun saves. `is_saved(owner, name)` says whether the saved state has an attribute.
    """

    def __init__(self, finder: Attributes, source: MethodSource, is_saved: Callable[[Any, str], bool]) -> None:
        self.changes_saved_state = False
        """They change something that zrun saves, such as a weight."""
        self.changes_process_state = False
        """They change something that a restart loses, such as a hook, a global or a dataset."""
        self.has_unknown_effect = False
        """They call something whose effect cannot be told."""

        self._finder = finder
        self._source = source
        self._is_saved = is_saved
        self._visited: set[FunctionType] = set()

    def add(self, work: list[Any], method: Method, owner: Any, skipped: str = "") -> None:
        """Add the effects of `work`, a list of statements in `method`.

        `skipped` names the flag that is being judged. Changes of the flag itself, as in `self.done = True` or
        `self.seen.add(key)`, do not count.
        """
        for node in executed_nodes(work):
            if isinstance(node, ast.Call) and _registers_hook(node):
                self.changes_process_state = True
            elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
                # This call is a statement of its own, so it is made for its side effects.
                names = chain_of(node.value.func)
                # A call on the flag itself is skipped. A hook is counted above, when the loop reaches its Call node.
                if names[:-1] != ["self", skipped] and not _registers_hook(node.value):
                    self._add_call(names or [""], method, owner)
            for target in targets_of(node):
                if not is_own(target, skipped):
                    self._add_assignment(target, getattr(node, "value", None), method, owner)

    def _add_assignment(self, target: ast.AST, value: Any, method: Method, owner: Any) -> None:
        """Add the effect of the statement `target = value`."""
        names = chain_of(target) or [""]
        is_global = _is_global(names[0], method)
        if isinstance(target, ast.Name) and not is_global:
            return  # a local variable

        if names[0] == "self" and len(names) == 2:  # self.name = ...
            if self._is_saved(owner, names[1]):
                self.changes_saved_state = True
            elif attributes_of(owner).get(names[1]) is None:
                # The attribute was not saved, and the restarted script has not set it either, so it is lost.
                self.changes_process_state = True
        elif is_global:  # NAME = ..., or NAME.attribute = ...
            is_inside_saved = len(names) > 1 and self._is_saved_global(method.function.__globals__.get(names[0]))
            # Replacing `forward` patches code, which no checkpoint holds, even if the object itself is saved.
            if is_inside_saved and names[-1] != "forward":
                self.changes_saved_state = True
            else:
                self.changes_process_state = True
        elif isinstance(value, ast.Lambda) or names[-1] == "forward" or _is_in_data_pipeline(names):
            # It patches code or changes the data pipeline, as in `trainer.train_dataset.transform = ...`.
            self.changes_process_state = True
        else:
            # Any other assignment, such as `group["lr"] = ...`, is assumed to reach into a saved object.
            self.changes_saved_state = True

    def _add_call(self, names: list[str], method: Method, owner: Any) -> None:
        """Add the effects of a call. A function of the script is followed, and any other is judged by its name."""
        name = names[-1]
        if _LEAVES_NO_TRACE.fullmatch(name):
            return

        # In `self.bar.update()`, the receiver is the live object `self.bar`.
        receiver = _resolve(names[:-1], owner)
        if len(names) == 1:
            callee = method.function.__globals__.get(name) if _is_global(name, method) else None
        else:
            callee = getattr(type(receiver), name, None)
        is_user_function = is_user_module(getattr(callee, "__module__", None) or "")
        parsed = self._source.parse(callee) if is_user_function else None
        is_receiver_unsaved = receiver is not _UNKNOWN and receiver is not owner and not self.is_state(receiver)

        # The call changes an object that a restart builds anew, as in `self.dataset.shuffle()`.
        if is_receiver_unsaved or _is_in_data_pipeline(names):
            self.changes_process_state = True
        elif lazy_imports.is_placeholder(callee):  # it may be the script's function, which its name does not describe
            self.has_unknown_effect = True
        elif parsed is not None and len(self._visited) < _MAX_FOLLOWED_FUNCTIONS:
            if parsed.function not in self._visited:  # its effects count once, which also ends a recursion
                self._visited.add(parsed.function)
                self.add(parsed.body, parsed, receiver)
        elif _CHANGES_STATE.fullmatch(name) or (receiver is not owner and is_stateful(receiver)):
            # Besides the known names, any method of another object with a state_dict, such as a scheduler, is assumed
            # to change that state.
            self.changes_saved_state = True
        else:
            self.has_unknown_effect = True

    def is_state(self, value: Any) -> bool:
        """Whether a change inside this attribute's value would have been saved."""
        if value is None or isinstance(value, (Dataset, DataLoader, Sampler)):
            return False
        is_data = type(value) in SCALARS or isinstance(value, (torch.Tensor, *CONTAINERS)) or is_array(value)
        is_saved_whole = isinstance(value, nn.Module) or is_stateful(value) or is_random_generator(value)
        return is_data or is_saved_whole or self._finder.is_saved_elsewhere(value) or self._finder.is_owner(value)

    def _is_saved_global(self, value: Any) -> bool:
        """Whether a global variable is a part of the training that zrun saves."""
        is_root = any(value is owner for owner in self._finder.owners().values())
        return is_root or (self._finder.is_saved_elsewhere(value) and self.is_state(value))


def _is_in_data_pipeline(names: list[str]) -> bool:
    """Whether the expression is an attribute or a method of something named like a dataset, loader or sampler."""
    return any(map(_DATA.fullmatch, names[:-1]))


def _registers_hook(call: ast.Call) -> bool:
    names = chain_of(call.func)
    return bool(names and _REGISTERS.fullmatch(names[-1]))


def _resolve(names: list[str], owner: Any) -> Any:
    """Return the object that `self.a.b` stands for. Local variables and imported modules are unknown."""
    value = owner if names[:1] == ["self"] else _UNKNOWN
    for name in names[1:]:
        if value is _UNKNOWN:
            break
        members = attributes_of(value)
        # An nn.Module keeps its submodules in `_modules`, apart from its other attributes.
        value = (members.get("_modules", {}) | members).get(name, _UNKNOWN)
    return _UNKNOWN if value is None else value


def executed_nodes(statements: list[Any]) -> Iterator[ast.AST]:
    """Yield all nodes but those inside nested functions, which run later."""
    nodes = list(statements)
    for node in nodes:  # grows during the iteration
        if not isinstance(node, (ast.FunctionDef, ast.Lambda)):
            yield node
            nodes += ast.iter_child_nodes(node)


def _is_global(name: str, method: Method) -> bool:
    code = method.function.__code__
    return bool(name) and name not in (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
