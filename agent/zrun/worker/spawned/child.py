"""Sets up a worker that the script has started, so that it runs as under `python` and its saves are tracked.

Take a script that calls `mp.spawn`. The script's own process is a rank of the job, and hands each worker a
`WorkerStart` (new_workers.py). The worker calls `set_up`, and gets a context with a heartbeat that nobody reads. If it
later joins a process group, member.py replaces that context with one that the agent watches. `current_rank()` returns
neither, so to Session and the frameworks' adapters this stays a process without an agent.

The *tracker* follows the files that a process saves and loads. It writes them, with the steps, to the ledger, from
which a later attempt learns what to resume from.
"""

import os
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zrun.core import env
from zrun.core.batches.batch_id import BatchId
from zrun.core.ipc.events import RankEventFields, RankEventKind, RankEventWriter
from zrun.core.ipc.heartbeat import create_heartbeat, wake_path
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.settings import RankSettings
from zrun.formats.script_saves import history
from zrun.formats.script_saves.ledger import Ledger
from zrun.watch import hook_installer
from zrun.watch.collectives.group_timeouts import GroupTimeouts
from zrun.watch.errors import report
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.marked_stream import MarkedStream
from zrun.worker.startup import launcher_variables, own_group
from zrun.worker.startup.launcher_variables import Store

if TYPE_CHECKING:
    from typing_extensions import Unpack

# The features of the hook table that count steps and track saves.
_TRACKING_FEATURES: Final = (
    "checkpoint-tracking",
    "edited-files",
    "resume-option",
    "steps",
    "grad-scaler",
    "dcp-state",
    "torch-files",
    "child-saves",
    "dcp-files",
    "torch-save",
    "safetensors-files",
)
_REPORTED_BEFORE_JOINING: Final = {
    RankEventKind.WARNING,
    RankEventKind.RESUME_RISK,
    RankEventKind.SCRIPT_SAVED,
    RankEventKind.PROTECTION,
}
_UNKNOWN_WORLD_SIZE: Final = 1 << 30
"""A worker cannot know how many workers will follow. With this size, each is responsible only for its own files."""


@dataclass(frozen=True, slots=True)
class WorkerStart:
    """What a worker needs from the script that has started it.

    Another version of Python may unpickle it, so it holds only built-in types and zrun's. Paths are strings, because
    the module of `Path` differs between versions.
    """

    rank: int
    """The worker's number in the ledger. Only the first worker of rank 0 has 0."""
    variables: dict[str, str | None]
    """Changes of the environment. None unsets a variable."""
    store: Store
    """Where zrun's rendezvous store is."""
    notes: str | None
    """The path of the script's event file, which the agent reads."""
    spools: dict[int, MarkedStream]
    """The script's stdout and stderr, by descriptor."""
    stderr_spool: str | None
    handover: dict[str, Any] | None
    """What the script's tracker passes on to the worker's, or None if saves are not tracked."""
    trained_until: int | None
    """The last step of the attempt's earlier training, if it has had any."""
    is_copy: bool = False
    """The script runs once per rank, and this worker's parent is not the first copy on its node."""
    run_id: str = ""
    """The script's TORCHELASTIC_RUN_ID."""
    script_pid: int = 0


class WorkerContext(RankContext):
    """Writes to the script's event file. Until it has joined a group, it reports only about saves, as the script."""

    has_joined = False

    def note(self, kind: RankEventKind, **fields: "Unpack[RankEventFields]") -> None:
        if self.has_joined:
            fields["sender"] = os.getpid()
        if self.has_joined or kind in _REPORTED_BEFORE_JOINING:
            super().note(kind, **fields)

    def mark_step(self, step: int, batch: BatchId | None, at: float) -> None:
        if self.has_joined:
            super().mark_step(step, batch, at)

    def fail_rank(self, error: BaseException) -> None:
        """Report the error as the one that has ended the rank's script."""
        report.search_bad_sample(self, error)
        super().note(
            RankEventKind.ERROR_REPORT, **report.record_origin(self, error), **report.describe(error), final=True
        )


class _SetUp(NamedTuple):
    context: WorkerContext
    start: WorkerStart


