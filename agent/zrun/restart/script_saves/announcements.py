"""Tells the agent when a save of the script's own is on disk, and whether and how a restart would use it.

The job's resume point comes from these reports. A script does not say when a save is complete, so `Announcer` infers
that from rank 0's entries in the *ledger*, the job's log of the script's saves:

    stepped     the first step is complete
    written     the script writes a file; all files between two steps form one save
    continued   a further step is complete, so the save is *finished*, unless a thread is still writing it

An *export* is a save with weights, but without the optimizer's state.
"""

import atexit
import os
import signal
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from zrun.core.host.storage_thread import StorageThread
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.formats.script_saves import file_types, saves
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.formats.script_saves.separate_saves import narrow
from zrun.restart.fixed_size import SizeTerms, has_fixed_size
from zrun.restart.script_saves import held_files, latest
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.restart.script_saves.origin import OriginFinder
from zrun.restart.script_saves.recording.pending_saves import PendingSaves
from zrun.restart.script_saves.tracker import FinishedSaves, Tracker
from zrun.watch.guard import Guard
from zrun.watch.rank import sigterm
from zrun.watch.rank.context import RankContext
from zrun.watch.script_hooks import script_hooks_of
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of


@dataclass(frozen=True, slots=True)
class SaveTerms:
    """How a restart would use a save.

    Attributes:
        resumable: zrun knows a way to make the script load it.
        how: That way, in words.
        arguments: A suggestion for `restart.args`, if zrun knows no way.
        lacks: What the save is known not to restore.
        is_export: It has no optimizer state.
        lead: A restart prefers it to zrun's state if it is more than this many steps newer. With None, the job's
            resume point stays at zrun's state, because the restart's choice cannot be predicted.
        origin: A checkpoint from before this job, which the script has read before its first step.

    """

    resumable: bool = True
    how: str = ""
    arguments: str = ""
    lacks: str = ""
    is_export: bool = False
    lead: int | None = 0
    origin: str = ""


def announce(
    rank: RankContext, step: int, path: str | Path, next_s: float = 0.0, terms: SaveTerms | None = None
) -> None:
    """On rank 0, tell the agent that the save of `step` is complete at `path`.

    A preemption may wait `next_s` for the next save, unless zrun or the script's handler can save at once.
    """
    if rank.rank != 0 or rank.heartbeat is None:
        return
    obeys_requests = rank.heartbeat.has_flag(Flag.STOPS_AT_STEP)
    # zrun may find only at the stop that it cannot save a captured loop.
    is_captured = rank.settings.capture_loop and training_of(rank).source is StepSource.OPTIMIZERS
    zrun_can_save = obeys_requests and not is_captured
    if zrun_can_save or sigterm.scripts_handler(signal.SIGTERM):
        next_s = 0.0

    place = str(path if "://" in str(path) else Path(path).absolute())
    fields = asdict(terms or SaveTerms())
    with extra_saves_of(rank).untracked():
        # Some checkpoints load only on the number of ranks that wrote them, so the agent must know that number.
        if has_fixed_size(Path(place)):
            fields |= rank.part(SizeTerms).describe()
    rank.note(RankEventKind.SCRIPT_SAVED, step=step, path=place, seconds=next_s, obeys=obeys_requests, **fields)


class FrameworkTerms:
    """Lets the newest training under Trainer or Lightning judge the saves, because it chooses among them later."""

    def __init__(self, _rank: RankContext) -> None:
        self.judge: Callable[[int], tuple[Path, SaveTerms] | None] | None = None
        """Set only under a framework. Takes the step of a save, and returns the checkpoint that a restart would use."""


