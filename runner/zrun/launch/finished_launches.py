"""Checks whether a launch that has finished can be *passed over*, or skipped, when its command is resumed.

Say that a shell script runs `torchrun pretrain.py` and then `torchrun tune.py`, and is preempted during the second. The
resumed script should skip the first launch. That is safe only if the files that it has saved are still there, which
`EarlierLaunch.reason_to_rerun` checks.

The first node decides (command_part.py). It notes each skip in the run directory, and the other nodes follow that note.
Each node also keeps its own *record* of the launch there (launch_record.py).
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from zrun.client.stored import read_spec, read_state, read_verdict
from zrun.core.errors import Exit
from zrun.core.host.private_files import append_lines
from zrun.core.host.procfs import read_or_empty
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.storage.path import parse_location
from zrun.decisions.views.decoding import last_attempt
from zrun.formats.script_saves import history
from zrun.formats.script_saves.ledger import Ledger
from zrun.launch import launch_record
from zrun.launch.launch_record import LaunchRecord
from zrun.migrations.input_records import read_inputs
from zrun.spec.identity.values import Identity

_SKIPS_FILE: Final = "passed-over"
"""A file in the run directory, with one line for each time that the launch was passed over."""
_MOST_OUTPUT_FILES: Final = 10_000
"""How many files of an output folder are listed. If only a further one is gone, the launch is still skipped."""


@dataclass(frozen=True, slots=True)
class EarlierLaunch:
    """A launch that has used the run in `folder`, with this node's record of it, which lies at `path`."""

    folder: RunFolder
    path: Path
    record: LaunchRecord

    @property
    def state(self) -> str:
        return read_state(self.folder)

    def is_of_interrupted_command(self) -> bool:
        """Whether the command that last reached this launch is to be continued without `--resume`.

        As with runs, a command continues by itself only after a preemption or an interruption.
        """
        status = launch_record.read_status(self.path)
        # A command that was interrupted has left no exit status.
        return status in (None, Exit.PREEMPTED)

    def is_of_succeeded_command(self) -> bool:
        return launch_record.read_status(self.path) == Exit.DONE

    def has_ended_before(self, other: RunFolder) -> bool:
        """Whether the other run was last launched after this one's end."""
        with suppress(OSError):
            # The verdict is last written at a run's end, and spec.json at each launch.
            return self.folder.verdict_file.stat().st_mtime < other.spec_json.stat().st_mtime
        return False

    def was_launched_by(self, caller: Identity) -> bool:
        """Whether the command `caller`, such as `bash train.sh`, is the one that has made this launch."""
        if self.record.caller is None:
            # A record in the old format is found by a digest of its command, so the command is known to match.
            return True

        # The record has only digests, salted with the run's id, so today's command is hashed in the same way.
        differences = caller.with_hashed_texts(self.folder.job).compare(self.record.caller)
        # None means other settings or another number of words. Otherwise all words of the command line must match,
        # whereas its environment variables may differ.
        return differences is not None and not differences.words

    def reason_to_rerun(self) -> str:
        """Return why this finished launch must run again, or "" if its results can still be used."""
        # A run directory with files of another user is not trusted.
        if why := describe_foreign_ownership(self.folder.root):
            return why

        files = self.record.saved if self.record.saved is not None else saved_files(self.folder)
        if not files:
            return "zrun has not seen it save a file"
        if gone := next((file for file in files if not os.path.lexists(file)), None):
            return f"{gone} is gone"
        if replaced := next(self._replaced_checkpoints(), None):
            return f"{replaced} has been written since"

        # The other nodes learn of a skip only through this directory. If they share it, each has a record here.
        node_count = len(last_attempt(read_verdict(self.folder))["nodes"])
        is_shared = len(list(reads.glob(self.folder.root, "launch-*.json"))) >= node_count
        return "" if is_shared else "the nodes share no run directory"

    def _replaced_checkpoints(self) -> Iterator[Path]:
        """Yield the launch's checkpoints that were written again after its end.

        For example, the launches of a sweep may all save to `model.pt`, which their shell script copies after each.
        If the first launch were skipped, the script would copy the model of a later one in its place.
        """
        for path in history.checkpoints(_written(self.folder)):
            with suppress(OSError):
                if path.stat().st_mtime > self.folder.verdict_file.stat().st_mtime:
                    yield path

    def note_skip(self) -> None:
        """Tell the other nodes that the launch is skipped. They notice that `count_skips` has grown."""
        with suppress(OSError):
            append_lines(self.folder.root / _SKIPS_FILE, b"passed over\n")

    def count_skips(self) -> int:
        return len(read_or_empty(self.folder.root / _SKIPS_FILE).splitlines())


def find_earlier(folder: RunFolder, node: str, old_command: str) -> EarlierLaunch | None:
    """Return the launch that has used this run, if this node has a record of it.

    `old_command` is the digest of the command, which was part of the record's file name in the old format.
    """
    for path in (launch_record.locate(folder, node), launch_record.locate(folder, node, old_command)):
        if (record := launch_record.read(path)) is not None:
            return EarlierLaunch(folder, path, record)
    return None


def _written(folder: RunFolder) -> history.Files:
    """Return the files that the script has saved, from the ledger in which the ranks record each of its saves."""
    # Reading covers all nodes. The node, attempt and rank matter only for writing, so these are placeholders.
    ledger = Ledger(folder.node(""), attempt=0, rank=0)
    return history.existing_saved_files(ledger.read())


def saved_files(folder: RunFolder) -> list[str]:
    """List what the ranks have saved: the script's own checkpoints, a framework's output, and a Session's last save."""
    files = {str(path) for path in _written(folder)}

    if output := read_inputs(folder).output:
        files.add(output)
        files.update(islice(_files_below(Path(output), skipping=folder.root.parent), _MOST_OUTPUT_FILES))

    # zrun's newest checkpoint counts only if nothing else was saved, and if it is not in an object store.
    newest = read_verdict(folder)["checkpoints"][-1:]
    directory = parse_location(read_spec(folder)["checkpoint"]["dir"], folder.root)
    if not files and isinstance(directory, Path):
        files.update(str(directory / checkpoint["name"]) for checkpoint in newest)
    return sorted(files)


def _files_below(top: Path, skipping: Path) -> Iterator[str]:
    """Yield the files, nearest first. The output folder may be the working directory, which holds the runs."""
    for parent, folders, names in os.walk(top):
        folders[:] = [name for name in folders if not name.startswith(".") and Path(parent, name) != skipping]
        yield from (str(Path(parent, name)) for name in names)
