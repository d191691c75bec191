"""The message that tells the agent of a complete save of the script's own. The job's resume point comes from it."""

import signal
from dataclasses import asdict, dataclass
from pathlib import Path

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.restart.fixed_size import SizeTerms, has_fixed_size
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.watch.rank import script_handlers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import StepSource, training_of


@dataclass(frozen=True, slots=True)
class SaveTerms:
    """How a restart would use a save.

    Attributes:
        resumable: zrun knows a way to make the script load it.
        how: That way, in words.
        arguments: A suggestion for `restart.args`, if zrun knows no way.
        setting: Failing that too, the name by which the script seems to resume.
        checkpoint: What {checkpoint} in `restart.args` would be.
        lacks: What the save is known not to restore.
        is_export: It has no optimizer state.
        lead: A restart prefers it to zrun's state if it is more than this many steps newer. With None, the job's
            resume point stays at zrun's state, because the restart's choice cannot be predicted.
            With a lead of 10 and zrun's state at step 100, a save is preferred from step 111 on.
        origin: A checkpoint from before this job, which the script has read before its first step.

    """

    resumable: bool = True
    how: str = ""
    arguments: str = ""
    setting: str = ""
    checkpoint: str = ""
    lacks: str = ""
    is_export: bool = False
    lead: int | None = 0
    origin: str = ""


def announce(
    rank: RankContext,
    step: int,
    path: str | Path,
    next_s: float = 0.0,
    terms: SaveTerms | None = None,
    *,
    kind: RankEventKind = RankEventKind.SCRIPT_SAVED,
) -> None:
    """On rank 0, tell the agent that the save of `step` is complete at `path`.

    `next_s` is the expected time until the script's next save, for which a preemption may wait. It is sent as 0 if
    there is no need to wait, because zrun or the script's SIGTERM handler can save at once.
    """
    if rank.rank != 0 or rank.heartbeat is None:
        return

    obeys_requests = rank.heartbeat.has_flag(Flag.STOPS_AT_STEP)
    # zrun may find only at the stop that it cannot save a captured loop.
    is_captured = rank.settings.capture_loop and training_of(rank).source is StepSource.OPTIMIZERS
    zrun_can_save = obeys_requests and not is_captured
    if zrun_can_save or script_handlers.scripts_handler(signal.SIGTERM):
        next_s = 0.0

    place = str(path if "://" in str(path) else Path(path).absolute())
    fields = asdict(terms or SaveTerms())
    with extra_saves_of(rank).pause_file_tracking():
        # Some checkpoints load only on the number of ranks that wrote them, so the agent must know that number.
        if has_fixed_size(Path(place)):
            fields |= rank.part(SizeTerms).describe()
    rank.note(kind, step=step, path=place, seconds=next_s, obeys=obeys_requests, **fields)
