"""Tries one value for the script's resume option in each attempt, and judges whether the script has accepted it.

zrun cannot know what an option such as `--resume` takes: a file, a folder or a keyword. So values.py lists candidates.
If the script does not resume with one, the attempt ends with a *refusal*, an error that has zrun restart it with the
next value. That attempt learns the outcome from the `entries` of the ledger.

Once the script has opened the checkpoint, the value is right. An error after that is an ordinary crash, which may be
chance, such as a lack of memory in the first step. An *export*, a save without the optimizer's state, gets one try.
"""

import hashlib
import re
import traceback
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import OptionConflict, ZrunError, message_of
from zrun.core.ipc.heartbeat import Flag
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves import refused_classes
from zrun.restart.script_saves.latest import Checkpoint
from zrun.restart.script_saves.option_tries import Try, TryOutcome, next_try
from zrun.restart.script_saves.options import outcomes
from zrun.restart.script_saves.options.conflicts import Conflicts
from zrun.watch.errors.outages import find_outage_of
from zrun.watch.rank.context import RankContext

NOT_THE_SCRIPTS_FAULT: Final = re.compile(
    r"gloo|nccl|^Dist\w+Error|connection|timed out|cuda error|terminated with signal", re.IGNORECASE
)
"""Matches errors of the network, a device or a signal, which say nothing about the value of the option."""
STATE_GAVE_WAY: Final = "state-gave-way"
"""A ledger event: zrun has not restored its state, so that the next attempt is given a newer save of the script."""
OPTION_GIVEN_UP: Final = "option-given-up"
"""A ledger event: the script has accepted no value for its option, and the job goes on without that save."""