_current: list[_SetUp] = []
"""This process's latest context and what it was set up with, as the only entry."""


def set_up(start: WorkerStart) -> None:
    """Call in the worker, before it runs any of the script's code, or at the latest before its rendezvous."""
    launcher_variables.adopt(start.variables, start.store)
    worker = new_context(start, start.rank, _UNKNOWN_WORLD_SIZE)
    with tempfile.TemporaryDirectory(dir=env.get(env.SHM_DIR)) as folder:  # the mapping outlives the file
        create_heartbeat(Path(folder, "heartbeat"), worker.rank, worker.attempt, 0.0)
        worker.heartbeat = HeartbeatWriter(Path(folder, "heartbeat"))

    features = ["own-store"]  # lets the workers host a rendezvous store on a port of their choice
    # With an INVITATION, the worker becomes a rank if it joins a group. The group's timeout is set before that happens,
    # so its hook is needed already.
    if env.get(env.INVITATION):
        features.append("group-timeouts")
    install(worker, start, features)

    # If each copy of the script spawned a whole group, the training would run several times. Fail the rank then.
    if start.is_copy and not worker.settings.observe:
        own_group.watch(worker, worker.fail_rank)


def own_start() -> WorkerStart | None:
    """Return this process's WorkerStart, or None if it has none, or has only inherited its parent's by a fork."""
    if not _current or _current[0].context.is_forked_child:
        return None
    return _current[0].start


def new_context(start: WorkerStart, number: int, size: int) -> WorkerContext:
    """Return a context for rank `number` of `size`, without a heartbeat. The previous context stops reporting."""
    agent_wake_path = wake_path(Path(env.get(env.SHM_DIR)))
    worker = WorkerContext(
        rank=number,
        world_size=size,
        attempt=int(env.get(env.ATTEMPT) or 0),
        settings=RankSettings.from_json(env.get(env.SETTINGS)),
        event_writer=RankEventWriter(Path(start.notes), agent_wake_path) if start.notes is not None else None,
        output_streams=start.spools,
        stderr_spool=Path(start.stderr_spool) if start.stderr_spool is not None else None,
        is_spawned_worker=True,
    )

    if _current:
        previous_context = _current[0].context
        previous_context.detach_after_fork()
        worker.part(GroupTimeouts).adopt(previous_context.part(GroupTimeouts))
    os.register_at_fork(after_in_child=worker.detach_after_fork)
    _current[:] = [_SetUp(worker, start)]
    return worker


def last_step_of_attempt(start: WorkerStart) -> int | None:
    """Return the last step that this attempt has trained so far, or None if it has not trained.

    `start.trained_until` may be outdated. If a process trains to step 100 in one group and then joins a second, that
    field is still None, and only the ledger has the 100.
    """
    if start.handover is None:  # saves are not tracked
        return start.trained_until
    worker = _current[0].context
    ledger = Ledger(Path(env.get(env.ATTEMPT_DIR)).parent, worker.attempt, worker.rank, worker.warn)
    step = history.last_step(ledger.read(), worker.attempt)
    return None if step is None else max(step, start.trained_until or 0)


def report_reads(start: WorkerStart, names: list[str]) -> None:
    """Tell a new tracker of the files that the process has read before."""
    if start.handover is None:  # saves are not tracked
        return
    from zrun.restart.script_saves import hooks
    from zrun.watch.process.file_events import FileEvent, Operation

    for name in filter(os.path.isfile, names):
        hooks.report(FileEvent(Operation.READ, name, os.O_RDONLY))


def install(worker: WorkerContext, start: WorkerStart, features: list[str]) -> None:
    """Install these features, and those that track saves if the script has them."""
    if start.handover is None:  # saves are not tracked
        hook_installer.install_in_worker(worker, features)
        return

    hook_installer.install_in_worker(worker, [*features, *_TRACKING_FEATURES])
    from zrun.restart.script_saves import hooks

    if (tracker := hooks.current()) is not None:
        tracker.handover.adopt(start.handover)
        # Earlier processes of this attempt have trained, so this worker counts on from their last step.
        if start.trained_until is not None:
            with tracker.paused():
                tracker.resumption.follow_earlier_stage(start.trained_until)
