"""Checks whether a checkpoint matches the job, by comparing names, shapes, classes and the fingerprint.

A *component* is one object of the training state, such as `model`, `optimizer` or `extra:ema`. The *fingerprint* holds
other properties of the job, such as the seed and `total_steps`.

`find_differences` compares the Layout of the objects that the script has just built with the checkpoint's manifest. In
the manifest, `values` has an entry for each component, and `tensors` has names such as `model/head.weight`.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from zrun.formats.checkpoint.manifest import Manifest, without_rank
from zrun.state.resize.arithmetic import Batching, SamplePosition, limit_follows_size

_NOT_COMPONENTS: Final = ("progress",)
_STAGE: Final = re.compile(r":stage-\d+-of-\d+\Z")
_MAX_LISTED: Final = 4


@dataclass(frozen=True, slots=True)
class Layout:
    """The structure of a script's training state.

    `tensors` maps parameters and buffers to [dtype, *shape]. `stateful` maps schedulers, scalers and extras to their
    class names.
    """

    models: list[str]
    stateful: dict[str, str]
    tensors: dict[str, list[Any]]
    optimizers: dict[str, str]
    """The class name of each optimizer."""
    groups: dict[str, list[list[str]]]
    """For each optimizer, the names of the parameters in each of its initial groups."""
    lazy: frozenset[str] = frozenset()
    """Uninitialized parameters and buffers, which take any saved shape."""


@dataclass(frozen=True, slots=True)
class Difference:
    """One mismatch. `--allow-changed KEY` accepts it, and the resume then does not load the `names_to_skip`."""

    key: str
    text: str
    names_to_skip: frozenset[str] = frozenset()


def find_differences(
    layout: Layout, fingerprint: Mapping[str, Any], manifest: Manifest, allowed: Collection[str] = ()
) -> list[Difference]:
    """List the mismatches between the job and a checkpoint. World size and strategy may differ freely.

    `allowed` has the keys of `--allow-changed`.
    """
    structural = _compare_components(layout, manifest)
    structural += _compare_tensors(layout, manifest)
    structural += _compare_classes(layout.stateful, manifest)
    for name, kind in layout.optimizers.items():
        # If the user allows other parameters in the model, the optimizer's groups may have other parameters too.
        structural += _compare_optimizer(
            name, kind, layout.groups[name], manifest, names_too="parameters" not in allowed
        )

    # A resume adapts to another `batching`, that is, to another number of ranks, batch size or accumulation.
    may_differ = {"batching", "total_steps"} if _has_scaled_total(fingerprint, manifest) else {"batching"}
    differences = _compare_fingerprints(fingerprint, manifest.fingerprint)
    return structural + [difference for difference in differences if difference.key not in may_differ]


def _has_scaled_total(fingerprint: Mapping[str, Any], manifest: Manifest) -> bool:
    """Return whether a Session's `total_steps` stands for the same samples as before, at another global batch."""
    saved = manifest.fingerprint
    if not (saved.get("batching") and fingerprint.get("batching") and fingerprint.get("total_steps")):
        return False  # without both batch sizes and a total, the samples cannot be counted

    old = Batching(**saved["batching"])
    new = Batching(**fingerprint["batching"])
    # `limit_follows_size` accepts, for example, 200 steps of 16 samples in place of 100 steps of 32.
    position = SamplePosition(old, saved.get("total_steps"), epoch=manifest.cursor.get("epoch", 0))
    return old.global_batch != new.global_batch and limit_follows_size(position, new, fingerprint["total_steps"])


def _saved_components(manifest: Manifest) -> set[str]:
    """Return the components in a checkpoint. A key with `/` is a part of one, and a key with `#` is bookkeeping."""
    return {key for key in manifest.values if "/" not in key and "#" not in key and key not in _NOT_COMPONENTS}


def _compare_components(layout: Layout, manifest: Manifest) -> list[Difference]:
    current = {*layout.models, *layout.stateful, *layout.optimizers}
    saved = _saved_components(manifest)
    # In a pipeline, names end like `:stage-0-of-2`, and the checkpoint has the components of all stages.
    own_stages = [match[0] for name in current & saved if (match := _STAGE.search(name))]
    if own_stages:
        saved = {name for name in saved if name.endswith(own_stages[0])}  # the other stages check theirs

    unsaved = [
        Difference(name, f"{name} state missing: it is not in the checkpoint", frozenset({name}))
        for name in sorted(current - saved)
    ]
    unexpected = [
        Difference(name, f"{name} was saved, but nothing of that name was passed to Session")
        for name in sorted(saved - current)
    ]
    return unsaved + unexpected


