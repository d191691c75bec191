"""Chooses what a framework's training resumes from, and has all ranks agree on it.

The candidates are zrun's own state and the checkpoints that the framework has written. The framework's rank 0, the
*leader*, proposes one by the rules of `chooser.choose`, and the others accept it if they can all see it.
"""

import functools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch.distributed as dist

from zrun.core import env
from zrun.core.errors import CheckpointError, UnreadableError
from zrun.core.guard import Guard
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.inputs.edits import edits_of
from zrun.restart.resume import chooser
from zrun.restart.resume.catalog import Format
from zrun.restart.resume.chooser import Candidate
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.optimizer_settings import KEY as OPTIMIZER
from zrun.restart.script_saves.earlier_output import retries
from zrun.watch.rank.attendance import Attendance
from zrun.watch.rank.context import current_rank

_Gather = Callable[[Any], list[Any]]


@dataclass(frozen=True, slots=True)
class Saved:
    """The framework's step and position in zrun's own state."""

    step: int
    position: dict[str, Any]


class OwnState(Protocol):
    """zrun's own state of a training. ManagedTraining implements it, in a layer that this one may not import."""

    @property
    def guard(self) -> Guard: ...

    def offer(self) -> Candidate | None:
        """Return the saved state as a candidate, if there is one to resume from."""

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's value."""

    def accept(self, reason: str) -> Saved:
        """Note that the offered state was chosen, and return where it continues."""


@dataclass(frozen=True, slots=True)
class ResumeSource:
    """zrun's state or a checkpoint. Without either, the framework does what the script has asked for."""

    state: Saved | None = None
    """zrun restores its own state, and the framework must load nothing."""
    checkpoint: str | None = None
    """The framework loads this checkpoint."""
    is_of_job: bool = False
    """An earlier attempt has written the checkpoint. Otherwise it stands in for the one that the script asks for."""


@dataclass(frozen=True, slots=True)
class _AgreedSource:
    checkpoint: Entry | None
    """The record of the chosen checkpoint. None stands for zrun's state if that was offered, and else for no source."""
    reason: str = chooser.NEWEST
    unshared: bool = False
    """A checkpoint was passed over, because some rank does not see it."""


def await_set_ups(world_size: int) -> None:
    """Wait for all ranks to finish their set-up, if zrun may have renamed the output folder for it. Collective.

    zrun renames it for a script that refuses to start while its folder exists. Creating FrameworkCheckpoints moves the
    files back, and a rank that is still in its set-up would then refuse. So call this first, unless the framework has
    just synchronized its ranks, as Lightning has.
    """
    if retries.follows_refusal(env.get(env.RESTART_CAUSE)):
        # The exchange serves only as a barrier.
        _gather(None, world_size)


def choose_source(
    checkpoints: FrameworkCheckpoints,
    managed: OwnState | None,
    world_size: int,
    *,
    sealed: bool = False,
    resumes_by_itself: bool = False,
    requested: Callable[[], list[Candidate]] | None = None,
) -> ResumeSource:
    """Return zrun's state or the job's newest checkpoint, whichever is better, or else an intact starting point.

    Collective. Call it before the framework loads anything.

    Args:
        checkpoints: Those that the framework has written for this training.
        managed: The saver of zrun's own state, if it is on.
        world_size: The framework's number of ranks.
        sealed: ZrunCallback or Resumable has added checksums to the framework's checkpoints, and chooses among them
            itself. Then only zrun's state may be returned.
        resumes_by_itself: The script has asked the framework to load a checkpoint.
        requested: Lists the checkpoint that the script asks for, and then older ones that may stand in for it.

    """
    rank = current_rank()

    # 1. If zrun has a state, compare it with the job's checkpoints. After an error, the guard leaves `choice` None.
    choice = None
    if managed is not None and (state := managed.offer()) is not None:
        with managed.guard:
            choice = _agree(checkpoints, state, managed.gather)
        if choice is not None and choice.checkpoint is None:
            if not resumes_by_itself:
                edits_of(rank).check_before_resume()
            # No checkpoint is better, so zrun's state wins, and `checkpoints` must expect no load.
            checkpoints.resume_elsewhere()
            return ResumeSource(state=managed.accept(choice.reason))

    if sealed:
        return ResumeSource()

    # 2. Use the checkpoint that has won above. If nothing was compared, choose among the job's checkpoints alone.
    # A rank without a heartbeat does not run under zrun.
    may_resume = rank.heartbeat is not None and rank.attempt > 1 and rank.settings.resume != "never"
    if choice is None and may_resume:
        choice = _agree(checkpoints, None, functools.partial(_gather, world_size=world_size))
    if choice is None:
        choice = _AgreedSource(None)
    if choice.checkpoint is not None and not resumes_by_itself:
        edits_of(rank).check_before_resume()
    # If no checkpoint was chosen although an earlier attempt has written one, this reports that it goes unused.
    checkpoints.resume_from(choice.checkpoint, unshared=choice.unshared)
    if choice.checkpoint is not None:
        return ResumeSource(checkpoint=choice.checkpoint["path"], is_of_job=True)

    # 3. The job has nothing to resume from. If the script asks for an incomplete checkpoint, pass an older one.
    if requested is not None and rank.heartbeat is not None:
        # If zrun cannot read it, the framework loads what the script has asked for, as without zrun.
        with Guard("checkpoint validation", rank.warn), suppress(UnreadableError):
            return ResumeSource(checkpoint=_older_if_incomplete(requested(), checkpoints.format))
    return ResumeSource()


