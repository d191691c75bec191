"""Says which modules of other libraries the audit skips, and whose memory it must not touch.

A module is *foreign* if its class comes from an installed library other than torch or those of the saved models. It may
be the model of an inference engine, which unmaps its memory while it sleeps, so that a read would kill the rank. It may
also be an average of the weights, which the audit should report. So a foreign module is treated by what it holds:

    only copies of a saved model      read, like any module
    the model's parameter names       watched by its version counters, since an engine may have the same names
    anything else                     skipped
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cached_property

import torch
from torch import nn

from zrun.restart.models.module import index_module


class ForeignModules:
    """For one scan. `is_own` says whether a Python module, given by its name, is the script's."""

    def __init__(self, models: Iterable[nn.Module], is_own: Callable[[str], bool]) -> None:
        self._models = list(models)
        self._is_own = is_own
        self._is_foreign_by_class: dict[type, bool] = {}

    def is_skipped(self, module: nn.Module) -> bool:
        """Whether a change of the module's unreadable tensors goes unreported."""
        return self._is_foreign(module) and not self._has_names_of_model(module)

    def unreadable_tensors(self, root: nn.Module) -> list[torch.Tensor]:
        """Return the parameters and buffers below `root` whose memory must not be read."""
        tensors: list[torch.Tensor] = []
        seen: set[int] = set()
        waiting = [(root, False)]
        while waiting:
            module, is_unreadable = waiting.pop()
            if id(module) in seen:
                continue
            seen.add(id(module))

            if self._is_own(type(module).__module__):
                is_unreadable = False
            elif not is_unreadable and self._is_foreign(module):
                if self._has_only_copies(module):
                    continue
                is_unreadable = True
            if is_unreadable:
                tensors += [*module.parameters(recurse=False), *module.buffers(recurse=False)]
            waiting += [(child, is_unreadable) for child in module.children()]
        return tensors

    def _is_foreign(self, module: nn.Module) -> bool:
        kind = type(module)
        if kind not in self._is_foreign_by_class:
            # FSDP2 and parametrizations give a module a new class, which torch derives from the real one.
            real = next((base for base in _module_classes(kind) if _library_of(base) != "torch"), None)
            self._is_foreign_by_class[kind] = (
                real is not None and not self._is_own(real.__module__) and _library_of(real) not in self._libraries
            )
        return self._is_foreign_by_class[kind]

    @cached_property
    def _saved_modules(self) -> list[nn.Module]:
        return [module for model in self._models for module in model.modules()]

    @cached_property
    def _unwrapped_model_ids(self) -> set[int]:
        return {id(index_module(model).modules[""]) for model in self._models}

    @cached_property
    def _libraries(self) -> set[str]:
        """The libraries from which the saved models have classes."""
        return {_library_of(base) for kind in set(map(type, self._saved_modules)) for base in _module_classes(kind)}

    def _has_only_copies(self, module: nn.Module) -> bool:
        """Whether all parameters are in modules with the class and the parameter names of a saved model or its part."""
        # An engine may be built of torch's layers too. So such a part counts only if the module holds the original,
        # as a child, or in a list that keeps it out of `state_dict()`.
        listed = [item for value in vars(module).values() if type(value) is list for item in value]
        known = self._unwrapped_model_ids | set(map(id, [*module.children(), *listed]))
        originals = [saved for saved in self._saved_modules if id(saved) in known or _has_class_beyond_torch(saved)]
        originals_by_class = defaultdict(list)
        for original in originals:
            for base in type(original).__mro__:
                originals_by_class[base].append(original)

        copied: set[int] = set()
        for inner in module.modules():
            similar = originals_by_class.get(type(inner))
            if similar and not copied.issuperset(map(id, inner.parameters())) and self._is_copy(inner, similar):
                copied.update(map(id, inner.parameters()))
        return bool(copied) and copied.issuperset(map(id, module.parameters()))

    def _is_copy(self, module: nn.Module, originals: list[nn.Module]) -> bool:
        # An engine may build the model's own class, and then replace its layers.
        if any(map(self._is_foreign, module.modules())):
            return False
        names = index_module(module).parameters.keys()
        return any(names == index_module(original).parameters.keys() for original in originals)

    def _has_names_of_model(self, module: nn.Module) -> bool:
        """Whether, apart from a prefix, it has all the names of a saved model, or nothing but those of a part."""
        names_by_prefix = _names_by_prefix(module)
        count = len(names_by_prefix.get("", ()))
        for model in self._models:
            saved_by_prefix = _names_by_prefix(model)
            for names in names_by_prefix.values():
                if "" in saved_by_prefix and names >= saved_by_prefix[""]:
                    return True
                if len(names) == count and names in saved_by_prefix.values():
                    return True
        return False


def _names_by_prefix(module: nn.Module) -> dict[str, set[str]]:
    """Return the parameter names as each submodule sees them: `a.w` gives {"": {"a.w"}, "a": {"w"}}."""
    names_by_prefix: dict[str, set[str]] = defaultdict(set)
    for name in index_module(module).parameters:
        parts = name.split(".")
        for depth in range(len(parts)):
            names_by_prefix[".".join(parts[:depth])].add(".".join(parts[depth:]))
    return dict(names_by_prefix)


def _module_classes(kind: type) -> list[type]:
    return [base for base in kind.__mro__ if issubclass(base, nn.Module)]


def _has_class_beyond_torch(module: nn.Module) -> bool:
    return any(_library_of(base) != "torch" for base in _module_classes(type(module)))


def _library_of(kind: type) -> str:
    return kind.__module__.partition(".")[0]
