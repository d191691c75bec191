"""Finds the output folders of an earlier run that someone has deleted, as with `rm -r out`."""

import sys
from contextlib import suppress
from pathlib import Path

from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.script_saves import output_folders
from zrun.formats.script_saves.ledger import Ledger
from zrun.launch import moved_runs
from zrun.migrations.input_records import read_inputs


def find_deleted_outputs(folder: RunFolder, runs_dir: Path) -> list[str]:
    if not (output := read_inputs(folder).output):
        return []
    # A folder that zrun itself has moved aside was not deleted. The ledger, the record of the script's saves, lists
    # such moves. `sys.maxsize` as the current attempt makes it cover all attempts.
    moved_aside = output_folders.left_aside(Ledger(folder.node(""), sys.maxsize, 0)).values()
    if any(map(Path(output).is_relative_to, moved_aside)):
        return []
    output = moved_runs.translate(folder, output)
    return [output] if _was_deleted(Path(output), runs_dir.absolute()) else []


def _was_deleted(output: Path, runs_dir: Path) -> bool:
    """Whether an output folder is missing because someone has deleted it.

    That is assumed only beside the runs, and on their file system. Elsewhere it may have gone with its node or
    container.
    """
    with suppress(OSError):
        nearest_existing = next(path for path in (output, *output.parents) if reads.exists(path))
        return (
            nearest_existing != output
            and nearest_existing.is_relative_to(runs_dir.parent)
            and nearest_existing.stat().st_dev == runs_dir.stat().st_dev
        )
    return False
