"""Hands a restarted script its own checkpoint, through `restart.args` or its resume option.

zrun cannot know what an option such as `--resume` takes: a file, a folder or a keyword. So options/values.py lists
candidate values, and each attempt tries one. If the script does not resume with it, the attempt ends with a *refusal*,
an error that has zrun restart it with the next value. An *export* is a save without the optimizer's state.

With a resume option, an attempt calls `checkpoint_for_option`, `choose` and `filled` while the script parses its
arguments. Later it calls `refusal` if the script ends without a step, or `refusal_of_ignored` if it trains without
loading. The next attempt learns the outcome from the `entries` of the *ledger*, the job's log of saves.
"""

import re
import shlex
import sys
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import ZrunError, message_of
from zrun.core.host.file_system import is_network
from zrun.core.ipc.events import has_spawned_group
from zrun.core.ipc.heartbeat import Flag
from zrun.core.storage import reads
from zrun.formats.script_saves import history, saves
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.restart.script_saves import cut_off_saves, latest
from zrun.restart.script_saves.latest import Checkpoint
from zrun.restart.script_saves.option_tries import Try, next_try
from zrun.restart.script_saves.options import outcomes, resume_names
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


@dataclass(frozen=True, slots=True)
class Option:
    """The script's own resume option."""

    name: str
    is_set: bool
    """The user or a default has turned it on, so zrun leaves it alone."""


