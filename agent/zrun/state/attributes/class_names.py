"""Tells the attributes of the script from those of a framework, by whose methods mention their names.

In a subclass of Trainer, `count` is the script's if the subclass uses `self.count`. `control` is the framework's, as
long as only Trainer's own methods use it. The *script* is any code outside the FRAMEWORKS, so it includes TRL.
"""

from collections.abc import Callable, Collection
from typing import Any, Final

from torch import nn

from zrun.state.audit.usage import REFLECTION, Usage, functions_of, module_of, names_in

FRAMEWORKS: Final = frozenset(
    {"builtins", "torch", "torchmetrics", "transformers", "accelerate", "peft", "deepspeed", "zrun"}
    | {"lightning", "lightning_fabric", "pytorch_lightning"}
)
_PROCESS_BOUND: Final = {"trl": ("_last_loaded_step", "_weave_initialized")}
"""By package, the attributes that hold only for this process. TRL's say what it has sent to vLLM and to Weave."""
_PART_OF_WEIGHT: Final = {"bitsandbytes": ("quant_state",)}
"""By package, the attributes that are saved with their weight already, such as the scales of a 4-bit weight."""
_MODULE_INTERNALS: Final = frozenset(vars(nn.Module()))


class ClassNames:
    """The attribute names that the methods of one class mention, by who mentions them.

    `load_hooks` names the methods in which an instance restores itself from the framework's checkpoint, such as
    Lightning's `on_load_checkpoint`. `by_member(cls)` gives the names that each method of a class mentions, as in
    `{"training_step": {"count", "log"}}`. It is `names_by_member` with a cache.
    """

    def __init__(
        self, kind: type, load_hooks: Collection[str], by_member: Callable[[type], dict[str, set[str]]]
    ) -> None:
        script_methods: dict[str, set[str]] = {}
        framework_names: set[str] = set()
        self.packages = set(map(package_of, kind.__mro__)) - FRAMEWORKS
        """The packages of the class and of its bases that count as the script's."""
        for base in kind.__mro__:
            if package_of(base) in self.packages:
                for name, names in by_member(base).items():
                    script_methods.setdefault(name, set()).update(names)
            else:
                framework_names.update(*by_member(base).values())

        self.script_names = set[str]().union(*script_methods.values())
        self.framework_only_names = framework_names - self.script_names
        self.all_framework_names = framework_names

        in_load_hooks = _reachable(load_hooks, script_methods)
        # With setattr(), vars() or __dict__, a hook can also set attributes that it does not mention.
        may_set_any = bool(in_load_hooks & (REFLECTION - {"getattr"}))
        self.load_hook_names = (self.script_names if may_set_any else in_load_hooks) - framework_names
        """The names that the script's load hooks may set."""

        usage = Usage(kind)
        process_bound = [name for package in self.packages for name in _PROCESS_BOUND.get(package, ())]
        internals = _MODULE_INTERNALS if issubclass(kind, nn.Module) else ()
        with_weights = [name for package in self.packages for name in _PART_OF_WEIGHT.get(package, ())]
        self.ignored = {*internals, *usage.forward_output_names, *process_bound, *with_weights}
        """The names that are never saved. A *forward output* is one that forward() assigns and no method reads."""

        members = (member for base in reversed(usage.user_classes) for member in vars(base).items())
        self.mutable_class_attributes = {
            name: value for name, value in members if type(value) in {list, dict} and not name.startswith("__")
        }
        """Such as `history = []` in the class's body, which an instance can change in place."""


def _reachable(entry_points: Collection[str], methods: dict[str, set[str]]) -> set[str]:
    """Return the names that these methods mention, directly or through other `methods`."""
    names = [name for name in entry_points if name in methods]
    for name in names:  # grows during the iteration
        names += methods.get(name, set()).difference(names)
    return set(names)


def package_of(definition: Any) -> str:
    """Return the top-level package that defines a class or function."""
    return str(getattr(definition, "__module__", None) or "builtins").partition(".")[0]


def names_by_member(base: type) -> dict[str, set[str]]:
    """Return the names that each member of one class uses, without those of its bases.

    One member may consist of several functions, such as a wrapper and what it wraps. In a framework's class, only a
    framework's functions count, and in the script's class only the script's. Otherwise a script that wraps a method of
    Trainer would get Trainer's names as its own, and one that patches Trainer would lose its own names to Trainer.
    """
    is_framework_class = package_of(base) in FRAMEWORKS
    names: dict[str, set[str]] = {}
    for name, member in vars(base).items():
        names[name] = set()
        for function in functions_of(member):
            if is_framework_class == (module_of(function).partition(".")[0] in FRAMEWORKS):
                names[name] |= names_in(function)
    return names
