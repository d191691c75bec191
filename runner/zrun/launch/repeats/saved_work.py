"""Tells from a run's directory whether it has saved anything that a resume could continue from."""

from contextlib import suppress

from zrun.client.stored import read_launches, read_spec, read_verdict
from zrun.core.resume_point import Obstacle, ResumeKind, SavedWork
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage import reads
from zrun.core.storage.path import ObjectPath, parse_location
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import newest_complete
from zrun.formats.script_saves import history
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Ledger


def find_saved_work(folder: RunFolder) -> SavedWork:
    """Tell whether a run has saved work to continue from.

    The answer is CERTAIN, NONE, IF_LOADED (the script has a checkpoint, but may not load it), or IN_LAUNCHES (the run
    is a command whose launches have runs of their own).
    """
    verdict = read_verdict(folder)
    # The resume point has the `source` of the state, or the `obstacle` to a resume. It may be missing or out of date if
    # zrun was killed, or if an older release wrote the verdict.
    resume_point = verdict["resume_point"]
    script_checkpoint = verdict["script_checkpoint"]
    has_ended = verdict["state"] in FINAL

    # Look for zrun's own checkpoints, unless a final verdict says that the resume does not use them.
    has_other_source = has_ended and resume_point is not None and resume_point["source"] != ResumeKind.ZRUN
    if not has_other_source and _has_checkpoint(folder):
        return SavedWork.CERTAIN
    # A command such as `zrun bash sweep.sh` saves nothing itself, but the torchruns that it has called may have.
    if not script_checkpoint and read_launches(folder):
        return SavedWork.IN_LAUNCHES

    # If zrun was killed, as at the loss of its node, the script may have a save that the verdict does not know.
    verdict_knows_nothing = not resume_point and not script_checkpoint
    if not has_ended and verdict_knows_nothing and has_script_saved(folder):
        return SavedWork.IF_LOADED

    # Without a resume point, count on the script's checkpoint, unless the script is known to have ignored it.
    if resume_point is None:
        return SavedWork.CERTAIN if script_checkpoint and script_checkpoint["use"] != "ignored" else SavedWork.NONE
    # With these obstacles the script has a checkpoint, but zrun cannot make it load that.
    if resume_point["obstacle"] in {Obstacle.NO_KNOWN_WAY, Obstacle.OLDER, Obstacle.NOT_ACCEPTED}:
        return SavedWork.IF_LOADED
    return SavedWork.CERTAIN if resume_point["source"] == ResumeKind.SCRIPT else SavedWork.NONE


def has_script_saved(folder: RunFolder) -> bool:
    """Whether the ledger lists a checkpoint that still exists."""
    with suppress(OSError):
        # Reading covers all nodes. The node, attempt and rank ("", 0, 0) matter only for writing.
        files = history.existing_saved_files(Ledger(folder.node(""), 0, 0).read())
        return any(file.kind is Kind.STATE and reads.exists(path) for path, file in files.items())
    return False


def _has_checkpoint(folder: RunFolder) -> bool:
    """Whether the run has one of zrun's own checkpoints to resume from. In doubt, as with an object store, it has."""
    settings = read_spec(folder)["checkpoint"]
    # `resume` may be the path of a checkpoint to start from.
    if settings["resume"] not in {"auto", "never"}:
        return True
    directory = parse_location(settings["dir"], folder.root)
    if isinstance(directory, ObjectPath):
        return True
    try:
        # A *draft* is an uncommitted checkpoint. A finished one has all its files, and the next attempt commits it.
        return newest_complete(directory) is not None or bool(drafts.find_finished(directory, folder.job))
    except OSError:
        return True
