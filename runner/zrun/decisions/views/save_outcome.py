"""Tells from a job's status what has become of a requested save, for `zrun save` and the dashboard.

The requester takes a *mark* of the status before it asks, and then compares each later status with it. A mark is a
short text, so that a browser can hold it, and the coordinator need remember nothing.
"""

import json
import zlib
from collections.abc import Mapping
from typing import Any, Final, Literal

from typing_extensions import TypedDict

from zrun.core.states import FINAL
from zrun.decisions.views.schema import JobStatus

MARK_PATTERN: Final = r"^[0-9]{1,20}(-[0-9]{1,20})+$"


class SaveOutcome(TypedDict):
    """A save is `lost` if its attempt has ended first. Only one that is `saved` has a `step`."""

    state: Literal["waiting", "saved", "failed", "lost"]
    step: int | None
    text: str


def take_mark(status: JobStatus) -> str:
    """Return the attempt, the step, and a checksum of each earlier save that could be mistaken for a new one."""
    saves = [*_finished_saves(status, status["step"]), *_failed_saves(status, status["step"])]
    return "-".join(map(str, [status["attempt"], status["step"], *map(_checksum, saves)]))


def find_outcome(mark: str, status: JobStatus, *, is_queued: bool = False) -> SaveOutcome:
    """Return the outcome so far. `is_queued` says that the job is back in a scheduler's queue."""
    attempt, step, *earlier = map(int, mark.split("-"))
    # A later attempt knows nothing of the request, so its checkpoints are no answer to it.
    saves = [save for save in _finished_saves(status, step) if (save.get("attempt") or 0) <= attempt]
    if saved := [save["step"] for save in saves if _checksum(save) not in earlier]:
        return {"state": "saved", "step": max(saved), "text": f"saved step {max(saved)}"}
    if failures := [save for save in _failed_saves(status, step) if _checksum(save) not in earlier]:
        text = f"the save of step {failures[-1]['step']} failed: {failures[-1]['error']}"
        return {"state": "failed", "step": None, "text": text}
    if status["state"] in FINAL or status["attempt"] > attempt or is_queued:
        return {"state": "lost", "step": None, "text": f"attempt {attempt} ended before it saved"}

    is_stalled = status["stall"] is not None and status["stall"]["incident"] is not None
    text = "the job is stalled, and saves only if it goes on" if is_stalled else "waiting for the save"
    return {"state": "waiting", "step": None, "text": text}


def _finished_saves(status: JobStatus, step: int) -> list[Mapping[str, Any]]:
    """Return the checkpoints that were up to date at `step`: zrun's, and one in the script's own format."""
    # `step` may have been in progress, so zrun's save of the step before it counts. Older ones may still be written.
    saves: list[Mapping[str, Any]] = [
        save for save in status["checkpoints"] if save["tier"] != "memory" and save["step"] >= step - 1
    ]
    script_save = status["script_checkpoint"]
    return [*saves, script_save] if script_save and script_save["step"] >= step else saves


def _failed_saves(status: JobStatus, step: int) -> list[Mapping[str, Any]]:
    return [failure for failure in status["save_failures"] if (failure["step"] or 0) >= step - 1]


def _checksum(save: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(save, sort_keys=True).encode())
