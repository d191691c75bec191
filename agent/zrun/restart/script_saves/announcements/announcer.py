"""Finds out when a save of the script's own is complete, so that the agent can be told of it.

A script does not say when it has finished saving. So that is inferred from rank 0's entries in the ledger.
`replay_saves` builds a list of saves from entries such as these:

    stepped     the first step has ended
    written     the script writes a file; all files between two steps form one save
    continued   a further step has ended, so the script has left its saving code, and the save is marked `finished`

A background thread may still be writing then, as after `dcp.async_save`. Once it is done, the save is *complete*.
An *export* is a save with weights, but without the optimizer's state.
"""

import atexit
import os
import time
from contextlib import closing, suppress
from functools import cached_property, partial

from zrun.core.guard import Guard
from zrun.core.host.storage_thread import StorageThread
from zrun.formats.script_saves import saves
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.formats.script_saves.separate_saves import narrow_to_checkpoint
from zrun.restart.fixed_size import SizeTerms
from zrun.restart.script_saves import held_files, latest
from zrun.restart.script_saves.announcements.common_files import CommonFileWarning
from zrun.restart.script_saves.announcements.judge import FrameworkTerms, SaveJudge
from zrun.restart.script_saves.announcements.stalls import StallCheck
from zrun.restart.script_saves.origin import OriginFinder
from zrun.restart.script_saves.recording.pending_saves import PendingSaves
from zrun.restart.script_saves.save_names import names_of
from zrun.restart.script_saves.tracker import FinishedSaves, Tracker
from zrun.watch.rank.context import RankContext
from zrun.watch.script_hooks import script_hooks_of
from zrun.watch.steps.training import training_of