def find_samples(checkpoints: FrameworkCheckpoints, path: str, world_size: int) -> dict[str, Any] | None:
    """Return the position in samples of a checkpoint that this job has written. Collective."""
    if current_rank().attempt == 1:
        return None
    # Only the leader has the checkpoint's entry, and the other ranks contribute None.
    return next(filter(None, _gather(checkpoints.find_entry(path).get("samples"), world_size)), None)


def settle_optimizer_settings(checkpoints: FrameworkCheckpoints, path: str | None, world_size: int) -> None:
    """Call once the framework has loaded its checkpoint at `path`, or none, and then `report`. Collective."""
    settings = checkpoints.optimizer_settings
    if path is None:
        settings.begin()
        return
    saved = checkpoints.find_entry(str(Path(path).absolute())).get(OPTIMIZER)
    if current_rank().attempt > 1:  # only the leader has the checkpoint's entry
        saved = next(filter(None, _gather(saved, world_size)), None)
    settings.apply(saved)


def _agree(checkpoints: FrameworkCheckpoints, state: Candidate | None, gather: _Gather) -> _AgreedSource:
    """Take the leader's choice, unless it is a checkpoint that some rank does not see. Collective."""
    # Every rank but the leader proposes None, as does the leader after an error.
    proposal = next(filter(None, gather(checkpoints.propose(state))), None)
    if proposal is None:
        return _AgreedSource(None)
    checkpoint, reason = proposal
    if checkpoint is None or all(gather(checkpoints.is_visible(checkpoint["path"]))):
        return _AgreedSource(checkpoint, reason)
    return _AgreedSource(None, f"not every rank sees {checkpoint['path']}", unshared=True)


def _gather(value: Any, world_size: int) -> list[Any]:
    """Exchange values through the framework's own process group, which works where zrun's saving does not."""
    if world_size == 1 or not dist.is_initialized():
        return [value]
    if (absent_rank := current_rank().part(Attendance).find_rank_without_resume()) is not None:
        raise CheckpointError(f"the ranks cannot agree on a checkpoint, because zrun has failed on rank {absent_rank}")
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def _older_if_incomplete(candidates: list[Candidate], checkpoint_format: Format) -> str | None:
    """Return the newest complete candidate, if the first one is incomplete. Each rank looks for itself."""
    requested_paths = [candidate.path for candidate in candidates]
    chosen = chooser.select(
        candidates, requested_paths, functools.partial(chooser.inspected_for_resume, checkpoint_format.find_defect)
    )
    if chosen.path is None:  # none is complete, so there is nothing better to offer
        return None
    if not chosen.skipped:  # the one that the script asks for is complete
        return None
    if (rank := current_rank()).rank == 0:
        reasons = "; ".join(f"{Path(skipped['path']).name}: {skipped['reason']}" for skipped in chosen.skipped)
        rank.warn(f"{reasons}: {checkpoint_format.framework} resumes from {chosen.path.name}")
    return str(chosen.path)