def _compare_tensors(layout: Layout, manifest: Manifest) -> list[Difference]:
    common_models = [name for name in layout.models if name in _saved_components(manifest)]
    # Leave out the copies that are stored for single ranks, and the tensors of get_extra_state().
    saved = {
        name: [entry.dtype, *entry.shape]
        for name, entry in manifest.tensors.items()
        if name.partition("/")[0] in common_models and without_rank(name) == name and "._extra_state" not in name
    }
    current = {name: shape for name, shape in layout.tensors.items() if name.partition("/")[0] in common_models}

    # Training may create, resize or cast a tensor, while a restarted script builds it as it was at first. So "began"
    # has the initial [dtype, *shape] of each such tensor, or None if it did not exist. Either form matches: a buffer
    # that has grown from ["float32", 0] to ["float32", 512] may now have the size 0 or 512.
    for component in common_models:
        for name, initial_shape in manifest.values[component].get("began", {}).items():
            full_name = f"{component}/{name}"
            if initial_shape is None and full_name not in current:
                saved.pop(full_name, None)
            elif initial_shape is not None and current.get(full_name) != saved.get(full_name):
                saved[full_name] = initial_shape

    missing = sorted(current.keys() - saved.keys())
    surplus = sorted(saved.keys() - current.keys() - layout.lazy)
    changed = sorted(name for name in current.keys() & saved.keys() if current[name] != saved[name])
    if not (missing or surplus or changed):
        return []

    lines = [
        f"{_bare(name)}: saved {_shape(saved[name])}, now {_shape(current[name])}" for name in changed[:_MAX_LISTED]
    ]
    lines += [f"{_bare(name)}: not in the checkpoint" for name in missing[:_MAX_LISTED]]
    lines += [f"{_bare(name)}: only in the checkpoint" for name in surplus[:_MAX_LISTED]]
    total = len(missing) + len(surplus) + len(changed)
    if total > len(lines):
        lines.append(f"and {total - len(lines)} more")
    return [Difference("parameters", "parameters: " + "; ".join(lines), frozenset(missing + changed))]


def _compare_classes(stateful: Mapping[str, str], manifest: Manifest) -> list[Difference]:
    """Compare classes: a scheduler silently accepts the state of another class, and then follows neither schedule."""
    # A checkpoint that has not recorded the class is taken to match.
    saved = {name: manifest.values.get(f"kind/{name}", kind) for name, kind in stateful.items()}
    return [
        Difference(name, f"{name}: saved {saved[name]}, now {kind}", frozenset({name}))
        for name, kind in stateful.items()
        if name in manifest.values and saved[name] != kind
    ]


def _bare(name: str) -> str:
    return name.removeprefix("model/")


def _shape(value: list[Any]) -> str:
    return f"{value[0]}{value[1:]}"


def _compare_optimizer(
    name: str, kind: str, groups: list[list[str]], manifest: Manifest, *, names_too: bool
) -> list[Difference]:
    """Compare an optimizer's class and number of groups, and with `names_too` the parameters in each group."""
    saved = manifest.values.get(name)
    if saved is None:
        return []  # `_compare_components` reports an optimizer that was not saved
    if saved["kind"] != kind:
        return [Difference(name, f"{name}: saved {saved['kind']}, now {kind}", frozenset({name}))]
    # If training has regrouped the parameters, "began" has the initial groups. Loading then repeats the regrouping.
    if groups == saved.get("began"):
        return []

    old = [group["names"] for group in saved["groups"]]
    if len(old) != len(groups):
        return [Difference(name, f"{name}: saved {len(old)} parameter groups, now {len(groups)}", frozenset({name}))]
    for index, (before, now) in enumerate(zip(old, groups, strict=True)):
        if names_too and before != now:
            text = f"{name}: parameter group {index} has different parameters or a different order"
            return [Difference(name, text, frozenset({name}))]
    return []


def _compare_fingerprints(here: Mapping[str, Any], saved: Mapping[str, Any]) -> list[Difference]:
    differences: list[Difference] = []
    for key in sorted(here.keys() & saved.keys()):
        before = saved[key]
        now = here[key]
        # A total such as `total_steps` is compared only if both runs have one.
        if before == now or (key.startswith("total") and (before is None or now is None)):
            continue
        differences.append(Difference(key, f"{key}: saved {before!r}, now {now!r}"))
    return differences
