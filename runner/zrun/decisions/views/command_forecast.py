"""Says what a request to save, restart or stop a job would do now. The command line and the dashboard both ask here.

The answers come from the job's status alone, and only word messages. decisions/job/commands.py carries a request out.
"""

from enum import StrEnum
from typing import Final

from typing_extensions import TypedDict

from zrun.core.resume_point import Obstacle
from zrun.core.states import FINAL, JobState
from zrun.decisions.views.decoding import last_attempt
from zrun.decisions.views.resuming import describe_requested_resume
from zrun.decisions.views.schema import JobStatus

_CURED_BY_A_SAVE: Final = {None, Obstacle.NOT_SAVED_YET, Obstacle.NO_CHECKPOINT}
"""With any other obstacle, the next attempt would not load a new save either."""
_NO_SAVE: Final = "zrun cannot save this job now. The script gets SIGTERM, on which it may save by itself."


class Saving(StrEnum):
    """Whether the ranks save on a request."""

    YES = "yes"
    IF_RANKS_GO_ON = "if-ranks-go-on"
    """They could, but they hang or are suspended."""
    NO = "no"
    NO_RANKS = "no-ranks"
    """No attempt is running."""


class Forecast(TypedDict):
    """What a request would do."""

    refused: bool
    saving: Saving
    text: str
    """What happens to the ranks, or why the request is refused."""
    then: str
    """Where the job would continue, or what to do about the refusal. It may be empty."""


def forecast_save(status: JobStatus) -> Forecast:
    job = status["job"]
    if status["state"] != JobState.RUNNING:
        hint = "" if status["state"] in FINAL else "try again once it is RUNNING"
        return _refusal(f"{job} cannot save while it is {status['state']}", hint)
    if not all(_save_abilities(status)):
        return _refusal(
            f"{job} cannot save on request: it is not in a training loop whose state zrun saves",
            "use Session or a framework integration; see docs/reference/checkpoints.md",
        )
    if _standstill(status):
        return _forecast(Saving.IF_RANKS_GO_ON, f"{_standstill(status)} Its ranks save only if they go on.")
    return _forecast(Saving.YES, "All ranks write a checkpoint at the next common step. Training continues.")


def forecast_restart(status: JobStatus) -> Forecast:
    state = status["state"]
    if state in {*FINAL, JobState.PENDING, JobState.STOPPING}:
        return _refusal(f"{status['job']} has no ranks to restart while it is {state}")
    if state == JobState.RECOVERING:
        text = "The job is already recovering. If it is waiting out a backoff, the next attempt starts at once."
        return _forecast(Saving.NO, text)

    saving = _saving(status)
    fallback = _fallback(status, "the job will")
    if saving is Saving.IF_RANKS_GO_ON:
        text = f"{_standstill(status)} Unless it goes on, its ranks end without a save."
        return _forecast(saving, text, fallback)
    if saving is Saving.YES:
        then = "A new attempt continues from there." if _loads_new_save(status) else _resume(status, "The job will")
        return _forecast(saving, "All ranks save at the next common step and exit.", then)
    return _forecast(saving, _NO_SAVE, fallback)


def forecast_stop(status: JobStatus, *, now: bool = False) -> Forecast:
    if status["state"] in FINAL:
        return _refusal(f"{status['job']} is already {status['state']}")
    saving = _saving(status)
    if saving is Saving.NO_RANKS:
        text = "No ranks are running, so the job ends at once." if status["attempt"] else "The job never starts."
        return _forecast(saving, text)
    if now:
        then = _resume(status, "If launched again, the job would", is_memory_lost=True)
        return _forecast(Saving.NO, "The ranks are killed at once, and nothing more is saved.", then)
    if _has_failed(status):
        return _forecast(saving, "The attempt has failed, so its ranks cannot save. The job is not restarted.")

    fallback = _fallback(status, "a later launch would")
    if saving is Saving.IF_RANKS_GO_ON:
        text = f"{_standstill(status)} Unless it goes on, its ranks are killed by the end of stop_grace."
        return _forecast(saving, text, fallback)
    if status["state"] == JobState.STOPPING:  # the earlier request may have killed the ranks
        return _forecast(saving, "The job is already stopping. Another request makes no further save.", fallback)
    if saving is Saving.YES:
        then = "It can be resumed from there." if _loads_new_save(status) else _resume(status, "A later launch would")
        return _forecast(saving, "All ranks save at the next common step, then the job ends.", then)
    return _forecast(saving, _NO_SAVE, fallback)


def _saving(status: JobStatus) -> Saving:
    if status["state"] == JobState.PENDING or last_attempt(status)["outcome"]:
        return Saving.NO_RANKS
    abilities = _save_abilities(status)
    if not abilities or not all(abilities) or _has_failed(status):
        return Saving.NO
    return Saving.IF_RANKS_GO_ON if _standstill(status) else Saving.YES


def _save_abilities(status: JobStatus) -> list[bool]:
    return [rank["can_save"] for node in status["nodes"] for rank in node["ranks"]]


def _standstill(status: JobStatus) -> str:
    """Return a sentence on why the ranks may never reach the step at which they would save, or ""."""
    if status["state"] == JobState.SUSPENDED:
        return "The job is suspended."
    hangs = status["stall"] is not None and status["stall"]["restart_skips_save"]
    # Once a stop or a restart has begun, the status has no `stall`, but its suspicion stays open.
    if status["state"] in {JobState.STOPPING, JobState.RECOVERING} and status["no_progress_s"]:
        hangs = any(incident["open"] and incident["suspicion"] for incident in status["incidents"])
    return "The job appears to hang." if hangs else ""


def _has_failed(status: JobStatus) -> bool:
    """Whether the current attempt is being ended after a fault."""
    return any(
        incident["open"] and not incident["suspicion"] and incident["attempt"] == status["attempt"]
        for incident in status["incidents"]
    )


def _loads_new_save(status: JobStatus) -> bool:
    point = status["resume_point"]
    return point is None or point["obstacle"] in _CURED_BY_A_SAVE


def _fallback(status: JobStatus, subject: str) -> str:
    return _resume(status, f"Without a new save, {subject}")


def _resume(status: JobStatus, subject: str, *, is_memory_lost: bool = False) -> str:
    """Return a sentence that begins with `subject` and says where the job continues, or "" if that is unknown."""
    if (point := status["resume_point"]) is None:
        return ""
    if is_memory_lost and point["tier"] == "memory":
        on_disk = point.get("after_allocation_loss")
        return f"{subject} {on_disk['text']}." if on_disk else ""
    return f"{subject} {describe_requested_resume(point, status['job'])}."


def _forecast(saving: Saving, text: str, then: str = "") -> Forecast:
    return {"refused": False, "saving": saving, "text": text, "then": then}


def _refusal(text: str, hint: str = "") -> Forecast:
    return {"refused": True, "saving": Saving.NO, "text": text, "then": hint}
