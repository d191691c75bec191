"""Lets a restarted script load options, paths and NumPy's numbers from its own checkpoint.

Since torch 2.6, `torch.load` accepts only tensors, plain values and the classes that are listed as *safe globals*. Many
older scripts store their options with the weights, or take their learning rate from a NumPy array, and so fail at their
first resume. These classes only hold values, which torch still checks one by one.
See https://pytorch.org/docs/stable/notes/serialization.html#weights-only.
"""

import argparse
import sys
from functools import partial
from pathlib import Path, PosixPath, PurePosixPath
from types import SimpleNamespace
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.restart.script_saves import hooks, refused_classes
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.file_events import real_path
from zrun.watch.rank.context import RankContext

_CLASSES: Final = (argparse.Namespace, SimpleNamespace, PosixPath, PurePosixPath)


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
        refused_names = _find_refused_names(serialization, path)
        allowed = _choose_allowed(refused_names)

    # torch removes these again afterwards. As pairs with a name, they differ from the classes that the script allows.
    with serialization.safe_globals([(value, name) for name, value in allowed.items()]):
        _, error = yield
    if error is not None:
        refused_classes.mark(error, path)
    elif allowed and tracker.rank.rank == 0:
        names = ", ".join(sorted(refused_names))
        tracker.rank.say(f"allowed {names} for the script's torch.load of {path}, which this job has saved")


def _is_own_save(tracker: Tracker, path: Path) -> bool:
    """Whether zrun may help the script to resume, and an earlier attempt has saved this file."""
    settings = tracker.rank.settings
    # Under a framework, zrun can fall back to another save, so a refused class must not end the job.
    may_help = bool(settings.restart_args) or (settings.resume != "never" and not tracker.handover.uses_framework())
    return may_help and tracker.earlier_output_handler.home_of(path) in tracker.earlier_files


def _find_refused_names(serialization: Any, path: Path) -> set[str]:
    """Return the file's classes and functions that neither torch nor the script has allowed. Unpickles nothing."""
    try:
        return set(serialization.get_unsafe_globals_in_checkpoint(path))
    except Exception:  # it has another format or cannot be read, which is for the script's own load to report
        return set()


def _choose_allowed(refused_names: set[str]) -> dict[str, Any]:
    """Return what zrun allows for a file with these names, by the names that pickle uses."""
    known: dict[str, Any] = {_name_of(cls): cls for cls in _CLASSES}
    dtypes: dict[str, Any] = {}
    np = sys.modules.get("numpy")  # torch has imported it, if it is installed
    if np is not None and any(name.startswith("numpy.") for name in refused_names):
        # `bytes` is how the content of an empty array is pickled.
        known |= {_name_of(cls): cls for cls in (np.ndarray, np.dtype, bytes)}
        # These two functions have no public name, and NumPy 2 has moved them from `core` to `_core`.
        for function in (np.float64().__reduce__()[0], np.empty(0).__reduce__()[0]):
            known |= {f"numpy.{core}.multiarray.{function.__name__}": function for core in ("core", "_core")}
        # The class of a dtype is not named in the file, but torch checks it. Leaving out the others refuses objects.
        codes = "?" + np.typecodes["AllInteger"] + np.typecodes["AllFloat"]
        dtypes = {_name_of(type(np.dtype(code))): type(np.dtype(code)) for code in codes}
    return {name: known[name] for name in refused_names if name in known} | dtypes


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
