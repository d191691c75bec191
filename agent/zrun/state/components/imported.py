"""Matches an imported checkpoint to the script's objects, as their load_state_dict() methods would.

An *imported* checkpoint was converted to zrun's format from another, and still has the source's keys. Its manifest
lists `tensors` by name, and holds all else as JSON `values`, in which {"~tensor": name} stands for a tensor. For
example, `adapt` matches:

    model/module._orig_mod.fc.weight    to  model/fc.weight
    optimizer/state/0/exp_avg           to  optimizer/model/fc.weight/exp_avg

Other formats record neither ties, wrappers nor classes, and may only number an optimizer's parameters. The manifest is
rewritten in memory; whatever still differs is reported like any other mismatch.
"""

import re
from collections.abc import Collection, Mapping
from copy import copy
from dataclasses import replace
from typing import Any, Final

import torch

from zrun.formats.checkpoint.manifest import Manifest, TensorEntry
from zrun.restart.models.module import ModuleIndex, index_module
from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.components.compatibility import Layout
from zrun.state.components.engine_state import EngineState
from zrun.state.components.export_info import expand_shared, shared_modules
from zrun.state.components.train_state import TrainState
from zrun.state.tensors.reader import STORED_DTYPES

IMPORTED: Final = "imported"
"""The `strategy` of an imported checkpoint."""
_WRAPPERS: Final = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
_FLOATS: Final = {"F64", "F32", "F16", "BF16"}
_ALGORITHM_SETTINGS: Final = {"betas", "amsgrad", "momentum", "dampening", "alpha", "rho", "lr_decay", "momentum_decay"}
"""Hyperparameters whose presence tells the common optimizers apart."""


def starts_fresh(manifest: Manifest, train_state: TrainState) -> set[str]:
    """Return the components that keep their initial state because only weights were imported, at step 0.

    A *component* is one of the script's objects, under a name such as "model", "optimizer:critic" or "extra:ema".
    """
    if manifest.strategy != IMPORTED or manifest.step:
        return set()
    # An optimizer that wraps another, such as Lookahead, may hold a copy of the weights that the import replaces.
    if len(with_nested(train_state.optimizers)) > len(train_state.optimizers):
        return set()

    # For the same reason, an extra object, such as an average of the weights, never keeps its initial state.
    layout = train_state.layout()
    names = (*layout.optimizers, *layout.stateful)
    return {name for name in names if name not in manifest.values and not name.startswith("extra:")}


def adapt(manifest: Manifest, train_state: TrainState) -> Manifest:
    """Return the manifest in the script's names and dtypes. One that zrun saved is returned unchanged."""
    if manifest.strategy != IMPORTED:
        return manifest

    layout = train_state.layout()
    models = {component: index_module(model) for component, model in train_state.models.items()}
    # An engine such as DeepSpeed may update a float32 *master* copy of a parameter, named like master/model/fc.weight.
    masters = [shard.name for shard in EngineState(models).master_shards() if shard.local.dtype == torch.float32]
    draft = _ManifestDraft(manifest, layout, {name.removeprefix("master/") for name in masters})

    for component, model in models.items():
        _match_model(draft, component, model)
    for component, optimizer in train_state.optimizers.items():
        if component in manifest.values:
            _match_optimizer(draft, component, optimizer.param_groups[0])
    for component, stateful in train_state.stateful.items():
        if component in manifest.values:
            _match_stateful(draft, component, stateful)
    return replace(manifest, tensors=draft.tensors, values=draft.values)


class _ManifestDraft:
    """A copy of a manifest's `tensors` and `values`, which the `_match_*` functions rewrite in place."""

    def __init__(self, manifest: Manifest, layout: Layout, with_master: set[str]) -> None:
        self.tensors = dict(manifest.tensors)
        self.values: dict[str, Any] = manifest.values | {STORED_DTYPES: {}}
        self.layout = layout
        """The components as the script has built them: their classes, parameter groups, dtypes and shapes."""
        self.with_master = with_master
        """Parameters that an engine updates in float32."""
        self.source_keys: dict[str, set[str]] = {}
        """The source's keys for each tensor of the script, as in {"model/fc.weight": {"module.fc.weight", ...}}."""

    def cast(self, name: str, dtype: str) -> None:
        """Have a floating-point tensor read as `dtype`. STORED_DTYPES tells the reader which dtype the file has."""
        entry = self.tensors[name]
        if entry.dtype != dtype and {entry.dtype, dtype} <= _FLOATS:
            self.values[STORED_DTYPES].setdefault(name, entry.dtype)
            self.tensors[name] = replace(entry, dtype=dtype)


# Models


