"""Reports the script's calls of a library's save functions as the phase `save`, which has its own timeout."""

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext


def install_phases(patches: Patches, rank: RankContext) -> None:
    """Observe every target of the feature as a save."""
    observers = Observers(patches, rank)
    for target in patches.targets(Kind.WRAPPER):
        observers.as_phase(target, Phase.SAVE)
