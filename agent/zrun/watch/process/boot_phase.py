"""Reports the script's import of torch as the phase BOOT, in which the attempt does not count as running yet.

monitoring.py ends the phase once torch is loaded and instrumented.

A standby loads torch before the script starts, and hides it, so that the script imports it a second time. Nothing would
end a phase that began then. So this hook is removed after the first import.
"""

from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    def before_import(_event: str, args: tuple[Any, ...]) -> None:
        """Handle Python's audit event `import`."""
        module_name = args[0]
        if module_name.partition(".")[0] != "torch":
            return
        phase, _ = rank.phase()
        if phase is Phase.SETUP:
            rank.enter_phase(Phase.BOOT)

    patches.on_audit_events(before_import)
    when_imported("torch", lambda _: patches.remove())