def _match_model(draft: _ManifestDraft, component: str, model: ModuleIndex) -> None:
    """Rename a model's saved tensors and extra state, and have the tensors read in the script's dtypes."""
    prefix = f"{component}/"
    zrun_names = _zrun_names(draft, prefix, model)
    # Take the model's tensors out of the manifest. The loop below puts them back under their new names.
    names = [name for name in draft.tensors if name.startswith(prefix) and "._extra_state" not in name]
    saved = {name.removeprefix(prefix): draft.tensors.pop(name) for name in names}

    root = model.modules[""]
    # For example, a source that was saved under DDP needs "module." stripped from every key.
    strip, add = _choose_prefix(saved, zrun_names, getattr(root, "base_model_prefix", ""))

    for key, entry in saved.items():
        renamed = _rename(key, strip, add)
        if renamed not in zrun_names and _is_obsolete(renamed, model):
            continue  # such as an old BERT's `position_ids`, which would otherwise be reported as a mismatch
        name = zrun_names.get(renamed, prefix + renamed)
        if name not in draft.tensors:
            draft.tensors[name] = entry
        elif _chunk_digests(draft.tensors[name]) != _chunk_digests(entry):
            # The script ties two weights that differ in the source. The made-up name is reported as a mismatch.
            draft.tensors[f"{prefix}{renamed} (not tied)"] = entry
        # `_match_optimizer` looks these up. For `model:actor`, the optimizer may call "fc.weight" "actor.fc.weight".
        draft.source_keys.setdefault(name, set()).update({key, f"{component.rpartition(':')[2]}.{key}"})

    _match_precision(draft, set(zrun_names.values()))
    _rename_extra_state(draft, prefix, strip, add)


def _zrun_names(draft: _ManifestDraft, prefix: str, model: ModuleIndex) -> dict[str, str]:
    """Map every key that the model's state_dict() may have to the one name under which zrun stores that tensor."""
    zrun_names = {name.removeprefix(prefix): name for name in draft.layout.tensors if name.startswith(prefix)}
    # A tied tensor is stored under its first name, as "lm_head.weight" may be under "model/embed.weight".
    zrun_names |= {alias: prefix + first for alias, first in model.aliases.items()}
    # The same goes for all tensors of a module that has two names, as after `self.decoder = self.encoder`.
    zrun_names |= {
        alias: zrun_names[first] for alias, first in expand_shared(zrun_names, shared_modules(model)).items()
    }
    return zrun_names


def _rename(key: str, strip: str, add: str) -> str:
    return add + _WRAPPERS.sub("", key).removeprefix(strip)


def _choose_prefix(saved: Collection[str], known: Collection[str], base: str) -> tuple[str, str]:
    """Return the prefixes (to strip, to add) with which the most `saved` keys become `known` ones.

    DDP adds "module.", zrun's raw export "model/", and a Transformers model with a head its `base`, such as "bert".
    """
    choices = [("", ""), ("module.", ""), ("", "module."), ("model/", "")]
    choices += [("", f"{base}."), (f"{base}.", "")] if base else []
    return max(choices, key=lambda choice: sum(_rename(key, *choice) in known for key in saved))


def _is_obsolete(key: str, model: ModuleIndex) -> bool:
    """Whether the model no longer saves this buffer, or is a Transformers model that says to ignore the key."""
    patterns = getattr(model.modules[""], "_keys_to_ignore_on_load_unexpected", None) or ()
    return key in model.non_persistent or any(re.search(pattern, key) for pattern in patterns)


def _chunk_digests(entry: TensorEntry) -> list[str]:
    return [chunk.digest for chunk in entry.chunks]


def _match_precision(draft: _ManifestDraft, names: set[str]) -> None:
    """For each tensor that both sides have, use the script's dtype, and load any master copy from the same data."""
    for name in names & draft.tensors.keys() & draft.layout.tensors.keys():
        if name in draft.with_master:
            draft.tensors[f"master/{name}"] = draft.tensors[name]
        dtype, *_shape = draft.layout.tensors[name]
        draft.cast(name, dtype)


def _rename_extra_state(draft: _ManifestDraft, prefix: str, strip: str, add: str) -> None:
    """Rename a model's values, which are the results of get_extra_state(), like its tensors."""
    for name in [name for name in draft.values if name.startswith(prefix)]:
        module = _rename(name.removeprefix(prefix), strip, add).removesuffix("_extra_state").rstrip(".")
        draft.values[f"{prefix}{module}._extra_state"] = draft.values.pop(name)


# Optimizers