class Announcer:
    """Follows rank 0's ledger, and announces a save once training has continued and its files are complete.

    It announces what a restart would use, so it passes over a save that holds less than an earlier one, such as a copy
    of the best model.

    No further step follows the script's last save. That one is judged by its files when the script exits.
    """

    def __init__(self, rank: RankContext, tracker: Tracker) -> None:
        self._rank = rank
        self._tracker = tracker
        self._pending = PendingSaves()
        """Knows which of the saves are not complete yet."""
        self._saved_at = time.monotonic()
        self._newest: saves.Save | None = None
        """The last save that was announced."""
        self._all_nodes_see_saves = False
        self._has_optimizer_state = True
        """Whether the optimizers had any state at the last save. They may be gone by the script's exit."""

        self._origin = OriginFinder(tracker.resumption)
        tracker.listeners.append(self._origin.on_event)
        guard = Guard("the report of the script's saves", rank.warn)
        tracker.ledger.listeners.append(guard.wrap(self._follow))
        rank.pollers.append(rank.part(SizeTerms).poll)
        rank.pollers.append(guard.wrap(self._poll))
        script_hooks_of(rank).failed.append(guard.wrap(self._at_error))
        atexit.register(guard.wrap(self._announce_last_save))

    # During the training

    def _follow(self, entry: Entry) -> None:
        if entry["event"] == "stepped":
            self._saved_at = time.monotonic()
        elif entry["event"] == "written" and training_of(self._rank).in_training_thread():
            optimizers = optimizer_steps_of(self._rank).stepping()
            self._has_optimizer_state = not optimizers or any(map(_may_have_state, optimizers))
        self._pending.entries.append(entry)
        if entry["event"] == "continued":
            self._review()

    def _poll(self, at_boundary: bool) -> None:
        if at_boundary and self._pending.awaits_files:
            with self._tracker.paused():
                self._review()

    def _review(self) -> None:
        review = self._pending.review(self._on_complete)
        self._pending.prune(review, self._newest, training_of(self._rank).step)

    def _on_complete(self, save: saves.Save, recent_saves: list[saves.Save]) -> None:
        # `announces_saves` is set if a save adapter reports the program's saves itself.
        if not training_of(self._rank).announces_saves:
            # `narrow` drops the files that were written in the same step, but are no part of the checkpoint.
            self._announce_finished(narrow(save, recent_saves))

    def _announce_finished(self, save: saves.Save) -> None:
        """Announce a save that is complete, unless a restart would prefer an earlier one."""
        earlier = self._newest or self._loaded_save
        if earlier is not None and (save.id < earlier.id or latest.holds_less(save, earlier)):
            return
        # A background thread's save may span several steps, but a framework finds its checkpoint by the exact step.
        if not save.foreground and self._rank.part(FrameworkTerms).judge is not None:
            return

        interval_s = time.monotonic() - self._saved_at
        self._saved_at += interval_s
        self._newest = save
        self._origin.compare_with(save)
        # Publish how many saves have finished, and at what interval.
        count = self._tracker.finished_saves.count + 1
        self._tracker.finished_saves = FinishedSaves(count, self._saved_at, interval_s)
        path = os.path.commonpath(save.state_files)
        self._announce(save.id.step, path, interval_s, is_export=latest.is_export(save))

    @cached_property
    def _loaded_save(self) -> saves.Save | None:
        """The save of an earlier attempt from which this one has resumed."""
        loaded = self._tracker.resumption.loaded_save
        if loaded is None:
            return None
        # `replay` builds the list of saves from ledger entries.
        return next(
            (save for save in replay_saves(self._tracker.entries) if save.id == loaded and save.state_files), None
        )

    # How a restart would use a save

    def _announce(self, step: int, path: str, next_s: float = 0.0, *, is_export: bool) -> None:
        judge = self._rank.part(FrameworkTerms).judge
        if judge is None:
            announce(self._rank, step, path, next_s, self._terms_of_script(Path(path), is_export=is_export))
        elif (chosen := judge(step)) is not None:
            # `path` may also cover what the script has saved after the same step, such as the final model.
            checkpoint, terms = chosen
            if self._is_shared(checkpoint.absolute()):
                announce(self._rank, step, checkpoint, next_s, terms)

    def _terms_of_script(self, path: Path, *, is_export: bool) -> SaveTerms:
        """Return how a restart would use this save of a script without a framework."""
        way_to_resume = self._way_to_resume(path, is_export=is_export)
        return SaveTerms(
            resumable=way_to_resume is not None,
            how=way_to_resume or "",
            arguments="" if way_to_resume else self._suggested_arguments,
            lacks=self._describe_lack(is_export=is_export),
            is_export=is_export,
            lead=None if self._rank.settings.capture_loop else 0,
            origin="" if training_of(self._rank).savers else self._origin.path,
        )

    def _way_to_resume(self, path: Path, *, is_export: bool) -> str | None:
        """Say how the script would load the save, such as "by setting its --resume", or return None if it would not."""
        resumption = self._tracker.resumption
        way = self._tracker.handover.describe_restart()
        # zrun fills in a resume option by itself only if every node sees the save.
        if way is not None and not self._rank.settings.restart_args and not self._is_shared(path):
            way = None

        savers = training_of(self._rank).savers
        has_own_resume = bool(savers) and not savers[0].saves_state  # it uses zrun's Resumable
        if resumption.has_loaded_own() or has_own_resume:
            return way or "which it loads by itself"
        if way is None or is_export or resumption.started_over:
            return None
        return f"{way}, which is untried so far"

    def _describe_lack(self, *, is_export: bool) -> str:
        return "the optimizer's state" if is_export and self._has_optimizer_state else ""

    @cached_property
    def _suggested_arguments(self) -> str:
        return self._tracker.handover.suggest_arguments()

    def _is_shared(self, path: Path) -> bool:
        """Return whether all nodes see this attempt's ledger and `path`. True is cached, to spare further reads."""
        if not self._all_nodes_see_saves:
            entries = self._tracker.ledger.read() if self._rank.world_size > 1 else []
            self._all_nodes_see_saves = self._tracker.handover.is_shared(self._rank.attempt, path, entries)
        return self._all_nodes_see_saves

    # At the script's end

    def _at_error(self, _error: BaseException) -> None:
        """Correct the resume point before an exception is reported, since the rank may be killed before it exits."""
        if replay_saves(tuple(self._pending.entries)):  # the script has saved something
            # Failing or stalled storage must not hold back the report of the error.
            with closing(StorageThread()) as storage, suppress(OSError):
                storage.post(self._announce_replacement)

    def _announce_replacement(self) -> None:
        """Announce the last save if it has replaced files of the newest finished one, which is then of no use."""
        with self._tracker.paused():
            # Leave out the writes that zrun has undone by putting the earlier files back.
            recorded = replay_saves(held_files.without_undone(self._tracker.ledger.read()))
            # A save is `damaged` once some of its files have been replaced or removed.
            finished = [save for save in recorded if save.finished and (save.state_files or save.damaged)]
            if finished and finished[-1].damaged:
                self._announce_last_save()

    def _announce_last_save(self) -> None:
        """Announce the newest complete save by its files alone, because no further step will show that it has ended."""
        if self._rank.child:  # a forked process has inherited the exit handler
            return
        may_have_saved = replay_saves(self._pending.entries) or self._tracker.resumption.workers_have_stepped()
        if not may_have_saved:
            return

        recorded_saves = replay_saves(held_files.without_undone(self._tracker.ledger.read()))
        newest = latest.newest_complete(recorded_saves)
        if newest is not None and newest.attempt == self._rank.attempt:
            self._announce(newest.step, newest.path, is_export=newest.is_export)
        elif self._newest is not None and recorded_saves:
            self._announce_unusable(recorded_saves[-1], announced=self._newest)

    def _announce_unusable(self, save: saves.Save, *, announced: saves.Save) -> None:
        """Report that a restart cannot resume, if `save` is no checkpoint but has overwritten the `announced` one.

        For example, a script may end by writing only its weights to the file that held its full checkpoint.
        """
        replaced = [path for path in save.state_files if path in announced.state_files]
        if replaced and all(map(file_types.is_complete, replaced)):
            is_export = latest.is_export(save)
            terms = SaveTerms(resumable=False, lacks=self._describe_lack(is_export=is_export), is_export=is_export)
            announce(self._rank, save.id.step, os.path.commonpath(replaced), terms=terms)


def _may_have_state(optimizer: Any) -> bool:
    """False for SGD without momentum. Only torch's own optimizers are known to keep all their state in `state`."""
    return not type(optimizer).__module__.startswith("torch.optim.") or any(optimizer.state.values())
