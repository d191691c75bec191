"""Ends a job before its first step if zrun has chosen the wrong run for it.

When the user repeats a command, zrun guesses whether it continues an old run. But only the running script shows what it
trains. The guess can be wrong in two ways:

- zrun has continued an old run, but the training has other settings or another output folder.
- zrun has started a new run, but an old run has left this very training unfinished.
"""

import functools
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from zrun.core import env
from zrun.core.diagnosis.risks import ANOTHER_TRAINING, UNFINISHED_TRAINING
from zrun.core.host.private_files import write_text
from zrun.core.run_dir import RunFolder
from zrun.formats import other_runs
from zrun.restart.resume import call_matching, settings, unfinished_runs
from zrun.restart.resume.call_matching import Call, TrainingRecord
from zrun.restart.verify.results import end_job
from zrun.watch.rank.context import RankContext


class RunCheck:
    """Compares one call of `train()` or `fit()` with the interrupted training that it continues or replaces."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._earlier_settings: Mapping[str, str] = {}
        """Empty if there is no interrupted training."""
        self._auto_resume_marker: Path | None = None
        """Set only if zrun has continued an old run without `--resume`: the path of the file that said so."""

    def begin(self) -> None:
        """Find out whether the user has asked to continue this run, or zrun has guessed."""
        self._auto_resume_marker = _consume_marker(RunFolder(Path(env.get(env.RUN_DIR))).auto_resume_marker)

    def compare_with(self, call: Call, interrupted: TrainingRecord) -> None:
        """Check the output folder, and remember the earlier settings for `compare_settings`."""
        self._earlier_settings = interrupted.settings
        before = interrupted.call
        if call_matching.is_same_folder(call, before, time.time()):
            return
        difference = f"the output folder was {before.directory}, not {call.directory}"
        if self._auto_resume_marker:
            self._refuse(self._auto_resume_marker, difference)

    def compare_settings(self, now: Mapping[str, str], warning: str) -> None:
        """Warn if the settings differ from those of the interrupted training.

        If zrun has continued this run without `--resume`, a difference shows that guess to be wrong, and ends the job.
        A caller that wants only this check passes an empty `warning`.
        """
        if not (edits := settings.differences(self._earlier_settings, now)):
            return
        if self._auto_resume_marker:
            self._refuse(self._auto_resume_marker, edits)
        if warning:
            self._rank.warn(f"{warning}: {edits}")

    def _refuse(self, marker_file: Path, edits: str) -> NoReturn:
        """Fail the run, so that the same command starts a new one."""
        # The launching command reads the marker file of a failed run. Text in it says why the run was refused.
        write_text(marker_file, edits)
        problem = f"this is another training than the one that was interrupted: {edits}"
        hint = "The same command now starts a new run. To continue the old one, add --resume."
        end_job(self._rank, ANOTHER_TRAINING, problem, hint)

    def give_way_to_unfinished_run(self, call: Call, optimizer_settings: Mapping[str, str]) -> None:
        """Fail this new run if another run of its job file has left this training unfinished, so that one resumes."""
        folder = RunFolder(Path(env.get(env.RUN_DIR)))
        if job := unfinished_runs.find_run_of(call, optimizer_settings, folder):
            other_runs.write_match(folder, job)
            what = f"this is the training that {job} has not finished, with the same output folder"
            hint = f"Launch again with --resume={job} to continue it, or with --fresh to start over."
            end_job(self._rank, UNFINISHED_TRAINING, what, hint)


@functools.cache
def _consume_marker(marker_file: Path) -> Path | None:
    """Delete the marker file, so that later attempts do not see it, and return its path if it existed.

    The cache gives the same answer to all trainings of this attempt.
    """
    with suppress(OSError):
        marker_file.unlink()
        return marker_file
    return None
