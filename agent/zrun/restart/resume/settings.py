"""Extracts the settings that define a training, such as `{"learning_rate": "0.001"}`, and compares two sets of them.

A difference means that a saved state belongs to another training, so a false one would make a preempted job start
over. Therefore whatever may change between two starts of the same training is left out. The functions are pure.
"""

import re
from argparse import Namespace
from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any, Final

SHAPES: Final = "the digest of the parameter shapes"
"""The name of a setting that callers add, worded as `differences` will show it."""
_INCIDENTAL: Final = re.compile(
    r"^_|(^|[_.])(\w*(seed|name|dir|path|workers|threads)s?|(job|run|uu|p)?id|tag|version|jobs?|run|time\w*|date|resumed?"
    r"|checkpoint|ckpt|log(ging)?|save|eval|report|tqdm|hub|rank|(host|node|proc|[cg]pu)s?|addr|port|token|key"
    r"|secret|password|[bf][fp]16|tf32|precision|cuda|backend|pin|prefetch|start_(epoch|step|iter))($|[_.])|devices?$",
    re.IGNORECASE,
)
"""Matches the names that are left out, mostly by a whole word between `_` or `.`: `log_every`, but not `logit_scale`.

They are private names, labels, paths, times, seeds and credentials, and what concerns only logging, saving or the
machine. That includes the precision, which scripts choose by GPU.
"""
_WORD: Final = re.compile(r"[A-Za-z_]{1,32}\d{0,2}[a-z_]{0,8}")
"""Matches a choice such as `cosine` or `adamw_8bit`, but no path or date."""
_MAX_SETTINGS: Final = 512
"""Only this many entries of a mapping are read. A change of a later one goes unnoticed."""
_MAX_GROUPS: Final = 16
"""Only this many of an optimizer's groups count, because a script may have one for each parameter."""


def of_arguments(arguments: Mapping[Any, Any], prefix: str = "") -> dict[str, str]:
    """Return the numbers, flags and single words among the arguments, also from nested mappings and namespaces.

    `{"optim": {"lr": 0.1}, "seed": 7, "data": "/mnt/a"}` gives `{"optim.lr": "0.1"}`.
    """
    settings: dict[str, str] = {}
    for key, value in list(arguments.items())[:_MAX_SETTINGS]:
        name = f"{prefix}{key}"
        plain = value.value if isinstance(value, Enum) else value
        if _INCIDENTAL.search(name):
            continue
        is_word = type(plain) is str and _WORD.fullmatch(plain)
        if plain is None or isinstance(plain, bool) or _is_numeric(plain) or is_word:
            settings[name] = str(plain)
        elif name.count(".") < 3 and isinstance(plain, (Mapping, Namespace)):
            # The depth is limited, since a mapping may contain itself. Settings below `a.b.c.d` are not compared.
            settings |= of_arguments(vars(plain) if isinstance(plain, Namespace) else plain, f"{name}.")
    return settings


def of_groups(groups: Iterable[Mapping[str, Any]], kind: str = "group") -> dict[str, str]:
    """Return the numbers in an optimizer's groups. Flags such as `fused` may follow the hardware, and are left out."""
    numbered_groups = zip(range(_MAX_GROUPS), groups, strict=False)
    return {
        f"{key} of {kind} {index}": str(value)
        for index, group in numbered_groups
        for key, value in group.items()
        if _is_numeric(value)
    }


def differences(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Describe up to three settings that both have, with different values. Return "" if there is none."""
    return "; ".join(
        [f"{key} was {old}, not {now[key]}" for key, old in before.items() if now.get(key, old) != old][:3]
    )


def _is_numeric(value: Any) -> bool:
    """Return whether this is a number, or a short sequence of numbers such as Adam's betas."""
    values = value if type(value) in {tuple, list} and 0 < len(value) <= 8 else [value]
    return all(type(element) in {int, float} for element in values)
