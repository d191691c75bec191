"""Finds out whether a new run is about to overwrite the output of an unfinished run of the same training.

The launch cannot tell that, because only the running script knows its output folder and its model. So it leaves an
*offer*, a list of unfinished runs, in the run directory. A rank compares its own training with theirs.
"""

from collections.abc import Mapping
from pathlib import Path

from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats import other_runs
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.resume import call_history, settings
from zrun.restart.resume.call_matching import Call, TrainingRecord


def find_run_of(call: Call, optimizer_settings: Mapping[str, str], folder: RunFolder) -> str | None:
    """Return the id of the offered run in which this training was interrupted, or None.

    `call` describes the script's call of `train()` or `fit()`, and `folder` is the new run's directory.
    """
    for run in other_runs.take_offer(folder):
        # The other run's ledger, its log of trainings and saves, has a record of each such call.
        entries = Ledger(RunFolder(folder.root.parent / run.job).node(""), attempt=0, rank=0).read()
        for training in call_history.read_training_records(entries, rank=0):
            if training.finished or not _has_same_output(call, training):
                continue
            # With `is_edited`, the new run differs only by an edit of the job file, so other settings are expected.
            if run.is_edited or _has_same_settings(call, optimizer_settings, training):
                return run.job
    return None


def _has_same_output(call: Call, training: TrainingRecord) -> bool:
    """Whether both trainings write to the same existing folder, and their models' tensors have the same shapes."""
    # Lightning's default folder is new each time, but is always recorded as `version_N`. `is_dir` rules that name out.
    is_same_folder = call.directory == training.call.directory and reads.is_folder(Path(call.directory))
    return is_same_folder and call.settings.get(settings.SHAPES) == training.settings.get(settings.SHAPES)


def _has_same_settings(call: Call, optimizer_settings: Mapping[str, str], training: TrainingRecord) -> bool:
    """Whether the seed and the settings are equal. This tells apart the members of a sweep that share a folder."""
    differences = settings.differences(training.settings, {**call.settings, **optimizer_settings})
    return call.seed == training.call.seed and not differences