class Announcer:
    """Follows rank 0's ledger, and announces a save once training has continued and its files are complete.

    It announces what a restart would use, so it passes over a save that holds less than an earlier one, such as a copy
    of the best model.

    No further step follows the script's last save. That one is judged by its files when the script exits, or
    when it hangs.
    """

    def __init__(self, rank: RankContext, tracker: Tracker) -> None:
        self._rank = rank
        self._tracker = tracker
        self._pending = PendingSaves()
        """Knows which of the saves are not complete yet."""
        self._saved_at = time.monotonic()
        """When the last save was announced, or the first step ended. It gives the interval between saves."""
        self._last_announced: saves.Save | None = None

        self._origin = OriginFinder(tracker.resumption)
        """Notices if the script has begun with a checkpoint from before this job."""
        self._judge = SaveJudge(rank, tracker, self._origin)
        """Tells the agent of a save, and of how a restart would use it."""
        self._stall_check = StallCheck(rank, tracker, self._judge)
        self._is_sharded: bool | None = None

        tracker.listeners.append(self._origin.on_event)
        guard = Guard("the report of the script's saves", rank.warn)

        def follow_join() -> None:
            guard.disabled |= rank.rank != 0  # each task of srun is rank 0 until they join

        rank.join_listeners.append(follow_join)
        tracker.ledger.listeners.append(guard.wrap(self._follow))
        tracker.ledger.listeners.append(guard.wrap(CommonFileWarning(tracker).on_ledger_entry))
        rank.pollers.append(rank.part(SizeTerms).poll)  # measures the pace of steps, which announcements need
        rank.pollers.append(guard.wrap(self._poll))
        script_hooks_of(rank).error_callbacks.append(guard.wrap(self._at_error))
        script_hooks_of(rank).stall_callbacks.append(guard.wrap(self._at_stall))
        atexit.register(guard.wrap(self._announce_last_save))

    # During the training

    def _follow(self, entry: Entry) -> None:
        if entry["event"] == "stepped":
            self._saved_at = time.monotonic()
        elif entry["event"] == "written" and training_of(self._rank).in_training_thread():
            self._judge.note_optimizers()  # whether they have any state that the save should hold
        self._pending.entries.append(entry)
        self._stall_check.withdraw()
        if entry["event"] == "continued":
            self._review()

    def _poll(self, at_boundary: bool) -> None:
        """Between two steps, look again at any save whose files were still being written."""
        if at_boundary and self._pending.awaits_files:
            with self._tracker.paused():
                self._review()

    def _review(self) -> None:
        """Call `_on_complete` for each save that has become complete, and drop the entries that are done with."""
        review = self._pending.review(self._on_complete)
        self._pending.prune(review, self._last_announced, training_of(self._rank).step)

    def _on_complete(self, save: saves.Save, recent_saves: list[saves.Save]) -> None:
        # `announces_saves` is set if a save adapter reports the program's saves itself.
        if not training_of(self._rank).announces_saves:
            # Drop the files that were written in the same step, but are no part of the checkpoint.
            self._announce_complete(narrow_to_checkpoint(save, recent_saves), recent_saves)

    def _announce_complete(self, save: saves.Save, recent_saves: list[saves.Save]) -> None:
        """Announce a save that is complete, unless a restart would prefer an earlier one."""
        earlier = self._last_announced or self._loaded_save
        # A slow background save can complete after a newer one. A copy of the best model can hold less.
        if earlier is not None and (save.id < earlier.id or latest.holds_less(save, earlier)):
            return
        # A framework finds its checkpoint by the exact step. A background thread's save may span several steps, so it
        # is not announced, and the earlier resume point stands.
        if not save.is_foreground and self._is_under_framework():
            return

        interval_s = time.monotonic() - self._saved_at
        self._saved_at += interval_s
        # The save before shows whether this one has a folder to itself.
        find_value = partial(self._find_placeholder_value, save, [*filter(None, [earlier]), *recent_saves])
        self._last_announced = save
        self._origin.compare_with(save)  # did the set-up read a file that is named like one of this save?
        # Publish how many saves have been announced, and at what interval.
        count = self._tracker.finished_saves.count + 1
        self._tracker.finished_saves = FinishedSaves(count, self._saved_at, interval_s)
        path = os.path.commonpath(save.state_files)
        if len(save.state_files) == 1 and self._has_other_shards(save):
            path = str(save.state_files[0].parent)
        self._judge.announce_save(
            save.id.step, path, interval_s, find_value=find_value, is_export=latest.is_export(save)
        )

    def _find_placeholder_value(self, save: saves.Save, recent_saves: list[saves.Save]) -> str:
        """Return what a restart would put in for {checkpoint}, or "" if rank 0's files do not show that."""
        if self._is_under_framework() or self._is_sharded:
            return ""
        others = [other for other in recent_saves if other.id != save.id]
        with self._tracker.paused(), suppress(OSError):  # the script may have deleted the folder
            return str(names_of(save, [*others, save]).path)
        return ""

    def _has_other_shards(self, save: saves.Save) -> bool:
        """Whether rank 0's only file is a shard. The other ranks' entries are read just for the first such save."""
        file = save.state_files[0]
        if file.suffix == ".distcp":
            return True
        if self._is_sharded is None and self._rank.world_size > 1:
            with suppress(OSError):
                self._is_sharded = any(
                    other != file and other.parent == file.parent and saves.pattern(other) == saves.pattern(file)
                    for whole_save in replay_saves(self._tracker.ledger.read())
                    if whole_save.id == save.id
                    for other in whole_save.state_files
                )
        return bool(self._is_sharded)

    def _at_stall(self) -> None:
        is_left_to_others = self._is_under_framework() or training_of(self._rank).announces_saves
        if self._tracker.recorder.unfinished_save_steps and not is_left_to_others:
            self._stall_check.run()

    def _is_under_framework(self) -> bool:
        return self._rank.part(FrameworkTerms).judge is not None

    @cached_property
    def _loaded_save(self) -> saves.Save | None:
        """The save of an earlier attempt from which this one has resumed."""
        loaded = self._tracker.resumption.loaded_save
        if loaded is None:
            return None
        return next(
            (save for save in replay_saves(self._tracker.entries) if save.id == loaded and save.state_files), None
        )

    # At the script's end

    def _at_error(self, _error: BaseException) -> None:
        """Correct the resume point before an exception is reported, since the rank may be killed before it exits."""
        if replay_saves(tuple(self._pending.entries)):  # the script has saved something
            # Failing or stalled storage must not hold back the report of the error.
            with closing(StorageThread()) as storage, suppress(OSError):
                storage.post(self._announce_replacement)

    def _announce_replacement(self) -> None:
        """Announce the last save if it has replaced files of the newest finished one, which is then of no use.

        Say that last.pt was announced for step 100. The script overwrites it after step 200, and raises in step 201.
        """
        with self._tracker.paused():
            # Leave out the writes that zrun has undone by putting the earlier files back.
            recorded = replay_saves(held_files.without_undone(self._tracker.ledger.read()))
            finished = [save for save in recorded if save.finished and (save.state_files or save.has_lost_files)]
            if finished and finished[-1].has_lost_files:
                self._announce_last_save()

    def _announce_last_save(self) -> None:
        """Announce the newest complete save by its files alone, because no further step will show that it has ended."""
        if self._rank.is_forked_child:  # a forked process has inherited the exit handler
            return
        # The saves of worker processes that the script has started are not among this process's entries.
        may_have_saved = replay_saves(self._pending.entries) or self._tracker.resumption.workers_have_stepped()
        if not may_have_saved:
            return

        recorded_saves = replay_saves(held_files.without_undone(self._tracker.ledger.read()))
        newest = latest.newest_complete(recorded_saves)
        if newest is not None and newest.attempt == self._rank.attempt:
            self._judge.announce_save(
                newest.step, newest.path, find_value=lambda: newest.path, is_export=newest.is_export
            )
        elif self._last_announced is not None and recorded_saves:
            # This attempt has announced a save, but has no complete one now. Its last may have overwritten that.
            self._judge.announce_unusable(recorded_saves[-1], announced=self._last_announced)
