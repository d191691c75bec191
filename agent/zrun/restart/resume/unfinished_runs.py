"""Recognizes a new run's training as that of an unfinished run, whose output it would otherwise overwrite.

The launch cannot tell that, because only the running script knows its output folder and its model. So it leaves an
*offer* in the run directory: a list of unfinished runs. Each run's *ledger*, its log of saves, describes its trainings.
"""

from collections.abc import Mapping
from pathlib import Path

from zrun.core.run_dir import RunFolder
from zrun.formats import other_runs
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.resume import call_matching, settings
from zrun.restart.resume.call_matching import Call, TrainingRecord


def find_run_of(call: Call, optimizer_settings: Mapping[str, str], folder: RunFolder) -> str | None:
    """Return the id of the run, among those that the launch has offered, in which this training was interrupted."""
    for run in other_runs.take_offer(folder):
        entries = Ledger(RunFolder(folder.root.parent / run.job).node(""), attempt=0, rank=0).read()
        for training in call_matching.replay(entries, rank=0):
            if training.finished or not _has_same_output(call, training):
                continue
            if run.is_edited or _has_same_settings(call, optimizer_settings, training):
                return run.job
    return None


def _has_same_output(call: Call, training: TrainingRecord) -> bool:
    # Lightning's default is recorded as version_N, which stands for a new folder each time.
    is_same_folder = call.directory == training.call.directory and Path(call.directory).is_dir()
    return is_same_folder and call.settings.get(settings.SHAPES) == training.settings.get(settings.SHAPES)


def _has_same_settings(call: Call, optimizer_settings: Mapping[str, str], training: TrainingRecord) -> bool:
    """The members of a sweep may share a folder in which they keep nothing."""
    differences = settings.differences(training.settings, {**call.settings, **optimizer_settings})
    return call.seed == training.call.seed and not differences