def _match_optimizer(draft: _ManifestDraft, component: str, settings: Mapping[str, Any]) -> None:
    """Assign the saved state to the script's parameters, by name if the source has names, and else by position.

    `settings` are the hyperparameters of the script's optimizer. A saved group is like
    {"names": [0, 1], "settings": {"lr": 0.1}}, and gets names like ["model/fc.weight", "model/fc.bias"].

    `kind` normally holds the optimizer's class. If the state does not fit, it gets a description instead, so that
    the later comparison of classes reports "saved another kind of optimizer, now AdamW".
    """
    saved = draft.values[component]["groups"]
    wanted = draft.layout.groups[component]
    kind = draft.layout.optimizers[component]
    groups = list(saved)
    for index, (group, names) in enumerate(zip(saved, wanted, strict=False)):
        if not _same_algorithm(group["settings"], settings):
            kind = "another kind of optimizer"
        if _assign_group(draft, component, group["names"], names):
            groups[index] = group | {"names": names}
        else:
            kind = f"an optimizer with other parameters in group {index}"
    draft.values[component] = {"kind": kind, "groups": groups}


def _same_algorithm(saved: Mapping[str, Any], here: Mapping[str, Any]) -> bool:
    # Adam and AdamW have the same settings, and differ only in this value. Older versions of torch lack it.
    decay = {settings["decoupled_weight_decay"] for settings in (saved, here) if "decoupled_weight_decay" in settings}
    if len(decay) > 1:
        return False
    in_only_one = saved.keys() ^ here.keys()
    return in_only_one.isdisjoint(_ALGORITHM_SETTINGS)


def _assign_group(draft: _ManifestDraft, component: str, saved_keys: list[Any], names: list[str]) -> bool:
    """Give the parameters `names` the state of one saved group. Return False if they are other parameters."""
    if len(saved_keys) != len(names):
        return False
    keys = saved_keys
    if all(isinstance(key, str) for key in saved_keys):
        present = set(saved_keys)
        # Find the source's key for each parameter. A tied one may have several, of which `min` just picks one.
        keys = [min(draft.source_keys.get(name, set()) & present, default=None) for name in names]
    if None in keys:
        return False
    return all(_assign_parameter(draft, component, key, name) for key, name in zip(keys, names, strict=True))


def _assign_parameter(draft: _ManifestDraft, component: str, key: object, parameter: str) -> bool:
    """Give a parameter the state that the source has under `key`. Return False if its shape does not fit."""
    state = copy(draft.values.get(f"{component}/state/{key}"))
    draft.values[f"{component}/{parameter}"] = state
    # There are no tensors to rename if the source has no state for it, or if its dtype and shape are unknown.
    if not isinstance(state, dict) or parameter not in draft.layout.tensors:
        return True

    dtype, *shape = draft.layout.tensors[parameter]
    for field in state:
        if (entry := draft.tensors.get(f"{component}/state/{key}/{field}")) is None:
            continue
        name = f"{component}/{parameter}/{field}"
        draft.tensors[name] = entry
        state[field] = {"~tensor": name}
        # These fields always have their parameter's shape, so another shape means another parameter.
        if entry.shape != shape and field in ("exp_avg", "momentum_buffer", "square_avg", "sum"):
            return False
        # As in torch's load_state_dict(), a moment takes the dtype of the weight that is updated, but `step` does not.
        if entry.shape == shape and field != "step":
            draft.cast(name, "F32" if parameter in draft.with_master else dtype)
    return True


# Schedulers, scalers and extras


def _match_stateful(draft: _ManifestDraft, component: str, stateful: Any) -> None:
    """Match a scheduler, scaler or extra. A scheduler with other fields is reported through `kind` too."""
    # The import mistakes a plain dict of tensors, such as {"mean": tensor}, for a module's state_dict(). It stores the
    # tensors, and as the value only the module's empty table of tied weights. Build the dict again from the tensors.
    if draft.values[component] == {"aliases": {}}:
        names = [name for name in draft.tensors if name.startswith(f"{component}/")]
        draft.values[component] = {name.partition("/")[2]: {"~tensor": name} for name in names}

    kind = draft.layout.stateful[component]
    if component.startswith("scheduler") and isinstance(draft.values[component], dict):
        differing = _public_fields(stateful.state_dict()) ^ _public_fields(draft.values[component])
        if differing:
            kind = f"another kind of scheduler (fields that differ: {', '.join(sorted(differing))})"
    draft.values[f"kind/{component}"] = kind


def _public_fields(state: Mapping[str, Any]) -> set[str]:
    """Return the keys by which a scheduler's class is recognized.

    `verbose` depends on the torch version, and DCP drops empty dicts, such as those in `lr_lambdas`.
    """
    return {key for key, value in state.items() if key[:1] != "_" and value != {}} - {"verbose", "lr_lambdas"}
