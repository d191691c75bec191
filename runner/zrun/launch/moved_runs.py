"""Lets a run continue where it lies now, after it was moved or copied, or its volume was mounted elsewhere.

A run's records hold absolute paths: of its own directory, of the script's modules and of the script's checkpoints. The
launch that continues the run rewrites those that have moved with it. A copy then knows nothing of its original.
"""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.client.stored import read_spec
from zrun.client.unlisted_runs import is_same_folder
from zrun.core.errors import UsageError
from zrun.core.host import atomic_files
from zrun.core.host.procfs import read_or_empty
from zrun.core.lenient_json import parse_objects
from zrun.core.moves import Move, possible_moves
from zrun.core.run_dir import RunFolder
from zrun.core.stdio import say
from zrun.core.storage import reads
from zrun.launch import skim
from zrun.migrations.input_records import read_inputs

_RECORDS: Final = (
    "node-*/saved-work.jsonl",
    "inputs.jsonl",
    "node-*/inputs.jsonl",
    "audit/**/*.json",
    "launch-*.json",
    "verdict.json",
)
"""The files whose paths decide what a resume reads, compares, moves aside or deletes."""
_PLACE: Final = "moved-to"
"""The file that has the run's path, once the records have been rewritten for another one than it began with."""
_FIRST_EVENTS_BYTES: Final = 65536


def find_move(folder: RunFolder, spec: dict[str, Any] | None = None) -> Move | None:
    """Return the widest folder that has moved with the run, or None if the run lies where it last ran.

    A folder above the run has moved if nothing is left of it, or if the job now works or saves in its counterpart.
    `spec` is the job that continues the run. Without it, the job is taken to work where its code is.
    """
    if (old_root := _find_old_root(folder)) is None:
        return None
    moves = list(possible_moves(old_root, folder.root.absolute()))
    stored = read_spec(folder)

    def takes_workdir(move: Move) -> bool:
        workdir = move.apply(stored["workdir"])
        if workdir == stored["workdir"]:
            return False
        return bool(workdir == spec["workdir"]) if spec else _has_code(folder, move)

    def takes_checkpoints(move: Move) -> bool:
        directory = stored["checkpoint"]["dir"]
        return spec is not None and directory != move.apply(directory) == spec["checkpoint"]["dir"]

    # Each wider folder takes the job along too, but shows nothing more.
    narrowest = [next(filter(takes, moves), None) for takes in (takes_workdir, takes_checkpoints)]
    proven = [move for move in moves if move is moves[0] or move in narrowest or _is_vacated(Path(move.old))]
    return proven[-1] if proven else None


def translate(folder: RunFolder, recorded: Any) -> Any:
    """Return a value from the run's records with today's paths, for a reader that must not rewrite them."""
    move = find_move(folder)
    return recorded if move is None else move.apply(recorded)


def settle(folder: RunFolder, spec: dict[str, Any]) -> Move | None:
    """Rewrite the records of a run that is not live, if it has moved. Return the move. Raises UsageError."""
    original = _find_old_root(folder)
    move = find_move(folder, spec)
    if original is None or move is None:
        return None
    is_copy = reads.may_exist(RunFolder(original).spec_json) and not is_same_folder(original, folder.root)
    if is_copy:
        _check_separate_checkpoints(folder, RunFolder(original), spec)

    try:
        if is_copy:  # these name the original's processes
            folder.supervisor_state.unlink(missing_ok=True)
            folder.coordinator_address_file.unlink(missing_ok=True)
        for pattern in _RECORDS:
            for file in reads.glob(folder.root, pattern):
                _rewrite_lines(file, move)
        # A launch that is killed before this leaves the work to the next.
        atomic_files.write_bytes(folder.root / _PLACE, os.fsencode(folder.root.absolute()))
    except OSError as error:
        why = f"{folder.job} has moved from {original}, and its records cannot be updated: {error}"
        raise UsageError(why, "give the command again once the run directory is writable") from error
    say(f"zrun: {folder.job} last ran in {move.old}, and continues {'as a copy ' if is_copy else ''}in {move.new}")
    return move


def _find_old_root(folder: RunFolder) -> Path | None:
    old_root = Path(read_or_empty(folder.root / _PLACE) or _read_first_root(folder))
    is_known = old_root.is_absolute() and old_root.name == folder.job
    return old_root if is_known and old_root != folder.root.absolute() else None


def _read_first_root(folder: RunFolder) -> str:
    """Return the path under which the run was submitted, or "" if it has never started."""
    with suppress(OSError), folder.events.open("rb") as file:
        for event in parse_objects(file.read(_FIRST_EVENTS_BYTES).splitlines()):
            if event.get("event") == "Submitted":
                return str(event.get("run_dir", ""))
    return ""


def _is_vacated(folder: Path) -> bool:
    """Whether the folder is gone, or is empty, as a mount point without its volume is."""
    try:
        return next(folder.iterdir(), None) is None
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def _has_code(folder: RunFolder, move: Move) -> bool:
    """Whether the counterpart of the run's working directory has the script, or another file that the job has read."""
    stored = read_spec(folder)
    workdir = Path(stored["workdir"])
    files = [workdir / word for word in (*stored["run"], *read_inputs(folder).paths)]
    # `os.path.isfile` also accepts a word that is too long for a path.
    return any(os.path.isfile(move.apply(str(file))) for file in files if file.is_relative_to(workdir))  # noqa: PTH113


def _check_separate_checkpoints(copy: RunFolder, original: RunFolder, spec: dict[str, Any]) -> None:
    """Both runs have one id, so each would take the other's checkpoints for its own, and prune them."""
    directory = spec["checkpoint"]["dir"]
    # If the original cannot be read, the copy's spec.json says what it had at the time of the copy.
    of_original = read_spec(original if skim.read_name(original) else copy)["checkpoint"]["dir"]
    is_same_store = "://" in directory and directory == of_original
    if is_same_store or is_same_folder(copy.root / directory, original.root / of_original):
        raise UsageError(
            f"{copy.root} is a copy of {original.root}, and would overwrite that run's checkpoints in {directory}",
            "copy them too, and name the copy in checkpoint.dir; or delete the original run directory",
        )


def _rewrite_lines(file: Path, move: Move) -> None:
    """Rewrite a file that is one JSON value, or has one on each line."""
    content = file.read_bytes()
    parts = content.split(b"\n") if file.suffix == ".jsonl" else [content]
    new_content = b"\n".join(_rewrite_value(part, move) for part in parts)
    if new_content != content:
        atomic_files.write_bytes(file, new_content)


def _rewrite_value(text: bytes, move: Move) -> bytes:
    with suppress(ValueError):  # its readers skip a truncated line too
        value = json.loads(text)
        if (new_value := move.apply(value)) != value:
            return json.dumps(new_value).encode()
    return text
