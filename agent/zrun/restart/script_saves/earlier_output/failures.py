"""Examines a restarted script that has ended before it trained, to find out whether its output folder may be why.

Many scripts refuse to start if that folder exists. From the facts that are collected here, retries.py decides whether
the next attempt runs its set-up with the folder renamed.
"""

import sys
import traceback
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.errors import ZrunError
from zrun.core.ipc.heartbeat import Flag
from zrun.core.storage import reads
from zrun.formats.script_saves.history import Files
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves import own_errors
from zrun.restart.script_saves.earlier_output import first_start
from zrun.restart.script_saves.earlier_output.own_folders import OwnFolders
from zrun.restart.script_saves.earlier_output.retries import SetUpFailure
from zrun.restart.script_saves.handover import Handover
from zrun.watch.errors import report
from zrun.watch.errors.outages import find_outage_of
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

FAILED: Final = "set-up-failed"
"""The event by which the ledger records such an end.

Its entry may have the `arguments` with which zrun had passed a checkpoint, and a digest of the `error`.
"""
_AFTER_SET_UP: Final = frozenset({"stepped", "session", "training"})
"""The ledger events that show a completed set-up: a first step, or the start of a Session or a framework's training."""


class ScriptProgress(Protocol):
    """Tells how far the script has come in this attempt. Each answer may need a read of the ledger."""

    def has_resumed(self) -> bool: ...

    def workers_have_stepped(self) -> bool: ...


