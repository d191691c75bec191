"""Converts the parts of a saved state that earlier releases have stored in another form.

A state is converted in memory, after it has been read. A checkpoint is never rewritten. The loader states of releases
up to 0.5.0 need a live loader, so loaders/ reads those itself.
"""

from collections.abc import Mapping
from itertools import repeat
from typing import Any

import torch

from zrun.state.tensors import placement
from zrun.state.tensors.values import encode


def read_old_devices(record: Mapping[str, Any]) -> None:
    """Mark the tensors that a record of zrun 0.5.0 or older wants restored to the host.

    Such a record has "on_cpu": a list with one flag per tensor or, in the oldest ones, a single flag for all.
    """
    if "on_cpu" not in record:
        return
    tensors: dict[str, torch.Tensor] = {}
    encode(record["tensors"], "", tensors)
    flags = record["on_cpu"] if isinstance(record["on_cpu"], list) else repeat(record["on_cpu"])
    for tensor, was_on_host in zip(tensors.values(), flags, strict=False):
        if was_on_host:
            placement.set_destination(tensor, placement.HOST)


def legacy_worker_state(*, running: bool) -> dict[str, Any]:
    """Return the state of workers in a save of an earlier release, which tells at most whether they were running."""
    return {"running": running}


def upgrade_validation_workers(state: dict[str, Any]) -> None:
    """Copy an earlier release's record of the validation loaders into the reader's state, where OtherLoaders reads it.

    That record has one flag per loader: [False, True] says that only the loader now named "1" had running workers.
    """
    running = [str(number) for number, started in enumerate(state["validation_workers"]) if started]
    state["reader"]["others"] = {"named": dict.fromkeys(running, legacy_worker_state(running=True)), "unknown": []}


def upgrade_hook_state(saved: dict[str, Any], records: dict[str, Any]) -> None:
    """Turn the two entries that Lightning's HookState had `saved` in earlier releases into `records` of attributes.

    exported[name] = state                 becomes   name.self: {"state": state}
    changed[name]["values"][key] = value   becomes   name.key:  {"tensors": value, "on_cpu": ...}
    key in changed[name]["created"]        becomes   name.key:  {"omitted": ""}, which a start hook creates again
    """
    for name, state in saved.pop("exported", {}).items():
        records[f"{name}.self"] = {"omitted": "it could not be saved"} if state is None else {"state": state}

    for name, changes in saved.pop("changed", {}).items():
        changed = {
            key: {"tensors": tensors, "on_cpu": key in changes["on_host"]} for key, tensors in changes["values"].items()
        }
        created = {key: {"omitted": ""} for key in changes["created"]}
        for key, record in (changed | created).items():
            records.setdefault(f"{name}.{key}", record)
