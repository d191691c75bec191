"""Has a program save through its SaveAdapter: when zrun asks (`save_extra`), or by its own schedule (`save_if_due`).

An extra save must leave the user's checkpoints as they would be under torchrun. In particular, it must not make the
program's *rotation*, which keeps only the newest few, delete one. So each extra save is recorded, later rotations leave
it out, and it replaces the previous extra save.
"""

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.errors import message_of
from zrun.core.ipc.heartbeat import Phase
from zrun.restart.saves.save_adapter import SaveAdapter, StagedSaves
from zrun.restart.script_saves import room
from zrun.restart.script_saves.extra_saves import extra_saves_of, is_remote
from zrun.restart.script_saves.shield import Shield
from zrun.restart.script_saves.staging import Staging
from zrun.watch.errors.phases import in_phase
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.sigterm import EndedByAgent

OnAnyRank = Callable[[bool], bool]
"""A collective that returns whether any rank has passed True. It also serves as a barrier."""
NOT_SAVED: Final = "the program did not save"


@dataclass(frozen=True, slots=True)
class ExtraSaveOutcome:
    path: str = ""
    """Empty if the save has failed on any rank. A user's adapter may also return it only on rank 0."""
    problem: str = ""
    """This rank's error."""


def save_extra(adapter: SaveAdapter, step: int, on_any_rank: OnAnyRank) -> ExtraSaveOutcome:
    """Make the program save `step`, and return once that is on disk. Collective."""
    rank = current_rank()
    extras = extra_saves_of(rank)
    with in_phase(rank, Phase.SAVE), _without_making_room():
        # A Shield protects the existing files from the save. It tells new files by their time, so it is made before the
        # barrier below lets any rank write.
        shield = Shield(extras, forced=True)
        # A save that the user has asked for is kept for good. On rank 0, `close` returns whether this is one.
        requested = on_any_rank(extras.user_requests.close())
        if isinstance(adapter, StagedSaves) and (target := adapter.place(step)) is not None:
            return _save_staged(adapter, step, Staging(extras, target), on_any_rank, requested=requested)
        return _save_shielded(adapter, step, shield, on_any_rank, requested=requested)


@contextlib.contextmanager
def _without_making_room() -> Iterator[None]:
    """Suspend the rule that zrun deletes its own checkpoints when a write of the script finds the disk full.

    zrun's exact state is worth more than an extra save.
    """
    # That rule frees space through the entries of `room.holders`.
    holders = [*room.holders]
    room.holders.clear()
    try:
        yield
    finally:
        room.holders[:] = holders


def _save_staged(
    adapter: StagedSaves, step: int, staging: Staging, on_any_rank: OnAnyRank, *, requested: bool
) -> ExtraSaveOutcome:
    """Have the program write to a hidden folder, and publish that by a rename if all ranks succeed. Collective."""
    rank = current_rank()
    is_rank_zero = rank.rank == 0

    def write() -> None:
        with staging.writing():
            adapter.write(step, staging.path)

    def publish() -> None:
        if is_rank_zero:
            staging.publish(step, requested=requested, **adapter.facts())
            adapter.make_newest(step)

    def follow_up() -> None:
        """Run what had to wait for the save's final name, such as the program's callbacks."""
        for action in staging.when_published:
            action()
        adapter.published()

    obstacle = staging.obstacle() if is_rank_zero else ""
    if on_any_rank(bool(obstacle)):
        return ExtraSaveOutcome(problem=obstacle)
    for part in (write, publish):
        problem = problem_of(part)
        if on_any_rank(bool(problem)):
            staging.abandon()
            return ExtraSaveOutcome(problem=problem)

    # On a node that does not share the folder with rank 0, the hidden folder is still there. So every other rank tries
    # the rename too, and whoever succeeds looks after that node's part.
    has_published = is_rank_zero or staging.publish_own(step, requested=requested)
    if has_published:
        staging.clean_up()
    on_any_rank(has_published)  # only a barrier: all files now have their final names

    problem = problem_of(follow_up)
    on_any_rank(has_published)  # another barrier: no rank adds to the save any more
    if has_published:
        extra_saves_of(rank).record_follow_up(staging.target)  # the callbacks may have added files
        delete_superseded_saves(adapter, staging.target, step)
    return ExtraSaveOutcome(str(staging.target), problem)


