"""Installs each feature of the hook table once the script has imported its module. This does not import torch.

The table, core/hooks/table.py, lists every change that zrun makes to Python or a library. A *feature* is a named set of
such hooks, with the function that installs them. That function gets a `Patches`, which applies the hooks and can undo
them all.
"""

import importlib
from collections.abc import Callable, Collection, Iterable
from functools import partial
from types import ModuleType
from typing import Final

from zrun.core.guard import Guard
from zrun.core.hooks import dynamo, patches
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.table import FEATURES, Feature
from zrun.core.ipc.heartbeat import Flag
from zrun.watch import hub_uploads
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.process.library_versions import adapt_to_torch, warn_if_untested
from zrun.watch.rank.attendance import Attendance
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
"""The modules whose state zrun restores, each with the library whose version is checked when it is imported."""
_installed: list[patches.Patches] = []


def install(rank: RankContext) -> None:
    """Call once in a monitored rank, before the script is loaded."""
    _configure(rank)
    guard = Guard("checking the libraries' versions", rank.warn)
    when_imported("torch", guard.wrap(lambda torch: adapt_to_torch(getattr(torch, "__version__", ""))))
    for name, library in _RESTORED_MODULES.items():
        _when_loaded(name, guard.wrap(partial(warn_if_untested, rank, library)))
    _install_on_import(rank, FEATURES.values())

    # The feature `steps` counts a plain loop's steps. Without it, a healthy rank would seem to hang in its set-up.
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
    Guard("keeping zrun's files out of uploads", rank.warn).call(hub_uploads.watch)


def _install_on_import(rank: RankContext, features: Iterable[Feature]) -> None:
    for feature in features:
        if not feature.installer:  # the script asks for such a feature itself, by using Session for example
            continue
        for name in feature.modules:
            _when_loaded(name, partial(_install_and_remember, rank, feature))


def _when_loaded(name: str, call: Callable[[ModuleType], object]) -> None:
    """Wait for a module and also for its package, which `call` may import."""
    parts = name.split(".")
    package = parts[0]
    if package == "megatron":  # only a namespace, which has no code whose end could be awaited
        package = ".".join(parts[:2])
    when_imported(package, lambda _: when_imported(name, call))


def _install_and_remember(rank: RankContext, feature: Feature, module: ModuleType) -> None:
    if (feature_patches := install_feature(rank, feature, module)) is not None:
        _installed.append(feature_patches)
    elif feature.collective and patches.has_failed(feature.name):
        with Guard("the report of a missing feature to the other ranks", rank.warn):
            rank.part(Attendance).report_absence(resumes=feature.layer is Layer.STATE)


def install_feature(rank: RankContext, feature: Feature, module: ModuleType) -> patches.Patches | None:
    """Install all of a feature, or else nothing of it.

    Nothing is installed for a context that a fork has inherited. A worker that zrun watches has a context of its own.
    """
    if not feature.installer or rank.is_forked_child:
        return None

    def switch_off(error: Exception) -> None:
        if feature_patches is not None:
            feature_patches.remove()
        patches.switch_off_after(feature.name, error)

    feature_patches: patches.Patches | None = None
    with Guard.with_error_handler(switch_off):
        feature_patches = patches.acquire(feature.name, module)
        if feature_patches is None:  # the feature is off
            return None
        path, _, function = feature.installer.partition(":")  # as in "watch.debugger:install"
        installer = getattr(importlib.import_module(f"zrun.{path}"), function)
        installer(feature_patches, rank)
        return feature_patches
    return None


class _UnseenSteps:
    """A poller that suspends hang detection while nothing can report a step."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._suspended = False

    def poll(self, _at_boundary: bool) -> None:
        rank = self._rank
        if rank.heartbeat is None:
            return
        sees_steps = rank.heartbeat.completed_step() or rank.has_flag(Flag.USES_SESSION) or patches.is_on("steps")
        if not sees_steps:
            self._suspended = True
            rank.raise_flag(Flag.REPLACED)  # as after an exec, the watchdog then expects no progress
        elif self._suspended:
            self._suspended = False
            rank.lower_flag(Flag.REPLACED)
