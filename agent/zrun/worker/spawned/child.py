"""Sets up a worker that the script has started, so that it runs as under `python` and its saves are tracked.

The worker gets a context of its own, with a heartbeat that nobody reads. `current_rank()` does not return it, so to the
rest of zrun this stays a process without an agent.
"""

import os
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zrun.core import env
from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc.events import RankEventFields, RankEventKind, RankEventWriter
from zrun.core.ipc.heartbeat import create_heartbeat
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.watch import hook_installer
from zrun.watch.errors import report
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.marked_stream import MarkedStream
from zrun.worker.startup import launcher_variables, own_group
from zrun.worker.startup.launcher_variables import Store

if TYPE_CHECKING:
    from typing_extensions import Unpack

_FEATURES: Final = (
    "checkpoint-tracking",
    "resume-option",
    "steps",
    "grad-scaler",
    "dcp-state",
    "torch-files",
    "torch-save",
    "safetensors-files",
    "own-store",
)
_REPORTED: Final = {
    RankEventKind.WARNING,
    RankEventKind.RESUME_RISK,
    RankEventKind.SCRIPT_SAVED,
    RankEventKind.PROTECTION,
}
_UNKNOWN_WORLD_SIZE: Final = 1 << 30
"""A worker cannot know how many will follow. Each is then responsible for its own files, and for no others."""


@dataclass(frozen=True, slots=True)
class WorkerStart:
    """What a worker needs from its rank."""

    rank: int
    """The worker's number in the ledger. Only the first worker of rank 0 has 0."""
    variables: dict[str, str | None]
    """Changes of the environment. None unsets a variable."""
    store: Store
    notes: Path | None
    spools: dict[int, MarkedStream]
    stderr_spool: Path | None
    handover: dict[str, Any] | None
    """None if the rank does not track saves."""
    trained_until: int | None
    """The last step of the attempt's earlier training, if it has had any."""
    is_copy: bool = False
    """The script's own code runs in it, and the node's first rank starts the same worker."""


class _WorkerContext(RankContext):
    """Reports about saves in the name of its rank, and keeps its steps to itself."""

    def note(self, kind: RankEventKind, **fields: "Unpack[RankEventFields]") -> None:
        if kind in _REPORTED:
            super().note(kind, **fields)

    def mark_step(self, step: int, batch: BatchId | None, at: float) -> None:
        pass

    def fail_rank(self, error: BaseException) -> None:
        """Report the error as the one that has ended the rank's script."""
        report.investigate(self, error)
        super().note(
            RankEventKind.ERROR_REPORT, **report.record_origin(self, error), **report.describe(error), final=True
        )


def set_up(start: WorkerStart) -> None:
    """Call in the worker, before it runs any of the script's code."""
    launcher_variables.adopt(start.variables, start.store)
    worker = _WorkerContext(
        rank=start.rank,
        world_size=_UNKNOWN_WORLD_SIZE,
        attempt=int(env.get(env.ATTEMPT) or 0),
        settings=RankSettings.from_json(env.get(env.SETTINGS)),
        notes=RankEventWriter(start.notes) if start.notes is not None else None,
        spools=start.spools,
        stderr_spool=start.stderr_spool,
        spawned=True,
    )
    with tempfile.TemporaryDirectory(dir=env.get(env.SHM_DIR)) as folder:  # the mapping outlives the file
        create_heartbeat(Path(folder, "heartbeat"), worker.rank, worker.attempt, 0.0)
        worker.heartbeat = HeartbeatWriter(Path(folder, "heartbeat"))
    os.register_at_fork(after_in_child=worker.forget)
    hook_installer.install_in_worker(worker, _FEATURES if start.handover is not None else ("own-store",))
    if start.is_copy and not worker.settings.observe:
        own_group.watch(worker, worker.fail_rank)
    if start.handover is None:
        return
    from zrun.restart.script_saves import hooks

    if (tracker := hooks.current()) is not None:
        tracker.handover.adopt(start.handover)
        if start.trained_until is not None:
            with tracker.paused():
                tracker.resumption.follow_earlier_stage(start.trained_until)