def _save_shielded(
    adapter: SaveAdapter, step: int, shield: Shield, on_any_rank: OnAnyRank, *, requested: bool
) -> ExtraSaveOutcome:
    """Force the save of a program that writes where it likes, and undo it if it fails on any rank. Collective.

    The `shield` keeps the files that the program deletes or overwrites meanwhile, so that they can be put back.
    """
    extras = extra_saves_of(current_rank())
    is_rank_zero = extras.rank.rank == 0
    path = ""

    def write() -> None:
        nonlocal path
        with shield.watching():
            path = str(adapter.save(step, force=True) or "")
            adapter.wait()

    problem = problem_of(write)
    if not problem and is_rank_zero and not path:
        problem = NOT_SAVED
    if on_any_rank(bool(problem)):
        undo_problem = problem_of(shield.undo)
        return ExtraSaveOutcome(problem=problem or undo_problem)

    problem = problem_of(shield.release)
    if _is_recorded_by_this_rank(path, step):
        with contextlib.suppress(OSError):  # it is not a file that this rank can see
            # A folder that also holds older files is not zrun's to delete.
            if is_remote(path) or shield.is_new(Path(path)):
                extras.record(path, step, requested=requested)
            delete_superseded_saves(adapter, path, step)
    return ExtraSaveOutcome(path, problem)


def _is_recorded_by_this_rank(path: str, step: int) -> bool:
    """Whether this rank should record the path as an extra save, which means that zrun may delete it later.

    For step 40:

        ckpt-40            rank 0 records it
        ckpt-40-rank3.pt   rank 3 records it, because each rank seems to have its own file
        last.pt, ckpts     no rank does: it may be the program's only checkpoint, or the folder with all of them
    """
    numbers = [int(digits) for digits in re.findall(r"\d+", Path(path).name)]
    if step not in numbers:
        return False
    numbers.remove(step)
    rank = current_rank().rank
    return rank == 0 or rank in numbers


def delete_superseded_saves(adapter: SaveAdapter, path: str | Path, step: int) -> None:
    """Delete the extra saves that the complete checkpoint at `path` makes needless. See `superseded_by`."""
    rank = current_rank()
    extras = extra_saves_of(rank)
    if names := extras.superseded_by(path, step):
        with in_phase(rank, Phase.SAVE):
            extras.delete(names, step, adapter.delete_remote if isinstance(adapter, StagedSaves) else None)


def save_if_due(adapter: SaveAdapter, step: int) -> str | Path | None:
    """Let the program save by its own schedule. Its errors are its own."""
    if isinstance(adapter, StagedSaves):
        return adapter.save(step, force=False)
    # In a regular save, the shield moves zrun's extra saves out of sight, so that the rotation does not count them.
    rank = current_rank()
    shield = Shield(extra_saves_of(rank), forced=False)
    try:
        with shield.watching():
            return adapter.save(step, force=False)
    finally:
        try:
            shield.release()
        except OSError as error:
            rank.warn(f"zrun could not put a checkpoint back after the program's save: {error}")


def problem_of(action: Callable[[], object]) -> str:
    """Run a part of the program's save, and return its error message, if any."""
    rank = current_rank()
    rank.catches_errors = True  # an exception in the action will not end the script
    try:
        with in_phase(rank, Phase.SAVE):
            action()
    except EndedByAgent as ended:
        # The agent's signal may interrupt a save that is handling a harmless error, as shutil.move does in its copy.
        # That error must not be reported as the cause.
        ended.__context__ = None
        raise
    except (SystemExit, KeyboardInterrupt):
        raise
    except BaseException as error:  # torch's CheckpointException is no Exception
        return f"{type(error).__name__}: {message_of(error)}"
    finally:
        rank.catches_errors = False
    return ""