class FailureExaminer:
    """Compares the script's error with the earlier attempts' `entries` of the ledger, and with their `checkpoints`.

    The folder is not the only suspect. The `handover` may have added `--resume out/step-100` to the script's arguments,
    and the script may have failed on that. zrun may have to guess whether the option takes `out/step-100` or `out`, so
    `handover.trial` tries the possible values in successive attempts.

    No method of this class changes anything.
    """

    def __init__(
        self, rank: RankContext, ledger: Ledger, entries: list[Entry], handover: Handover, checkpoints: Files
    ) -> None:
        self.has_passed_before = any(entry["event"] in _AFTER_SET_UP for entry in entries)
        """Whether an earlier attempt has got through its set-up."""
        self.previous_failures = [
            entry for entry in entries if entry["event"] == FAILED and entry["attempt"] == rank.attempt - 1
        ]
        self._rank = rank
        self._ledger = ledger
        self._entries = entries
        self._handover = handover
        self._checkpoints = checkpoints

    def has_failed_by_itself(self, error: BaseException | None) -> bool:
        """Whether the end is the script's own doing, and not that of a stop, Ctrl-C, memory, zrun or an outage."""
        if training_of(self._rank).stop_handler.requested() or self._rank.has_flag(Flag.TERM_SEEN):
            return False
        if isinstance(error, KeyboardInterrupt | MemoryError | ZrunError):
            return False
        return error is None or not _is_outside_fault(error)

    def had_nothing_to_do(self, progress: ScriptProgress) -> bool:
        """Whether an end without a step may be fine: the script has loaded its checkpoint, or had finished training."""
        # A framework's training is logged as "training" when it begins, and as "trained" when it has finished.
        trainings = [entry["event"] for entry in self._entries if entry["event"] in {"training", "trained"}]
        return progress.has_resumed() or trainings[-1:] == ["trained"]

    def describe(
        self, error: BaseException | None, progress: ScriptProgress, *, is_exit: bool, is_aside: bool
    ) -> SetUpFailure:
        """Collect the facts from which retries.py decides.

        `is_exit` says that the script has chosen to end, and `is_aside` that its folder is renamed already.
        """
        errors = [] if error is None else report.exception_chain(error)
        folders_in_error, likely_outputs = self._find_folders(errors, is_aside=is_aside)
        needs_checkpoints = self._needs_checkpoints_in_place()
        return SetUpFailure(
            folders_named_in_error=folders_in_error,
            likely_output_folders=likely_outputs,
            says_exists=any(isinstance(cause, FileExistsError) for cause in errors),
            is_exit=is_exit,
            has_loaded=progress.has_resumed(),
            may_be_option=self._handover.trial.is_first_suspect,
            is_from_argument=error is not None and self._is_from_argument(error),
            needed_checkpoints=frozenset(filter(reads.exists, self._checkpoints) if needs_checkpoints else ()),
        )

    def _find_folders(
        self, errors: Iterable[BaseException], *, is_aside: bool
    ) -> tuple[frozenset[Path], frozenset[Path]]:
        """Return the folders that the errors name and, if there are none, a guess from the script's arguments.

        Both hold only the job's own folders, because no others may be renamed.
        """
        folders_in_error: frozenset[Path] = frozenset()
        likely_outputs: frozenset[Path] = frozenset()
        with suppress(OSError):  # a folder that cannot be checked is not moved
            own_folders = OwnFolders(
                self._entries, first_start.created_paths(self._ledger), self._handover.cut_off_files
            )
            folders_in_error = own_folders.named_by(" ".join(map(summary_of, errors)))
            # If a rename has not helped, another is tried only for a folder that the error names. So make no guess.
            if is_aside:
                return folders_in_error, likely_outputs
            if not folders_in_error:
                likely_outputs = own_folders.likely_output_folders(sys.argv[1:])
            elif not self.has_passed_before:
                # Each task of srun may have made its own folder. Rename all at once, rather than one per attempt.
                folders_in_error |= own_folders.likely_output_folders(sys.argv[1:])
        return folders_in_error, likely_outputs

    def _needs_checkpoints_in_place(self) -> bool:
        """Whether a rename would lose the training, because only the script itself can find its checkpoint."""
        uses_framework = any(entry["event"] == "training" for entry in self._entries)
        zrun_resumes_framework = uses_framework and self._rank.settings.resume != "never"
        zrun_restores_loop = self._handover.is_withheld
        if zrun_resumes_framework or zrun_restores_loop or self._handover.passed_checkpoint is not None:
            return False
        return not self.has_only_exports()

    def has_only_exports(self) -> bool:
        """Return whether the newest save lacks the optimizer's state, so that the script would start over anyway."""
        return self._handover.newest is not None and self._handover.newest.is_export

    def _is_from_argument(self, error: BaseException) -> bool:
        """Return whether the error seems to come from the checkpoint that zrun has passed.

        Say that attempt 2 has failed with `--resume out/step-100`, and attempt 3 fails with `--resume out`. An error
        about an existing folder would be the same both times. So if it differs, the argument is its likely cause.
        """
        checkpoint = self._handover.passed_checkpoint
        if checkpoint is None:
            return False
        arguments = self._handover.trial.filled_arguments
        errors_with_other_arguments = {
            entry["error"]
            for entry in self.previous_failures
            if "arguments" in entry and entry["arguments"] != arguments
        }
        if errors_with_other_arguments:
            return own_errors.digest_of(error) not in errors_with_other_arguments

        # With nothing to compare, go by whether the error quotes the checkpoint's path. That proves nothing for a
        # folder without a number, such as `out` rather than `out/step-100`, which may be the output folder itself.
        may_be_output_folder = checkpoint.path == checkpoint.folder and checkpoint.number is None
        return not may_be_output_folder and any(
            checkpoint.path in summary_of(cause) for cause in report.exception_chain(error)
        )


def _is_outside_fault(error: BaseException) -> bool:
    """Whether it comes from a device, an outage, or an exchange with other ranks."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    raising_module = modules[-1] if modules else ""
    in_exchange = raising_module.startswith(("torch.distributed", "torch.nn.parallel"))
    is_of_device = device_error_code(summary_of(error)) is not None
    return is_of_device or find_outage_of(error) is not None or (in_exchange and isinstance(error, RuntimeError))


def summary_of(error: BaseException | None) -> str:
    return "".join(traceback.format_exception_only(error)).strip()
