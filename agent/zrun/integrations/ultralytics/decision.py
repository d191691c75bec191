"""Decides what becomes of a training that an earlier attempt has begun, from its record and its present `last.pt`."""

from enum import Enum, auto

from zrun.formats.script_saves.ultralytics_calls import Call


class File(Enum):
    """What `last.pt` is now."""

    MISSING = auto()
    CUT_OFF = auto()
    AS_FOUND = auto()
    """It is still the file of an earlier job, whose folder the training has taken with `exist_ok`."""
    AS_SAVED = auto()
    """It has the digest of the training's newest complete save."""
    OTHER = auto()


class Progress(Enum):
    UNSAVED = auto()
    RESUMABLE = auto()
    FINISHED = auto()
    """No epoch is left. The library refuses to resume such a training."""
    CUT_OFF = auto()
    LOST = auto()
    """Something else has deleted or replaced the file."""


def judge(call: Call, file: File) -> Progress:
    if call.has_returned or call.is_saved_final:  # the library has then rewritten the file without the optimizer
        return Progress.FINISHED
    if file is File.AS_SAVED:
        return Progress.RESUMABLE
    if call.is_saving and file is File.OTHER:  # the fault came between the write and its record
        return Progress.FINISHED if call.is_saving_final else Progress.RESUMABLE
    if call.digest is None:
        return Progress.UNSAVED
    return Progress.CUT_OFF if call.is_saving and file is File.CUT_OFF else Progress.LOST
