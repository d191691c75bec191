"""Reports the script's import of torch as the phase BOOT, in which the attempt does not count as running yet.

The bootstrap ends the phase once it has instrumented torch. That happens once, so the phase cannot begin afterwards:
a standby has instrumented torch before the script starts, and only hides it from `sys.modules`.
"""

from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    def before_import(_event: str, args: tuple[Any, ...]) -> None:
        if args[0].partition(".")[0] == "torch" and rank.phase()[0] is Phase.SETUP:
            rank.enter_phase(Phase.BOOT)

    patches.listen(before_import)
    when_imported("torch", lambda _: patches.remove())
