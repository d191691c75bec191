"""Adds to the record what only a later launch needs: a rank's results, its output folder, and its use of named files.

formats/inputs/summary.py reads these entries.
"""

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from zrun.core.storage import reads
from zrun.formats.inputs import record, samples
from zrun.formats.inputs.summary import InputSummary, summarize
from zrun.restart.inputs.limits import FirstFiles
from zrun.restart.inputs.recorder import InputRecorder
from zrun.restart.inputs.selection import absolute
from zrun.watch.process import file_stream
from zrun.watch.process.own_modules import file_of


class LaunchNotes:
    """`earlier` has what the record held when this rank began."""

    def __init__(self, recorder: InputRecorder, earlier: InputSummary, arguments: Sequence[str]) -> None:
        self._recorder = recorder
        self._earlier = earlier
        self._results = set(earlier.results)
        self._written_files = FirstFiles()
        self._output = ""

        paths = samples.find_paths(arguments, Path(absolute(".")))
        self._unread = {str(path): key for key, path in paths.items() if key in earlier.named.at_launch}
        """The key of each sampled file that this process has not read yet."""
        self._unwritten = dict(self._unread)

    def note_written(self, name: str) -> None:
        """Call before the rank writes a file. It may also read that, as with progress.json, and this is no edit."""
        file = absolute(name)
        # A change to a module that is in use counts as an edit, even if the script has made it.
        if file.endswith(".py") and any(absolute(file_of(module) or "") == file for module in list(sys.modules)):
            return
        with suppress(OSError):
            if file not in self._results and self._is_result(file):
                self._results.add(file)
                self._recorder.add(record.RESULT, file=file)

    def _is_result(self, file: str) -> bool:
        """A file that is no source yet may become one later, or on another rank. The number of those is limited."""
        if file in self._earlier.sources or file in self._recorder.sources:
            return True
        if not self._recorder.selection.may_be_source(file):
            return False
        # Each rank may create many files of its own, such as shards, so only rank 0 notes those that are new.
        return (self._recorder.origin.rank == 0 or reads.exists(Path(file))) and self._written_files.admit(file)

    def note_output(self, folder: Path) -> None:
        """Note the training's output folder, in place of any earlier one."""
        if self._recorder.origin.rank != 0 or self._output == str(folder):
            return
        with suppress(OSError):  # the training must not fail for this
            if (output := str(folder) if reads.is_folder(folder) else "") != self._output:
                self._output = output
                self._recorder.add(record.OUTPUT, folder=output)

    @property
    def awaits_use(self) -> bool:
        return bool(self._unread or self._unwritten)

    def note_use(self, name: str, *, is_write: bool) -> None:
        """Note the first reading and the first writing of each file that the launch has sampled."""
        awaited = self._unwritten if is_write else self._unread
        if not awaited or (key := awaited.pop(file := absolute(name), None)) is None:
            return
        recorder = self._recorder
        if is_write:
            if not recorder.has_use(key, None):
                recorder.add(record.OVERWRITTEN, key=key)
            return
        with file_stream.paused(), suppress(OSError):
            # A task of srun may have joined another job since it began.
            launch = summarize(record.read_from(recorder.origin.run_dir, 0)[0]).named.launch
            if not recorder.has_use(key, launch):
                # The script may have had a command fetch the file since the launch, so its content counts from now.
                sample = samples.take_sample(Path(file))
                recorder.add(record.SAMPLED, launch=launch, key=key, sample=sample, at=time.time())
