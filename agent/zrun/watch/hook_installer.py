"""Installs each feature of the hook table once the script has imported its module. This does not import torch.

The table, core/hooks/table.py, lists every change that zrun makes to Python or a library. A *feature* is a named set of
such hooks, with the function that installs them. That function gets a `Patches`, which applies the hooks and can undo
them all.

Two further duties follow at the end: suspending hang detection if the feature `steps` is off, and dealing with the
libraries' versions.
"""

import importlib
import sys
from collections.abc import Callable, Collection, Iterable
from functools import partial
from types import ModuleType
from typing import Final

from zrun.core import env
from zrun.core.hooks import dynamo, patches, versions
from zrun.core.hooks.table import FEATURES, Feature
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.guard import Guard, summarize
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext

_NO_STEPS: Final = "steps is off, so hangs are not detected until a framework or Session reports a step"
_RESTORED_MODULES: Final = {
    "torch": "torch",
    "transformers.trainer": "transformers",
    "lightning.pytorch.trainer.trainer": "lightning",
    "pytorch_lightning.trainer.trainer": "lightning",
    "accelerate.accelerator": "accelerate",
    "deepspeed.runtime.engine": "deepspeed",
}
"""The modules whose state zrun restores, each with its library in SUPPORTED."""
_DUMP_FILE_RENAMED_IN: Final = (2, 8)
"""The torch release that renamed the environment variable for the flight recorder's dump file."""
_installed: list[patches.Patches] = []


def install(rank: RankContext) -> None:
    """Call once in a monitored rank, before the script is loaded."""
    _configure(rank)
    guard = Guard("checking the libraries' versions", rank.warn)
    when_imported("torch", guard.wrap(lambda torch: adapt_to_torch(getattr(torch, "__version__", ""))))
    for name, library in _RESTORED_MODULES.items():
        _when_loaded(name, guard.wrap(partial(warn_if_untested, rank, library)))
    _install_on_import(rank, FEATURES.values())
    if not patches.is_on("steps") and rank.rank == 0:
        rank.warn(_NO_STEPS)
    rank.pollers.append(_UnseenSteps(rank).poll)


def install_in_worker(worker: RankContext, names: Collection[str]) -> None:
    """Install the named features in a process that the script has started.

    A forked process has inherited its rank's hooks. The named features are removed and installed anew, and the hooks
    of frameworks are only removed, because they need a rank.
    """
    for inherited in _installed[::-1]:
        if inherited.feature.name in names or inherited.feature.library not in ("python", "torch"):
            inherited.remove()
            _installed.remove(inherited)
    _configure(worker)
    _install_on_import(worker, [feature for name, feature in FEATURES.items() if name in names])


def _configure(rank: RankContext) -> None:
    # A job that is only observed gets no feature that would change its behavior.
    intervening = [name for name, feature in FEATURES.items() if feature.intervenes and rank.settings.observe]
    patches.configure({*rank.settings.disable_hooks, *intervening}, rank.warn)
    when_imported("torch", Guard("hiding hooks from torch.compile", rank.warn).wrap(lambda _: dynamo.connect()))


def _install_on_import(rank: RankContext, features: Iterable[Feature]) -> None:
    for feature in features:
        if not feature.installer:
            continue
        for name in feature.modules:
            _when_loaded(name, partial(_install_and_remember, rank, feature))


def _when_loaded(name: str, call: Callable[[ModuleType], object]) -> None:
    """Wait for a module and also for its package, which `call` may import."""
    # megatron is only a namespace, which has no code whose end could be awaited.
    package = ".".join(name.split(".")[: 2 if name.startswith("megatron.") else 1])
    when_imported(package, lambda _: when_imported(name, call))


def _install_and_remember(rank: RankContext, feature: Feature, module: ModuleType) -> None:
    if (feature_patches := install_feature(rank, feature, module)) is not None:
        _installed.append(feature_patches)


def install_feature(rank: RankContext, feature: Feature, module: ModuleType) -> patches.Patches | None:
    """Install all of a feature, or else nothing of it. A forked child is not monitored, and gets nothing."""
    feature_patches = None

    def failed(error: Exception) -> None:
        if feature_patches is not None:
            feature_patches.remove()
        patches.switch_off(feature.name, f"of an error ({summarize(error)})")

    with Guard.calling(failed):
        # `acquire` returns None for a feature that is off. An installer is "module:function", relative to zrun.
        if feature.installer and not rank.child and (feature_patches := patches.acquire(feature.name, module)):
            path, _, function = feature.installer.partition(":")
            getattr(importlib.import_module(f"zrun.{path}"), function)(feature_patches, rank)
            return feature_patches
    return None


class _UnseenSteps:
    """A poller that suspends hang detection while nothing can report a step. The setup limit would end the job."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._suspended = False

    def poll(self, _at_boundary: bool) -> None:
        rank = self._rank
        if rank.heartbeat is None:
            return
        sees_steps = rank.heartbeat.completed() or rank.has_flag(Flag.USES_SESSION) or patches.is_on("steps")
        if not sees_steps:
            self._suspended = True
            rank.raise_flag(Flag.REPLACED)  # as after an exec, the watchdog then expects no progress
        elif self._suspended:
            self._suspended = False
            rank.lower_flag(Flag.REPLACED)


def warn_if_untested(rank: RankContext, library: str, module: ModuleType) -> None:
    """Warn if zrun was not tested with this version of the library.

    The warning normally comes in the first attempt. For a version that is only a newer minor release, it comes in the
    later attempts instead, which resume.
    """
    version = getattr(sys.modules[module.__name__.partition(".")[0]], "__version__", "")
    problem = versions.describe_untested(library, version)
    if not problem or rank.rank != 0 or rank.child:
        return

    is_resume = rank.attempt > 1
    is_due = is_resume if versions.is_newer_minor(library, version) else not is_resume
    if is_due:
        patches.warn_once(f"the version of {library}", f"{problem}; {versions.ADVICE}")


def adapt_to_torch(version: str) -> None:
    """Set the flight recorder's dump file under its former variable too, if this torch reads only that one."""
    release = versions.release_of(version)
    current, deprecated = env.FLIGHT_DUMP_FILES
    if release and release < _DUMP_FILE_RENAMED_IN and env.get(current) and not env.get(deprecated):
        env.put(deprecated, env.get(current))
