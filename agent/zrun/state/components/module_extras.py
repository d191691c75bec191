"""Saves what a module's state_dict() leaves out: non-persistent buffers, and which submodules are in eval mode.

`component` is the module's name in the checkpoint, such as `model`. A ModuleIndex lists its submodules and tensors.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from zrun.core import env
from zrun.restart.models.module import ModuleIndex
from zrun.restart.models.module_state import NonPersistentBuffers, set_training_flags, training_flags
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, flatten_into
from zrun.watch.objects.shards import Shard


class ModuleExtras:
    """Create it before training, so that a save can tell what training has changed."""

    def __init__(self, model: ModuleIndex) -> None:
        self._buffers = NonPersistentBuffers(model)
        self._began_in_eval = _in_eval(model)

    def save(self, component: str, model: ModuleIndex, shards: list[Shard], values: dict[str, Any]) -> None:
        values[f"eval/{component}"] = _in_eval(model)
        values[f"began-in-eval/{component}"] = self._began_in_eval
        flatten_into(f"buffers/{component}", self._buffers.changed(model), shards, values)

    def read(self, component: str, model: ModuleIndex, source: CheckpointReader) -> list[Callable[[], None]]:
        """Return the actions that restore the saved state. Nothing is changed yet."""
        key = f"buffers/{component}"
        if key not in source.values:
            return []

        # The current buffers by their saved names. They help to choose the device for each saved one.
        live = {f"{key}/{name}": table.get(attribute) for name, (table, attribute) in model.non_persistent.items()}
        buffers = decode(
            source.values[key], lambda name: placement.read(source, name, live.get(name), default=model.device)
        )
        return [
            partial(self._buffers.load, model, buffers, are_placed=True),
            partial(set_training_flags, model, _flags_to_restore(component, model, source)),
        ]


def _flags_to_restore(component: str, model: ModuleIndex, source: CheckpointReader) -> dict[str, bool]:
    """Return the `training` flag of the submodules that get their saved one."""
    in_eval = set(source.values[f"eval/{component}"])
    if _is_from_unfinished_training(source):  # the same training continues, so every submodule gets its saved mode
        return {name: name not in in_eval for name in training_flags(model)}

    # The checkpoint is from a finished training, or from another job.
    if "" in in_eval:
        return {}  # the root module was in eval mode, and a final evaluation must not carry over
    # Restore only the flags that the training had switched, such as that of a frozen BatchNorm.
    switched = in_eval.symmetric_difference(source.values.get(f"began-in-eval/{component}", ()))
    return {name: name not in in_eval for name in switched}


def _is_from_unfinished_training(source: CheckpointReader) -> bool:
    """Whether this job saved the checkpoint before its last step."""
    manifest = source.manifest
    return env.get(env.JOB) in (None, "", manifest.job) and manifest.step != manifest.fingerprint.get("total_steps")


def _in_eval(model: ModuleIndex) -> list[str]:
    return [name for name, training in training_flags(model).items() if not training]
