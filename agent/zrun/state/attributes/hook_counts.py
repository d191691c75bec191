"""Counts the hooks that a script has put on its model and optimizers.

A hook that the script has added during training, say at step 1000, is missing after a resume from step 2000. Hooks
cannot be saved. So a save stores their numbers, and zrun warns if the resumed script has other numbers.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final

from zrun.state.attributes.attributes import Attributes
from zrun.state.attributes.class_names import FRAMEWORKS, package_of

# The attributes in which torch keeps hooks, each with the name of that kind of hook in a warning.
_OF_MODULES: Final = {
    "_forward_pre_hooks": "forward pre-hooks",
    "_forward_hooks": "forward hooks",
    "_backward_pre_hooks": "backward pre-hooks",
    "_backward_hooks": "backward hooks",
}
_OF_PARAMETERS: Final = {"_backward_hooks": "gradient hooks", "_post_accumulate_grad_hooks": "gradient hooks"}
_OF_OPTIMIZERS: Final = {
    "_optimizer_step_pre_hooks": "optimizer hooks",
    "_optimizer_step_post_hooks": "optimizer hooks",
}


def count_hooks(finder: Attributes) -> dict[str, int]:
    """Count the hooks on `finder.modules` and `finder.optimizers` by kind, as in {"forward hooks": 2}.

    The frameworks' own hooks are left out, because some are installed on demand.
    """
    counts: Counter[str] = Counter()
    for kind, hooks in _hook_dicts(finder):
        if not hooks:
            continue
        for hook in hooks.values():
            if _package_of_hook(hook) not in FRAMEWORKS:
                counts[kind] += 1
    return dict(counts)


def differences(saved: Mapping[str, int], *moments: Mapping[str, int]) -> list[str]:
    """Describe each kind of hook whose number the resume has not reproduced.

    `moments` are the counts before and after the first resumed step. The script may add or remove hooks in that step,
    so any `saved` number between the two is accepted.
    """
    descriptions = []
    for kind in sorted(set(saved).union(*moments)):
        numbers = [moment.get(kind, 0) for moment in moments]
        if not min(numbers) <= saved.get(kind, 0) <= max(numbers):
            descriptions.append(f"the number of {kind} is {numbers[-1]}, not {saved.get(kind, 0)}")
    return descriptions


def _hook_dicts(finder: Attributes) -> Iterator[tuple[str, Any]]:
    """Yield each dict in which torch keeps hooks, with their kind."""
    for attributes in map(vars, finder.modules):
        for name, kind in _OF_MODULES.items():
            if attributes.get(name):
                yield kind, attributes[name]
        for parameter in attributes["_parameters"].values():
            for name, kind in _OF_PARAMETERS.items():
                if hooks := getattr(parameter, name, None):
                    yield kind, hooks
    for optimizer in finder.optimizers:
        inner = getattr(optimizer, "optimizer", optimizer)  # Accelerate wraps it
        yield from ((kind, getattr(inner, name, None)) for name, kind in _OF_OPTIMIZERS.items())


def _package_of_hook(hook: Any) -> str:
    while isinstance(hook, partial):
        hook = hook.func
    return package_of(hook)