class OptionTrial:
    """The value that this attempt passes.

    `choose` and `begin` are called while the script parses its arguments. Later, `refusal` is called if the script ends
    without a step, or `refusal_of_ignored` if it trains without loading.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, entries: list[Entry]) -> None:
        self._rank = rank
        self._ledger = ledger
        self._entries = entries
        self._filled = ""
        """The option as zrun has filled it in, such as `--resume out/last.pt`. A refusal empties it again."""
        self._checkpoint: Checkpoint | None = None
        """The checkpoint for which that value stands."""
        self._try = Try(0, failed=0)
        """Which candidate value this attempt passes. `choose` sets it."""
        self._count = 0
        """The number of candidate values."""
        self._lacks_file = False
        """The script has opened the checkpoint, and then not found a file."""
        self.conflicts = Conflicts()
        """The script's other options, one of which it may refuse beside the resume option."""

    @cached_property
    def _outcomes(self) -> list[TryOutcome]:
        return outcomes.of_earlier_tries(self._entries, self._rank.attempt)

    def choose(self, count: int) -> int:
        """Return the index of the candidate value that this attempt passes, out of `count`.

        A value that has worked is kept, and a refused one gives way to the next.
        """
        self._try = next_try(self._outcomes, count)
        self._count = count
        return self._try.value

    def begin(self, arguments: str, checkpoint: Checkpoint) -> None:
        """Note that the script's resume option now has `arguments`, which stand for `checkpoint`."""
        # A script may parse its arguments several times, but the value is announced only once.
        if self._rank.rank == 0 and arguments != self._filled:
            self._rank.say(f"restarting with {arguments}, the script's own resume option")
            self._ledger.append(outcomes.FILLED, cause=env.get(env.RESTART_CAUSE), saved_step=checkpoint.step)
        self._checkpoint = checkpoint
        self._filled = arguments

    def refusal(self, error: BaseException | None, *, has_read: bool) -> ZrunError | None:
        """The script has ended before its first step. Return the error to report if the option may be the cause.

        `has_read` says whether the script has read any save of this job.
        """
        # A ResumeRiskError is zrun's own, and has its explanation already.
        if not self._filled or self._was_stopped(error) or isinstance(error, ResumeRiskError):
            return None

        if error is None or (isinstance(error, SystemExit) and not error.code):
            if has_read:  # it has ended well, because no step was left
                return None
            outcome = "it ended without reading the checkpoint"
        else:
            outcome = f"{type(error).__name__}: {message_of(error)}"

        # Unreachable storage would have failed with any value.
        is_outage = error is not None and find_outage_of(error) is not None
        if is_outage or NOT_THE_SCRIPTS_FAULT.search(outcome):
            return None
        if self._has_opened():
            return self._refusal_of_opened(error, outcome)
        place = self._place_if_unexplained(error)
        is_last = not self._has_another_value and not self._may_repeat_first_value(place)
        summary = f"the script did not resume with {self._filled}: {outcome}"
        return self._refuse(ZrunError, summary, is_last=is_last, place=place, conflict=self.conflicts.find(error))

    def _has_opened(self) -> bool:
        entries = self._ledger.read_attempt()
        return self._checkpoint is not None and outcomes.has_opened(entries, self._checkpoint.step)

    def _refusal_of_opened(self, error: BaseException | None, outcome: str) -> ZrunError | None:
        """Give up a save that the job can do without. A script that has resumed before may fail once with an export."""
        self._lacks_file = isinstance(error, FileNotFoundError)
        has_failed_before = self._outcomes[-1:] == [TryOutcome.OPENED]
        if self._may_be_cut_off:
            # It may also be whole, so it is kept after a first error that is not about a missing file.
            is_kept = refused_classes.is_marked(error) or not (has_failed_before or self._lacks_file)
        else:
            is_kept = TryOutcome.TRAINED in self._outcomes and not has_failed_before
        if not self._can_go_on_without() or (is_kept and not self._can_fall_back_to_state()):
            return None
        summary = f"with {self._filled}, the script read its checkpoint but took no step: {outcome}"
        return self._refuse(ZrunError, summary, is_last=True)

    def _place_if_unexplained(self, error: BaseException | None) -> str:
        """Identify the lines that have raised. Return "" if the script has exited, or its error names the save."""
        if error is None or isinstance(error, SystemExit) or self._checkpoint is None:
            return ""
        name = re.escape(Path(self._checkpoint.path).name)
        if re.search(rf"[/']{name}\b", message_of(error)):  # as a path, since "out of memory" names no folder
            return ""
        lines = [(frame.name, frame.line) for frame in traceback.extract_tb(error.__traceback__)]
        return hashlib.sha256(ascii((type(error).__name__, lines)).encode()).hexdigest()[:16]

    def _may_repeat_first_value(self, place: str) -> bool:
        """Whether the round's first try may have failed by chance, which must not end a job.

        That is so if the value has worked before, or if its error has not named the save and has not come again.
        `place` is that of this attempt's error.
        """
        if self._is_untried_export or self._try.failed >= self._count:
            return False
        if TryOutcome.TRAINED in self._outcomes:
            return True
        places = [*outcomes.places_of_failures(self._entries), {place}]
        first, *later = places[-self._try.failed - 1 :]
        return "" not in first and all(map(first.isdisjoint, later))

    def _was_stopped(self, error: BaseException | None) -> bool:
        """Whether the script has ended because of Ctrl-C, or has exited after it was asked to stop."""
        if isinstance(error, KeyboardInterrupt):
            return True
        heartbeat = self._rank.heartbeat
        has_seen_sigterm = heartbeat is not None and heartbeat.has_flag(Flag.TERM_SEEN)
        is_stop_requested = self._rank.stop_request() is not None or has_seen_sigterm
        return is_stop_requested and isinstance(error, SystemExit | None)

    @property
    def filled_arguments(self) -> str:
        """The resume option as zrun has filled it in, or ""."""
        return self._filled

    @property
    def _is_untried_export(self) -> bool:
        """Whether the save is an export, and the script has never resumed through its option."""
        return self._checkpoint is not None and self._checkpoint.is_export and TryOutcome.TRAINED not in self._outcomes

    @property
    def _may_be_cut_off(self) -> bool:
        """Whether zrun has neither seen a checkpoint of this job finish, nor the script resume from one."""
        if self._checkpoint is None or not self._checkpoint.may_be_cut_off or TryOutcome.TRAINED in self._outcomes:
            return False
        # A script that saves at SIGTERM takes no further step either, but its checkpoint is whole.
        return self._lacks_file or outcomes.has_ended_in_fault(self._entries, self._checkpoint.attempt)

    @property
    def _has_another_value(self) -> bool:
        return self._try.failed < self._count - 1 and not self._is_untried_export

    @property
    def is_first_suspect(self) -> bool:
        """Whether an early error is put down to zrun's value, before anything else such as the output folder."""
        is_confirmed = self._outcomes[-1:] == [TryOutcome.OPENED]
        return bool(self._filled) and (self._is_untried_export or (self._has_another_value and not is_confirmed))

    def refusal_of_ignored(self) -> ZrunError | None:
        """The script trains without its checkpoint. Return the error to raise if another value may make it load."""
        if not self._filled or not (self._has_another_value or self._may_repeat_first_value("")):
            return None
        summary = f"the script did not resume with {self._filled}: it began training without reading the checkpoint"
        return self._refuse(ResumeRiskError, summary, is_last=False)

    def _refuse(
        self,
        error_class: type[ZrunError],
        summary: str,
        *,
        is_last: bool,
        place: str = "",
        conflict: OptionConflict | None = None,
    ) -> ZrunError:
        """Record that this value has failed, and return the error that ends the attempt.

        After the last value, a job falls back to zrun's state, or starts over if the save lacks the optimizer's state
        or may be cut off. Otherwise it fails, and keeps its checkpoint.
        """
        is_final = is_last and not self._can_go_on_without()
        # The script may have checked this value before it came to the option that an earlier try's error has named.
        conflict = conflict or outcomes.last_conflict(self._entries)
        error = error_class(summary, self._ask_for_arguments() if is_final else "")
        error.conflict = conflict
        error.code = ErrorCode.OPTION_EXHAUSTED if is_final else ErrorCode.OPTION_REFUSED

        if is_last and not is_final:
            self._ledger.append(OPTION_GIVEN_UP)
        self._ledger.append(outcomes.FAILED, last=is_last, place=place, conflict=conflict)
        self._filled = ""
        return error

    def _can_go_on_without(self) -> bool:
        is_export = self._checkpoint is not None and self._checkpoint.is_export
        return self._can_fall_back_to_state() or is_export or self._may_be_cut_off

    def _can_fall_back_to_state(self) -> bool:
        """Whether the job can fall back to zrun's own state.

        Say that zrun's state is of step 90, and the script's save of step 100. Attempt 2 then leaves the state unused,
        and records STATE_GAVE_WAY. In attempt 5, the state is still good if attempts 3 and 4 have both failed to load
        the save, so that neither has trained on from it.
        """
        gave_way_in = [entry["attempt"] for entry in self._entries if entry["event"] == STATE_GAVE_WAY]
        failed_attempts = {entry["attempt"] for entry in self._entries if entry["event"] == outcomes.FAILED}
        return bool(gave_way_in) and failed_attempts.issuperset(range(max(gave_way_in) + 1, self._rank.attempt))

    def _ask_for_arguments(self) -> str:
        """Return the final error's hint. It has no example, because every value that zrun knows has failed."""
        setting = "--restart-args" if self._rank.settings.torchrun_form else "restart.args"
        path = self._checkpoint.path if self._checkpoint is not None else "the checkpoint"
        return (
            "Fix the error if it is the script's own. Otherwise give the arguments with which the script resumes in "
            f"{setting}, where {{checkpoint}} stands for {path}."
        )

    def for_worker(self) -> dict[str, Any]:
        """Return the trial's state, for `adopt` in a process that the script starts."""
        return {"_filled": self._filled, "_try": self._try, "_count": self._count, "conflicts": self.conflicts}

    def adopt(self, inherited: dict[str, Any], checkpoint: Checkpoint | None) -> None:
        self._filled = inherited["_filled"]
        self._try = inherited["_try"]
        self._count = inherited["_count"]
        self.conflicts = inherited["conflicts"]
        self._checkpoint = checkpoint
