"""One rank's part in trying a set-up again with the job's output folder renamed.

Many scripts refuse to start if their output folder exists, which it does after a restart. zrun then *sets the folder
aside*. Take a script that calls `os.makedirs("out")`, and whose first attempt has crashed in training:

1. Attempt 2, in the stage PLAIN, raises FileExistsError. It proposes the stage ASIDE for the next attempt.
2. Attempt 3 runs with `out` renamed. If it reaches the training, the files move back, and all is well.
3. If it fails too, it proposes SPENT. Attempt 4 then runs with `out` in place, and reports the script's own error.

The proposals go into the ledger. Attempts 2 and 3 fail with a *refusal*, an error after which zrun restarts the job
without using up a restart.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import UnreadableError, ZrunError
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves import file_types, output_folders
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.history import Files
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves import own_errors
from zrun.restart.script_saves.earlier_output import first_start, retries
from zrun.restart.script_saves.earlier_output.created_paths import CreatedPaths
from zrun.restart.script_saves.earlier_output.failures import FAILED, FailureExaminer, ScriptProgress, summary_of
from zrun.restart.script_saves.earlier_output.retries import RetryStage, RetryState, SetUpFailure
from zrun.restart.script_saves.handover import Handover
from zrun.restart.script_saves.latest import Checkpoint
from zrun.watch.errors import report
from zrun.watch.errors.outages import find_outage_of
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext


class EarlierOutput:
    """Records the folders that the script creates, and carries out what retries.py decides.

    Each attempt calls `restore_set_aside_folders` and `set_aside` before the script, `set_up_passed` before anything
    looks for a checkpoint to resume from, and finally `script_ended`. The callers catch unexpected errors, and do not
    count the file operations of these methods as the script's.

    `entries` are the ledger's entries from earlier attempts, and `checkpoints` the files of their checkpoints. The
    `handover` passes the newest checkpoint to the script, as through a `--resume` option.
    """

    def __init__(
        self, rank: RankContext, ledger: Ledger, entries: list[Entry], handover: Handover, checkpoints: Files
    ) -> None:
        self._rank = rank
        self._ledger = ledger
        self._handover = handover
        self._checkpoints = checkpoints
        self._examiner = FailureExaminer(rank, ledger, entries, handover, checkpoints)

        proposed = [
            RetryState(RetryStage(entry["stage"]), frozenset(map(Path, entry["folders"])))
            for entry in self._examiner.previous_failures
        ]
        self._state = retries.at_start(proposed, env.get(env.RESTART_CAUSE))
        self._aside_paths = {folder: output_folders.place_of(folder, ledger) for folder in self._state.folders}
        """Maps each folder that is set aside to its temporary *place*, such as `out` to `out.aside-JOB-3`."""
        self._created = CreatedPaths(ledger)
        self.is_set_up_over = False
        """The set-up has passed or failed."""
        self._refusal: ZrunError | None = None
        """The result of `script_ended`, which further calls return again."""

    @property
    def is_aside(self) -> bool:
        return bool(self._aside_paths)

    def locate(self, path: Path) -> Path:
        """Return where the earlier attempts' `path` is now."""
        return _rebased(path, self._aside_paths)

    def home_of(self, path: Path) -> Path:
        """The reverse of `locate`: `out.aside-JOB-3/last.pt` gives `out/last.pt`."""
        return _rebased(path, {place: folder for folder, place in self._aside_paths.items()})

    # Before the script

    def restore_set_aside_folders(self) -> None:
        """Put back what a killed attempt has left aside."""
        # Under srun, the script has already run once, up to its first process group, before zrun made it a rank. What
        # that *first start* has created counts as earlier output too.
        first_start.record(self._ledger)

        for place, folder in output_folders.left_aside(self._ledger).items():
            # Another rank may already have set the folder aside for this attempt, and that must stay so.
            if place != output_folders.place_of(folder, self._ledger):
                self._put_back(place, folder, keeps_new=lambda _: False)

    def set_aside(self) -> None:
        """Rename this attempt's folders, and point the checkpoint that the script will get to its new place."""
        for folder, place in self._aside_paths.items():
            try:
                if output_folders.set_aside(folder, self._ledger):
                    self._rank.report_change(
                        f"renamed {folder} to {place.name}, because the script's set-up has failed with the output of "
                        "this job's earlier attempts in it. The files move back when training resumes"
                    )
            except OSError as error:
                problem = f"zrun cannot rename {folder} for the script's set-up: {error}"
                # In a storage outage, end the attempt. Otherwise the set-up would fail with the folder still there,
                # and zrun would conclude that a rename does not help.
                if find_outage_of(error) is not None:
                    raise UnreadableError(problem) from None
                self._rank.warn(problem)

        # The failed attempt has recorded the checkpoint that it got. Pass the same one, under its temporary path.
        checkpoint = next(filter(None, (entry["checkpoint"] for entry in self._examiner.previous_failures)), None)
        if self.is_aside and checkpoint is not None:
            self._handover.newest = Checkpoint(**_with_paths(checkpoint, self.locate))

    # While the script runs

    def on_event(self, event: FileEvent) -> None:
        """Record the folders that the script creates, and the checkpoint files that its set-up creates."""
        if event.operation is Operation.MAKE_FOLDER:
            self._created.record(event.path)
        if not self.is_set_up_over and not event.is_removal:
            for path, _ in event.changes():
                if file_types.kind_of_name(path) is Kind.STATE:
                    self._created.record(path)
        # The script appends to a log that was set aside with its folder. Move that file back now.
        if self.is_aside and event.flags & os.O_APPEND and not os.path.lexists(event.path):
            with suppress(OSError):  # there is no earlier one, or another rank was first
                self.locate(event.path).rename(event.path)  # the log continues

    # After the set-up

    def set_up_passed(self) -> None:
        """Move the earlier output back into its folders.

        A file that the set-up has written again stays, as without the rename, unless it hides a checkpoint.
        """
        self.is_set_up_over = True
        places = self._aside_paths
        self._aside_paths = {}
        for folder, place in places.items():
            self._put_back(place, folder, keeps_new=lambda path: path not in self._checkpoints)
            # `newest` is a cached property. Have it computed again, because the checkpoint's files have moved.
            vars(self._handover).pop("newest", None)

    def _put_back(self, place: Path, folder: Path, keeps_new: Callable[[Path], bool]) -> None:
        """Move the files at `place` back to `folder`.

        Where the set-up has made a file of the same name, `keeps_new(path)` says whether it wins over the old one.
        """
        try:
            if message := reads.retry(lambda: output_folders.put_back(place, folder, self._ledger, keeps_new)):
                self._rank.report_change(message)
        except OSError as error:
            problem = f"zrun cannot move the job's earlier output from {place} back to {folder}: {error}"
            if find_outage_of(error) is not None:  # the storage is down, and the next attempt finishes the move
                raise UnreadableError(problem) from None
            raise ResumeRiskError(problem, "Move its files back, and resume the job.") from error

    # When the attempt has failed

    def script_ended(self, error: BaseException | None, progress: ScriptProgress) -> ZrunError | None:
        """Return a refusal to report in place of `error`, if the next attempt is to try the set-up in another way."""
        if self.is_set_up_over:
            return self._refusal

        if not self._may_have_earlier_output(error):
            if self.is_aside:  # the script has got past its set-up, and has ended without taking a step
                self.set_up_passed()
            return None
        # A stop request, a lack of memory or an outside fault has nothing to do with the output folder.
        if not self._examiner.has_failed_by_itself(error):
            return None

        succeeded = error is None or not report.exit_code_of(error)
        # The set-up has passed after all if the script's child processes have trained, or if no training was left.
        if progress.workers_have_stepped() or (succeeded and self._examiner.had_nothing_to_do(progress)):
            self.set_up_passed()
            return None

        self.is_set_up_over = True
        next_state = self._plan_next_attempt(error, progress, succeeded=succeeded)
        # Only a restart that begins or ends a rename is free. The refusal keeps it from using up the budget.
        if retries.is_free(self._state, next_state):
            outcome = "ended before it trained" if succeeded else f"failed in its set-up ({summary_of(error)})"
            self._refusal = self._make_refusal(outcome, next_state)
        return self._refusal

    def _may_have_earlier_output(self, error: BaseException | None) -> bool:
        """Whether an earlier attempt has passed its set-up, or the first start under srun may explain the error."""
        return self._examiner.has_passed_before or first_start.may_have_caused(error, self._ledger)

    def _plan_next_attempt(
        self, error: BaseException | None, progress: ScriptProgress, *, succeeded: bool
    ) -> RetryState:
        """Decide the next attempt's state, record it in the ledger, and return it."""
        is_exit = succeeded or (error is not None and report.is_own_exit(error))
        failure = self._examiner.describe(error, progress, is_exit=is_exit, is_aside=self.is_aside)
        self._skip_plain_retry_under_srun()
        next_state = retries.after_failure(self._state, failure)
        self._propose(next_state, error)

        self._warn_if_rename_is_withheld(failure)
        return next_state

    def _skip_plain_retry_under_srun(self) -> None:
        """Allow a rename at the first failure, if only the first start under srun can have left the output.

        A failure that may be chance is normally tried again without a rename, in the stage SUSPECTED. Here that would
        use up a restart of a job that has had no fault, so this attempt counts as that retry.
        """
        if not self._examiner.has_passed_before and self._state.stage is RetryStage.PLAIN:
            self._state = RetryState(RetryStage.SUSPECTED)

    def _warn_if_rename_is_withheld(self, failure: SetUpFailure) -> None:
        """Warn of a folder that may be the cause, but that stays because a rename would hide the checkpoint in it."""
        # The error names the folder, or is a FileExistsError, or the script has chosen to exit.
        may_refuse_folder = failure.folders_named_in_error or failure.says_exists or failure.is_exit
        if failure.would_start_over and may_refuse_folder:
            self._rank.warn(
                f"the script has ended before it trained, perhaps because {_names(failure.folders)} exists. zrun does "
                f"not rename that, as the script would start over without its checkpoint. {self._handover.advice}"
            )

    def _make_refusal(self, outcome: str, next_state: RetryState) -> ZrunError:
        subject = f"with {_names(self._state.folders)} renamed, the script still" if self.is_aside else "the script"
        plan = f"renaming the output in {_names(next_state.folders)}" if next_state.folders else "undoing the rename"
        refusal = ZrunError(f"{plan}: {subject} {outcome}")
        refusal.code = ErrorCode.SET_UP_RETRIED
        return refusal

    def refusal_of_start_over(self, ignored: Path) -> ZrunError | None:
        """Handle a script that has begun to train without reading its checkpoint, `ignored`.

        If the rename may have hidden the checkpoint, return a refusal, so that the next attempt has it in place. An
        *export* lacks the optimizer's state, so the script would not have resumed from it anyway.
        """
        if not any(map(ignored.is_relative_to, self._state.folders)) or self._examiner.has_only_exports():
            return None
        self._propose(RetryState(RetryStage.SPENT))
        error = ResumeRiskError(f"with its output folder renamed, the script began training without {ignored}", "")
        error.code = ErrorCode.SET_UP_RETRIED
        return error

    def _propose(self, next_state: RetryState, error: BaseException | None = None) -> None:
        """Record the state in which the next attempt should run its set-up."""
        given_checkpoint = self._handover.passed_checkpoint
        checkpoint = None if given_checkpoint is None else _with_paths(asdict(given_checkpoint), self.home_of)
        folders = sorted(map(str, next_state.folders))
        self._ledger.append(
            FAILED,
            stage=next_state.stage,
            folders=folders,
            checkpoint=checkpoint,
            arguments=self._handover.trial.filled_arguments,
            error=None if error is None else own_errors.digest_of(error),
        )


def _with_paths(checkpoint: dict[str, Any], change: Callable[[Path], Path]) -> dict[str, Any]:
    """Return the fields of a Checkpoint, with `change` applied to each of its paths."""
    return checkpoint | {
        key: str(change(Path(checkpoint[key]))) for key in ("path", "folder", "file") if checkpoint[key]
    }


def _rebased(path: Path, roots: dict[Path, Path]) -> Path:
    """Replace the start of a path: with `roots` of {a: b}, a/log.txt becomes b/log.txt. Other paths are unchanged."""
    return next((new / path.relative_to(old) for old, new in roots.items() if path.is_relative_to(old)), path)


def _names(folders: frozenset[Path]) -> str:
    return format_list(sorted(map(os.path.relpath, folders)), 3)
