"""Lets a restarted script load the `argparse.Namespace` in its own checkpoint.

Since torch 2.6, `torch.load` accepts only tensors, plain values and the classes that are listed as *safe globals*. Many
older scripts store their options with the weights, and so fail at their first resume. A Namespace only holds values,
which torch still checks one by one. See https://pytorch.org/docs/stable/notes/serialization.html#weights-only.
"""

import argparse
from functools import partial
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.restart.script_saves import hooks, refused_classes
from zrun.restart.script_saves.file_events import real_path
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.rank.context import RankContext


def install(patches: Patches, _rank: RankContext) -> None:
    if (tracker := hooks.installed_tracker()) is not None and tracker.resumption.awaits_read:
        patches.observe("load", partial(_load, patches.module))


def _load(serialization: Any, /, *args: Any, **kwargs: Any) -> Observation:
    """Observe a `torch.load`, which runs at the `yield`."""
    tracker = hooks.current()
    if tracker is None or not tracker.resumption.awaits_read or kwargs.get("weights_only") is False:
        return
    if kwargs.get("weights_only") is None and env.get("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD") == "1":
        return
    file = args[0] if args else kwargs.get("f")
    with tracker.paused():
        path = real_path(file) or real_path(getattr(file, "name", None))
        if path is None or not _is_own_save(tracker, path):
            return
        needs_namespace = _needs_namespace(serialization, path)

    with serialization.safe_globals([argparse.Namespace] if needs_namespace else []):
        _, error = yield
    if error is not None:
        refused_classes.mark(error, path)
    elif needs_namespace and tracker.rank.rank == 0:
        tracker.rank.say(f"allowed argparse.Namespace for the script's torch.load of {path}, which this job has saved")


def _is_own_save(tracker: Tracker, path: Path) -> bool:
    """Whether zrun may help the script to resume, and an earlier attempt has saved this file."""
    settings = tracker.rank.settings
    # Under a framework, zrun can fall back to another save, so a refused class must not end the job.
    may_help = bool(settings.restart_args) or (settings.resume != "never" and not tracker.handover.uses_framework())
    return may_help and tracker.earlier_output_handler.home_of(path) in tracker.earlier_files


def _needs_namespace(serialization: Any, path: Path) -> bool:
    """Whether the file has a Namespace, and the script has not allowed that class itself. Unpickles nothing."""
    try:
        return "argparse.Namespace" in serialization.get_unsafe_globals_in_checkpoint(path)
    except Exception:  # it has another format or cannot be read, which is for the script's own load to report
        return False
