"""Finds the model, optimizer, scheduler, scaler and step in a foreign checkpoint. Ambiguity is an error.

A *key* is a dotted path in the checkpoint, such as `state.model`. A *name* is what Session calls a component, such as
`model` or `optimizer:critic`. The user's `--map` comes first, and the rest is recognized by its contents.

For example, `{"net": weights, "opt": optimizer_state, "iter_num": 500, "args": ...}` gives the keys `{"model": "net",
"optimizer": "opt"}` and the steps `{"iter_num": 500}`, and leaves out `args`.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import torch

from zrun.core.errors import UsageError

_MODEL_KEYS: Final = {"model", "module", "net", "state_dict", "model_state", "model_state_dict"}
_STEP_KEYS: Final = {"step", "steps", "global_step", "global_steps", "iter", "iter_num", "iteration"}
_COMPONENT_NAME: Final = re.compile(r"(model|optimizer|scheduler|scaler)(:[^/#~.]+)?|extra:[^/#~.]+")
_MAX_DEPTH: Final = 4
ROOT: Final = "."
"""The key of the whole checkpoint, which may itself be a model's state dict."""


@dataclass(frozen=True, slots=True)
class Components:
    """What was found in a checkpoint. `states` and `keys` are by name, and the step counters `steps` by key."""

    states: dict[str, Any]
    keys: dict[str, str]
    steps: dict[str, int]
    left_out: list[str]


def classify(value: Any) -> str | None:
    """Return the kind of object that has this state dict, if it is a known one."""
    if not isinstance(value, Mapping) or not value:
        return None
    if isinstance(value.get("param_groups"), list):
        return "optimizer"
    scheduler_fields = {"base_lrs", "min_lrs", "_last_lr", "_schedulers", "last_batch_iteration"}
    if value.keys() & scheduler_fields:
        return "scheduler"
    if value.keys() >= {"scale", "growth_factor"}:
        return "scaler"
    if all(isinstance(item, torch.Tensor) or str(key).endswith("_extra_state") for key, item in value.items()):
        return "model"
    return None


def find(source: Any, mapping: Mapping[str, str], *, only_model: bool) -> Components:
    """Find the components in the nested value `source`.

    `mapping` has the user's choice of key for some components. Raises UsageError.
    """
    values_by_key = dict(_walk(source, ()))
    _check_mapping(mapping, values_by_key)

    # A key such as `model:critic` is a name already.
    keys = {
        key: key
        for key in values_by_key
        if ":" in key and _COMPONENT_NAME.fullmatch(key) and key not in mapping.values()
    }
    keys |= mapping
    kinds = ["model"] if only_model else ["model", "optimizer", "scheduler", "scaler"]
    for kind in kinds:
        if kind not in map(_kind, keys) and (key := _recognize(kind, values_by_key, keys)) is not None:
            keys[kind] = key
    if "model" not in map(_kind, keys):
        raise UsageError("the source has no state dict of a model", f"its keys are: {_list_keys(values_by_key)}")
    if only_model:
        keys = {name: key for name, key in keys.items() if _kind(name) == "model"}

    # Whatever belongs to no component is a step counter, or is reported as left out.
    unused = {key: values_by_key[key] for key in _unused_keys(values_by_key, keys)}
    steps = {} if only_model else {key: value for key, value in unused.items() if _is_step_counter(key, value)}
    left_out = [key for key in unused if key not in steps]
    return Components({name: values_by_key[key] for name, key in keys.items()}, keys, steps, left_out)


def _walk(value: Any, path: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    """Yield each key with its value, without entering a state dict of a known kind."""
    yield ".".join(path) or ROOT, value
    if classify(value) is not None or len(path) >= _MAX_DEPTH:
        return

    # A list may hold state dicts, as in `optimizer_states.0`. Its other elements get no key, and cannot be mapped.
    if isinstance(value, (list, tuple)):
        value = {index: child for index, child in enumerate(value) if isinstance(child, Mapping)}
    if isinstance(value, Mapping):
        for key, child in value.items():
            yield from _walk(child, (*path, str(key)))


def _check_mapping(mapping: Mapping[str, str], values_by_key: Mapping[str, Any]) -> None:
    known_keys = _list_keys(values_by_key)
    for name, key in mapping.items():
        if not _COMPONENT_NAME.fullmatch(name):
            hint = "use model, optimizer, scheduler, scaler, extra:NAME, or model:NAME for one of several"
            raise UsageError(f"--map: {name!r} is not a component of a Session", hint)
        if key not in values_by_key:
            raise UsageError(f"--map: the source has no key {key!r}", f"its keys are: {known_keys}")
        kind = _kind(name)
        if kind in ("model", "optimizer") and classify(values_by_key[key]) != kind:
            raise UsageError(
                f"--map: {key!r} is not the state dict of the {kind}", f"the source's keys are: {known_keys}"
            )


def _recognize(kind: str, values_by_key: Mapping[str, Any], taken: Mapping[str, str]) -> str | None:
    """Return the free key that has a state dict of this kind, or None. Raises UsageError if there are several."""
    candidates = [key for key, value in values_by_key.items() if classify(value) == kind and not _overlaps(key, taken)]
    # Prefer a key with a usual name, such as `model` over `ema`.
    if usual_keys := [key for key in candidates if key.rpartition(".")[2] in _MODEL_KEYS]:
        candidates = usual_keys
    if len(candidates) > 1:
        raise UsageError(f"several keys may be the {kind}: {', '.join(candidates)}", f"choose with --map {kind}=KEY")
    return candidates[0] if candidates else None


def _unused_keys(values_by_key: Mapping[str, Any], taken: Mapping[str, str]) -> list[str]:
    """Return the outermost keys that belong to no component: `args`, but not `args.lr`."""
    unused = [key for key in values_by_key if key != ROOT and not _overlaps(key, taken)]
    return [key for key in unused if key.rpartition(".")[0] not in unused]


def _is_step_counter(key: str, value: Any) -> bool:
    return key.rpartition(".")[2] in _STEP_KEYS and type(value) is int


def _list_keys(values_by_key: Mapping[str, Any]) -> str:
    return ", ".join([key for key in values_by_key if key != ROOT][:20]) or "none"


def _kind(name: str) -> str:
    return name.partition(":")[0]


def _overlaps(key: str, taken: Mapping[str, str]) -> bool:
    """Return whether `key` is one of the keys that are taken, lies inside one, or contains one."""
    return any(f"{key}.".startswith(f"{other}.") or other.startswith(f"{key}.") for other in taken.values())