class Handover:
    """Chooses the checkpoint to pass, remembers what was passed, and judges whether the script has accepted it.

    Every rank decides for itself, from the ledger of the earlier attempts and from the files.

    The ranks agree because they see the same. So with several nodes, zrun acts on its own only if they share the run
    directory and the checkpoint. Frameworks and Session choose their checkpoints elsewhere.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, entries: list[Entry], backup_dir: Path) -> None:
        self.passed: Checkpoint | None = None
        """The checkpoint that zrun has told the script to resume from."""
        self._rank = rank
        self._ledger = ledger
        self._entries = entries
        self.backup_dir = backup_dir
        self.is_withheld = False
        """zrun is going to restore the script's loop, so its set-up must run as in the first attempt."""

        self.option: Option | None = None
        self.suggestion = ""
        """What `restart.args` might be, if the script's options tell."""
        self._filled = ""
        """The option as zrun has filled it in, such as `--resume out/last.pt`. Empty if it has not, or that has failed.
        """
        self._try = Try(0, last=True)
        """Which candidate value this attempt passes, and whether it is the last one to try. `choose` sets it."""
        self._count = 0
        """The number of candidate values."""

    # The earlier attempts' saves

    @cached_property
    def _saves(self) -> list[saves.Save]:
        return replay_saves(self._entries)

    @cached_property
    def newest(self) -> Checkpoint | None:
        """The newest complete checkpoint of the earlier attempts."""
        # `insist` retries after an error of the storage.
        return reads.insist("the script's checkpoint", lambda: latest.newest_complete(self._saves))

    def is_shared(self, attempt: int, path: Path | None = None, entries: list[Entry] | None = None) -> bool:
        """Return whether all nodes see the same ledger of that attempt, and the same `path`.

        For the current attempt, pass the `entries` that the ledger has now.
        """
        node_count = int(env.of_rank("GROUP_WORLD_SIZE") or 1)
        if node_count == 1:
            return True

        # If all ranks have written to this ledger, its file system is shared. The path is then shared too if it is on
        # that one, or on another network file system. It may not exist, so its nearest existing parent is examined.
        folder = next(parent for parent in (path or self.backup_dir).parents if parent.exists())
        is_on_ledgers_disk = folder.stat().st_dev == self._ledger.node_dir.stat().st_dev
        return history.sees_all_ranks(entries or self._entries, attempt) and (is_on_ledgers_disk or is_network(folder))

    @property
    def has_mixed_saves(self) -> bool:
        """Whether the saves of earlier attempts belong to several trainings, which zrun cannot tell apart."""
        return history.has_concurrent_groups(self._entries)

    def _is_left_to_others(self) -> bool:
        """Whether to pass nothing, because zrun has its own checkpoint, a framework trains, or the saves are mixed."""
        return self._rank.settings.committed is not None or self._uses_framework() or self.has_mixed_saves

    def _uses_framework(self) -> bool:
        """Whether an earlier attempt trained with Trainer or Lightning, which zrun resumes without an option."""
        return any(entry["event"] == "training" for entry in self._entries)

    def set_aside_unfinished(self) -> None:
        """Move the last save out of the script's sight if it was cut off.

        Call before the script starts, which may take the newest name for the newest complete checkpoint.
        """
        if self._is_left_to_others() or not self._saves:
            return

        save = self._saves[-1]
        defect = cut_off_saves.find_defect(save, self._saves)
        if not defect:
            return

        # Unless all nodes share the save's folder, a file that seems to be missing may be on another node.
        first_path = min(save.created, default=None)  # a folder sorts before its files
        if not self.is_shared(save.id.attempt, first_path):
            return

        # If the save has a complete checkpoint, and only further files were cut off, that checkpoint stays.
        cut_off_part = cut_off_saves.without_whole_checkpoint(save, self._saves)
        if moved := cut_off_saves.set_aside(cut_off_part, self.backup_dir):
            self._rank.warn(
                f"the save after step {save.id.step} was cut off and {defect}. It is now in {moved[0].parent}"
            )

    def describe_restart(self) -> str | None:
        """Say how a restart will make the script load its checkpoint, or return None if zrun knows no way."""
        settings = self._rank.settings
        if self.option is not None and self.option.is_set:
            return f"through the {self.option.name} that it is given"
        if settings.resume == "never":
            return None

        # `restart.args` needs a checkpoint only if it has a placeholder such as {checkpoint}. An option always does.
        arguments = settings.restart_args
        needs_checkpoint = any(map(latest.PLACEHOLDER.search, arguments)) if arguments else self.option is not None
        # If the script runs several trainings at once, zrun cannot tell whose checkpoint to pass.
        if needs_checkpoint and has_spawned_group() and history.has_concurrent_groups(self._ledger.read()):
            return None
        if arguments:
            return f"by adding {shlex.join(arguments)}"
        return None if self.option is None else f"by setting its {self.option.name}"

    # The script's resume option

    def checkpoint_for_option(self) -> Checkpoint | None:
        """Return the checkpoint to pass through the script's resume option, or None to leave that option alone."""
        return None if self._is_left_to_others() or self.is_withheld or self._is_export_refused() else self.newest

    def _is_export_refused(self) -> bool:
        """Whether the newest save is an export, and the script has accepted none of zrun's values for one."""
        is_export = self.newest is not None and self.newest.is_export
        return is_export and any(entry["event"] == OPTION_GIVEN_UP for entry in self._entries)

    def choose(self, count: int) -> int:
        """Return the index of the candidate value that this attempt passes, out of `count`.

        A value that has worked is kept, and a refused one gives way to the next.
        """
        self._try = next_try(outcomes.of_earlier_tries(self._entries, self._rank.attempt), count)
        self._count = count
        return self._try.value

    def filled(self, arguments: str, checkpoint: Checkpoint) -> None:
        """Note that the script's resume option now has `arguments`, which stand for `checkpoint`."""
        if self._rank.rank == 0 and arguments != self._filled:
            self._rank.say(f"restarting with {arguments}, the script's own resume option")
            self._ledger.append(outcomes.FILLED, cause=env.get(env.RESTART_CAUSE))
        self.passed = checkpoint
        self._filled = arguments

    def refusal(self, error: BaseException | None, *, has_read: bool) -> ZrunError | None:
        """The script has ended before its first step. Return the error to report if the option may be the cause.

        `has_read` says whether the script has read the checkpoint.
        """
        if not self._filled or self._was_stopped(error) or isinstance(error, ResumeRiskError):
            return None

        if error is None or (isinstance(error, SystemExit) and not error.code):
            if has_read:  # it has ended well, because no step was left
                return None
            outcome = "it ended without reading the checkpoint"
        else:
            outcome = f"{type(error).__name__}: {message_of(error)}"

        is_outage = error is not None and find_outage_of(error) is not None
        if is_outage or NOT_THE_SCRIPTS_FAULT.search(outcome):
            return None
        return self._refuse(ZrunError, outcome, has_read=has_read)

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
    def has_another_value(self) -> bool:
        """Whether zrun has filled in the option, and a restart could try another value."""
        return bool(self._filled) and self._count > 1 and not self._try.last

    def refusal_of_ignored(self) -> ZrunError | None:
        """The script trains without its checkpoint. Return the error to raise if another value may make it load."""
        if not self.has_another_value:
            return None
        return self._refuse(ResumeRiskError, "it began training without reading the checkpoint")

    def _refuse(self, error_class: type[ZrunError], outcome: str, *, has_read: bool = False) -> ZrunError:
        """Record that this value has failed, and return the error that ends the attempt.

        After the last value, a job falls back to zrun's state, or starts over if the save is only an export.
        Otherwise it fails, and keeps its checkpoint.
        """
        can_go_on = self._can_fall_back_to_state() or (self.passed is not None and self.passed.is_export)
        is_final = self._try.last and not can_go_on
        summary = f"the script did not resume with {self._filled}"
        if has_read:  # the error may come from the load, or be a bug of the code that follows it
            summary = f"with {self._filled}, the script read its checkpoint but took no step"
        error = error_class(f"{summary}: {outcome}", self._ask_for_arguments() if is_final else "")
        error.code = ErrorCode.OPTION_EXHAUSTED if is_final else ErrorCode.OPTION_REFUSED

        if self._try.last and can_go_on:
            self._ledger.append(OPTION_GIVEN_UP)
        self._ledger.append(outcomes.FAILED)
        self._filled = ""
        return error

    def _can_fall_back_to_state(self) -> bool:
        """Whether the job can fall back to zrun's own state.

        Say that zrun's state is of step 90, and the script's save of step 100. Attempt 2 then leaves the state unused,
        and records STATE_GAVE_WAY. In attempt 5, the state is still good if attempts 3 and 4 have both failed to load
        the save, so that neither has trained on from it.
        """
        gave_way_in = [entry["attempt"] for entry in self._entries if entry["event"] == STATE_GAVE_WAY]
        failed_attempts = {entry["attempt"] for entry in self._entries if entry["event"] == outcomes.FAILED}
        return bool(gave_way_in) and failed_attempts.issuperset(range(max(gave_way_in) + 1, self._rank.attempt))

    # Advice for the user

    def _ask_for_arguments(self) -> str:
        """Give no example, because every value that zrun can think of has failed."""
        setting = "--restart-args" if self._rank.settings.torchrun_form else "restart.args"
        path = self.passed.path if self.passed is not None else "the checkpoint"
        return (
            "Fix the error if it is the script's own. Otherwise give the arguments with which the script resumes in "
            f"{setting}, where {{checkpoint}} stands for {path}."
        )

    def suggest_arguments(self) -> str:
        """Guess what `restart.args` would be for this script."""
        return self.suggestion or resume_names.guess_arguments(sys.argv[1:])

    @property
    def advice(self) -> str:
        """What the user can do about a script that has not resumed."""
        if self._rank.settings.resume == "never":
            return "zrun passes the script no checkpoint, because checkpoint.resume is never."
        if self._rank.settings.restart_args:
            return "Check that restart.args makes the script load its checkpoint."
        if self._uses_framework():
            return (
                "zrun resumes Trainer and Lightning by itself, but could not use this checkpoint. "
                "If the script trains several times, give each training its own output directory or logger name."
            )

        is_export = self.newest is not None and self.newest.is_export
        # Asking for arguments is of no use if the script has refused the export, or shows no option that might load it.
        if self._is_export_refused() or (is_export and not self.suggestion):
            return "That save holds no optimizer state. Have the script save and load all that it needs to resume."
        setting = "--restart-args=" if self._rank.settings.torchrun_form else "restart.args: "
        example = self.suggest_arguments()
        if not example:
            return f"Tell zrun how the script resumes, with {setting.rstrip(':= ')}."
        return f"Tell zrun how the script resumes, for example with {setting}{shlex.quote(example)}."

    # The script's workers

    def for_worker(self) -> dict[str, Any]:
        """Return what the script's command line has led to, for `adopt` in a process that the script starts."""
        return {name: getattr(self, name) for name in ("passed", "option", "suggestion", "_filled", "_try", "_count")}

    def adopt(self, inherited: dict[str, Any]) -> None:
        vars(self).update(inherited)
