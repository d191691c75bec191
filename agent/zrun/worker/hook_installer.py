"""Installs each feature of the hook table once the script has imported its module. This does not import torch."""

import importlib
from functools import partial
from types import ModuleType
from typing import Final

from zrun.core.hooks import dynamo, patches
from zrun.core.hooks.table import FEATURES, Feature
from zrun.core.ipc.heartbeat import Flag
from zrun.worker.guard import Guard
from zrun.worker.process import torch_version
from zrun.worker.process.import_hooks import when_imported
from zrun.worker.rank.context import RankContext

_NO_STEPS: Final = "steps is off, so hangs are not detected until a framework or Session reports a step"


def install(rank: RankContext) -> None:
    """Call once in a monitored rank, before the script is loaded."""
    intervening = [name for name, feature in FEATURES.items() if feature.intervenes and rank.settings.observe]
    patches.configure({*rank.settings.disable_hooks, *intervening}, rank.warn)
    when_imported("torch", Guard("hiding hooks from torch.compile", rank.warn).wrap(lambda _: dynamo.connect()))
    check = Guard("checking torch's version", rank.warn)
    when_imported("torch", check.wrap(lambda torch: torch_version.adapt(rank, getattr(torch, "__version__", ""))))
    for feature in FEATURES.values():
        for name in feature.modules if feature.installer else ():
            # An installer may import the library, so the package's own import has to be over too.
            when_imported(name.partition(".")[0], partial(_wait_for_module, rank, feature, name))
    if not patches.is_on("steps") and rank.rank == 0:
        rank.warn(_NO_STEPS)
    rank.sweepers.append(_UnseenSteps(rank).sweep)


def _wait_for_module(rank: RankContext, feature: Feature, name: str, _package: ModuleType) -> None:
    when_imported(name, partial(install_feature, rank, feature))


def install_feature(rank: RankContext, feature: Feature, module: ModuleType) -> patches.Patches | None:
    """Install all of a feature, or else nothing of it. A forked child is not monitored, and gets nothing."""
    acquired = None

    def failed(warning: str) -> None:
        if acquired is not None:
            acquired.remove()
        patches.switch_off(feature.name, f"of an error {warning[warning.index('(') :]}")

    with Guard(feature.name, failed):
        if feature.installer and not rank.child and (acquired := patches.acquire(feature.name, module)):
            path, _, function = feature.installer.partition(":")
            getattr(importlib.import_module(f"zrun.{path}"), function)(acquired, rank)
            return acquired
    return None


class _UnseenSteps:
    """A sweeper that suspends hang detection while nothing can report a step. The setup limit would end the job."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._suspended = False

    def sweep(self, _moved_on: bool) -> None:
        rank = self._rank
        if rank.heartbeat is not None and not (rank.heartbeat.completed() or rank.session or patches.is_on("steps")):
            self._suspended = True
            rank.raise_flag(Flag.REPLACED)
        elif self._suspended:
            self._suspended = False
            rank.lower_flag(Flag.REPLACED)
