"""Finds the files that a run has read and saved, and tells whether an edited job file still names them.

A user who edits a job file usually wants to continue the same training with a change. But an edit that replaces the
script, a settings file or the output folder makes it another training.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from zrun.client.stored import StoredSpec, read_launches, read_spec
from zrun.core.moves import Move
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.inputs.summary import InputSummary
from zrun.launch import finished_launches
from zrun.migrations.input_records import read_inputs
from zrun.spec.job import JobSpec


@dataclass(frozen=True)
class UsedFiles:
    """The files of the run in `folder`."""

    folder: RunFolder

    @cached_property
    def recorded(self) -> InputSummary:
        return read_inputs(self.folder)

    @property
    def output_folder(self) -> str:
        """The output folder of Trainer or Lightning; "" for any other script."""
        return self.recorded.output

    def inputs_and_saves(self) -> tuple[set[Path], set[Path]]:
        """Return the code and settings that the run and its launches have read, and what their scripts have saved."""
        launches = [RunFolder(self.folder.root.parent / job) for job in read_launches(self.folder)]
        inputs: set[Path] = set()
        saves: set[Path] = set()
        for folder in (self.folder, *launches):
            inputs.update(map(Path, read_inputs(folder).paths))
            files = map(Path, finished_launches.saved_files(folder))
            saves.update(file for file in files if not file.is_relative_to(folder.root))
        if copy := read_spec(self.folder)["code_copy"]:  # the job file names the project's paths
            move = Move(copy["root"], copy["alias"] or copy["project"])
            inputs = {Path(move.apply(str(file))) for file in inputs}
            saves = {Path(move.apply(str(file))) for file in saves}
        return inputs, saves

    def has_replaced_file(self, old_spec: StoredSpec, spec: JobSpec, inserted: frozenset[int]) -> bool:
        """Whether an edit has taken away the name of the run's script, of a settings file or of its output.

        An edit from `--config small.yaml` to `--config large.yaml` counts if the run has read small.yaml, and that file
        still exists. One from `--lr 0.1` to `--lr 0.2` counts only with an output folder such as out/lr-0.1.
        """
        # The words at the `inserted` positions, such as the value of a variable, were not in the job file's text. So
        # no edit can have removed them.
        literal_words = [word for position, word in enumerate(old_spec["run"]) if position not in inserted]
        old_values = _values([*literal_words, *old_spec["env"].values()])
        new_values = _values([*spec.run, *spec.env.values()])

        new_paths = {_locate(spec.workdir, value) for value in new_values}
        inputs, saves = self.inputs_and_saves()
        for value in old_values - new_values:
            path = _locate(spec.workdir, value)
            # The same path is only spelled differently now, or it is the working directory or a folder above that.
            if path in new_paths or Path(spec.workdir).is_relative_to(path):
                continue
            # A shell script counts as used, although the ranks have no record of reading it.
            is_used = path.suffix == ".sh" or path in inputs or any(file.is_relative_to(path) for file in saves)
            if is_used and reads.exists(path):  # a used path that is gone is taken to have been renamed
                return True
            # The value may be a part of the output folder's name, unless the job still names that folder outright.
            if Path(self.output_folder) not in new_paths and self._is_output_named_after(value, spec.workdir):
                return True
        return False

    def _is_output_named_after(self, value: str, workdir: str) -> bool:
        """Whether the path of the run's output folder contains this value.

        A script may build its folder from an argument, as in out/lr-0.1. After a match by chance, the new run's ranks
        can still recognize the old training and go back to its run (formats/other_runs.py).
        """
        name = self.output_folder.removeprefix(workdir)
        # The value must not be a piece of a longer number: 0.1 is in `lr-0.1`, but not in `lr-0.15`.
        is_part = re.search(rf"(?<![\d.]){re.escape(value)}(?![a-zA-Z\d.])", name)
        return bool(is_part) and reads.exists(Path(self.output_folder))


def _values(words: Sequence[str]) -> set[str]:
    """Return the words without any `key=` in front."""
    return {word.rpartition("=")[2] for word in words} - {""}


def _locate(workdir: str, value: str) -> Path:
    return Path(os.path.normpath(Path(workdir, value)))
