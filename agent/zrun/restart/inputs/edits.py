"""Compares a node's files with the record before the script runs, and applies the rule for this kind of start.

An automatic restart ends at once. A requeue ends only when zrun is about to continue the training, because a script
that resumes by itself would have done so without zrun too. Any other start lists the changes, and goes on.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

from zrun.core import env
from zrun.core.diagnosis.risks import EDITED_TRAINING, FILES_EDITED
from zrun.core.guard import Guard
from zrun.core.hooks.patches import is_on
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings.commands import quote_command
from zrun.core.strings.formatting import format_list
from zrun.formats.inputs import record
from zrun.formats.inputs.comparison import InputChanges, find_changes, is_just_written, list_untrained
from zrun.formats.inputs.record import Entry
from zrun.formats.inputs.summary import InputSummary, hash_changed, summarize
from zrun.restart.inputs import hooks
from zrun.restart.inputs.launch_notes import LaunchNotes
from zrun.restart.inputs.recorder import InputRecorder, ProcessOrigin

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext

_HINT: Final = "undo the change, unless it is meant for this job too; then run {resume}"


class Edits:
    """A rank's comparison of its node's files with the record."""

    def __init__(self, rank: "RankContext") -> None:
        self.changes: InputChanges | None = None
        """Since the previous attempt. None if there is no record, as in a run that an earlier release has stored."""
        self.unaccepted: list[str] = []
        """The files that were edited before a requeue, and with which the job has not trained yet."""
        self._rank = rank
        self._entries: list[Entry] = []

    @property
    def _has_record(self) -> bool:
        has_place = bool(env.get(env.RUN_DIR) and env.get(env.ATTEMPT_DIR))  # the record lies in the run directory
        return has_place and self._rank.heartbeat is not None

    def check(self, _arguments: Sequence[str] = ()) -> None:
        """End an automatic restart whose inputs have changed. Call before the script is even opened."""
        rank = self._rank
        if not self._has_record or not is_on(hooks.FEATURE) or rank.attempt <= 1:
            return
        must_be_equal = False
        with Guard("the search for edited files", rank.warn):
            must_be_equal = self._compare()
            if self.changes is not None and self.changes.files:
                # A faster rank may have begun, and have generated a file again. It has then said so in the record.
                must_be_equal = self._compare()
        if self.changes is None or "code" in rank.settings.allow_changed:
            return
        if self.changes.unreadable:
            rank.warn(f"zrun could not read {format_list(self.changes.unreadable, 3)} to look for an edit")
        if self.changes.by_others:
            files = format_list(self.changes.by_others, 3)
            rank.warn(f"the job goes on with {files}, which an init container or another run has rewritten")
        if must_be_equal and self.changes.files and rank.is_fatal(FILES_EDITED):
            self._end_job(FILES_EDITED, self.changes, "while the job ran")

    def check_before_resume(self) -> None:
        """Call when zrun itself continues the training: it restores a state, or gives the script a checkpoint."""
        if self.unaccepted:
            self._end_job(EDITED_TRAINING, InputChanges(edited=self.unaccepted), "since the job last trained")

    def _end_job(self, risk: str, changes: InputChanges, when: str) -> NoReturn:
        from zrun.restart.verify.results import end_job  # a spawned worker has no need of it

        hint = _HINT.format(resume=quote_command("resume", env.get(env.JOB)))
        end_job(self._rank, risk, changes.describe(env.get(env.JOB), when), hint)

    def _compare(self) -> bool:
        """Set `changes`. Return whether this attempt is an automatic restart of the one that it was compared with."""
        origin = self._locate()
        node = Path(origin.node_dir).name
        self.changes = None
        try:
            self._entries = reads.retry(partial(record.read_all, origin.run_dir))
        except OSError as error:
            self._rank.warn(f"zrun could not look for edited files: {error}")
            return False
        earlier: set[int] = {entry["requested"] for entry in self._entries if 0 < entry["attempt"] < origin.attempt}
        if not earlier:
            return False

        for entry in self._entries:
            if (entry["event"], entry["attempt"], entry["node"]) == (record.STARTED, origin.attempt, node):
                # The node's scripts have begun.
                self.changes = InputChanges(edited=entry["edited"], written=record.list_written(self._entries))
                self.unaccepted = entry.get("unaccepted", [])
                return False
        is_automatic = max(earlier) == origin.requested
        compare = partial(find_changes, origin.run_dir, self._entries, node=node, place=origin.place)
        self.changes = compare(max(earlier), has_late=is_automatic)

        untrained = list_untrained(self._entries)
        # A fault in a requeue's set-up must not get its edits past the rule.
        is_requeue = origin.requested == origin.attempt or origin.requested in untrained
        if is_requeue and not self._are_edits_accepted():
            trained = max(earlier - untrained, default=0)
            # A deleted file may have lain on the disk of the earlier allocation.
            edited = self.changes.edited if trained == max(earlier) else compare(trained, has_late=False).edited
            began_at = record.find_command_start(self._entries)
            self.unaccepted = [file for file in edited if not is_just_written(file, began_at)]
        return is_automatic

    def _are_edits_accepted(self) -> bool:
        """Whether the user has asked for this attempt, or allows any edit."""
        rank = self._rank
        if "code" in rank.settings.allow_changed or not rank.is_fatal(EDITED_TRAINING):
            return True
        return not rank.is_automatic_restart and reads.exists(RunFolder(self._locate().run_dir).accepted_edits_marker)

    def has_edits_since(self, attempt: int) -> bool:
        """Whether the job has taken a file that was edited or deleted after `attempt` had begun."""
        starts = (entry for entry in self._entries if entry["event"] == record.STARTED and entry["attempt"] > attempt)
        return bool(self.changes and self.changes.files) or any(start["edited"] for start in starts)

    def begin(self, arguments: Sequence[str]) -> None:
        """Report the edits with which this attempt begins, and start recording. Call just before the script runs."""
        if not self._has_record:
            return
        earlier = self._summarize_record()
        changed_sources = hash_changed(earlier.sources) if self._rank.rank == 0 else {}
        if env.of_rank("LOCAL_RANK", "0") == "0":
            self._report([file for file, digest in changed_sources.items() if digest and file not in earlier.results])

        recorder = InputRecorder(self._locate(), hooks.select_inputs(arguments))
        recorder.learn(self._entries)
        edited = self.changes.files if self.changes else []
        now = time.time()
        began_at = min(now, record.find_command_start(self._entries))
        recorder.add(record.STARTED, at=now, began_at=began_at, edited=edited, unaccepted=self.unaccepted)
        if changed_sources or (earlier.output and self._rank.rank == 0):
            recorder.add(record.HASHED, digests=changed_sources)
        hooks.record_arguments(recorder, arguments)
        self._rank.join_listeners.insert(0, lambda: recorder.move_to(self._locate()))
        self._rank.pollers.append(hooks.finish_write_backs)
        if self.unaccepted:
            self._rank.pollers.append(partial(self._note_training, recorder))
        hooks.listen_in_rank(recorder, LaunchNotes(recorder, earlier, arguments))

    def _note_training(self, recorder: InputRecorder, at_boundary: bool) -> None:
        if at_boundary and self.unaccepted and self._rank.update_count:
            self.unaccepted = []
            recorder.add(record.TRAINED)

    def _summarize_record(self) -> InputSummary:
        if not self._entries:
            run_dir = self._locate().run_dir
            with suppress(OSError):
                # Before the first attempt, only the launch has written.
                self._entries = record.read_all(run_dir) if self._rank.attempt > 1 else record.read_from(run_dir, 0)[0]
        return summarize(self._entries)

    def _report(self, changed_sources: list[str]) -> None:
        """Report the edits as a risk of the resume. The sources' bytes count where `check` has not compared them."""
        from zrun.restart.verify.results import FoundRisk, Risk  # a spawned worker has no need of it

        changes = InputChanges(edited=changed_sources)
        if self.changes is not None:
            # A script that rewrites a module which it is running gets its restart, and a warning.
            rewritten = [file for file in changed_sources if file in self.changes.written and file.endswith(".py")]
            changes = InputChanges([*self.changes.edited, *rewritten], self.changes.deleted)
        _edited[:] = changes.files
        if changes.files and "code" not in self._rank.settings.allow_changed:
            what = changes.describe(env.get(env.JOB), "since the previous attempt")
            if self._rank.settings.strict and self._are_edits_accepted():
                self._rank.warn(what)  # a risk would end the job
            else:
                FoundRisk(Risk.CODE_CHANGED, what).report(self._rank)

    def _locate(self) -> ProcessOrigin:
        return ProcessOrigin(
            node_dir=str(Path(env.get(env.ATTEMPT_DIR)).parent),
            place=int(env.of_rank("GROUP_RANK") or 0),
            attempt=self._rank.attempt,
            requested=self._rank.settings.requested_attempt or self._rank.attempt,
            rank=self._rank.rank,
        )


_edited: list[str] = []
"""On a node's first rank, the files that have changed since the previous attempt."""


def was_edited() -> bool:
    """Whether the script or its settings differ from the previous attempt's. Only a node's first rank knows."""
    return bool(_edited)


def edits_of(rank: "RankContext") -> Edits:
    return rank.part(Edits)
