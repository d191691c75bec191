"""Decides when the console says where the job would resume.

A user should learn early what a fault would cost, without a new line for every snapshot. The viewer passes each status
to a ResumeNotice, which returns a line only if the resume point is of a new kind.

A resume point says where the job would continue after a rank's fault. Its `source` is START if there is nothing to
resume from. It contains two more points, `after_node_loss` and `after_allocation_loss`, for the loss of one node and of
all. A snapshot survives the loss of its node only if it has a *mirror*, a copy on another node.
"""

from typing import Final

from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.core.states import JobState
from zrun.decisions.views.decoding import last_attempt
from zrun.decisions.views.schema import JobStatus, ResumePointStatus

_FIRST_STEPS: Final = 3
_REREAD_GROWTH_FACTOR: Final = 10
"""A resume may have to read data again to reach its position, which takes `reread_s`.

The line is repeated whenever that time has grown by this factor.
"""
_SETTLE_S: Final = 2.0
"""zrun needs a few steps to find a loop and to take its first snapshot, and the agent a moment to report that."""


class ResumeNotice:
    """Gives one line after the first steps, and another whenever `_kind_of` the resume point has changed."""

    def __init__(self) -> None:
        self._shown_kind: tuple[object, ...] | None = None
        self._latest_kind: tuple[object, ...] | None = None
        self._latest_kind_since = 0.0
        self._shown_reread_s = 0
        self._first_text_by_advice: dict[str, str] = {}

    def without_repeated_advice(self, text: str, status: JobStatus) -> str:
        """Leave a resume point's advice only in the first message that has it, be that a risk or a line from here."""
        point = status["resume_point"]
        if point is not None and point["advice"] and point["advice"] in text:
            self._first_text_by_advice.setdefault(point["advice"], text)
        for advice, first_text in self._first_text_by_advice.items():
            if text != first_text:
                text = text.replace(f" {advice}", "")
        return text

    def update(self, status: JobStatus, now: float) -> str | None:
        """Return the line to print for this status, if one is due."""
        point = status["resume_point"]
        # Under `--observe`, zrun resumes nothing, so there is nothing to say.
        if point is None or point["obstacle"] == Obstacle.OBSERVED or not _has_trained(status):
            self._latest_kind = None
            return None

        kind = _kind_of(point)
        if kind != self._latest_kind:
            self._latest_kind = kind
            self._latest_kind_since = now
        # Every job lacks a snapshot or a mirror for a moment. That is worth a line only if it lasts.
        is_settling = _may_improve_soon(point) and now - self._latest_kind_since < _SETTLE_S
        reread_s = point.get("reread_s", 0)
        is_news = kind != self._shown_kind or reread_s > _REREAD_GROWTH_FACTOR * self._shown_reread_s
        if is_settling or not is_news:
            return None

        self._shown_reread_s = reread_s
        self._shown_kind = kind
        return "; ".join([describe_resume_point(point, "a fault now would make the job"), *describe_losses(point)])


def describe_resume_point(point: ResumePointStatus, subject: str) -> str:
    """Return a sentence that begins with `subject` and says where the job would resume, followed by any advice."""
    return f"{subject} {point['text']}" + (f". {point['advice']}" if point["advice"] else "")


def describe_losses(point: ResumePointStatus) -> list[str]:
    """Say where the job would resume after losing one node or all nodes, if that is further back than `point`."""
    after_one = point.get("after_node_loss")
    after_all = point.get("after_allocation_loss")
    if after_all is None or after_all["step"] >= point["step"]:
        return []
    # A single-node job has no separate answer for the loss of one node.
    if after_one is None:
        return [f"the loss of its node would make it {after_all['text']}"]

    # Losing one node is as bad as losing all. `missing_mirror` may say why the snapshot has no mirror.
    if after_one["step"] <= after_all["step"]:
        reason = f"{point['missing_mirror']}, so " if point.get("missing_mirror") else ""
        return [f"{reason}the loss of a node may make the job {after_one['text']}"]

    consequence = "cost no more" if after_one["step"] >= point["step"] else f"make it {after_one['text']}"
    return [f"the loss of one node would {consequence}", f"the loss of all nodes would make it {after_all['text']}"]


def _may_improve_soon(point: ResumePointStatus) -> bool:
    """Return whether the job has nothing to resume from yet, or has a snapshot in memory without a mirror."""
    after_node_loss = point.get("after_node_loss")
    awaits_mirror = after_node_loss is not None and point["tier"] == "memory" and after_node_loss["tier"] != "memory"
    return point["source"] == ResumeKind.START or awaits_mirror


def _has_trained(status: JobStatus) -> bool:
    """Whether the attempt is past its first steps, or trains in a way that zrun cannot count."""
    if status["state"] not in {JobState.RUNNING, JobState.STARTING}:
        return False
    first_step = last_attempt(status)["first_step"]
    if first_step:
        return status["step"] >= first_step + _FIRST_STEPS
    # The attempt has shown no step. If the job has never shown one either, there may be none to wait for.
    return not status["step"]


def _kind_of(point: ResumePointStatus) -> tuple[object, ...]:
    """Return a key that is equal for resume points whose difference is not worth a line, such as a newer step."""
    # While zrun saves, the source may alternate between its snapshots and a framework's checkpoints, so it is ignored.
    # What counts is whether a mirror is missing, and whether the loss of nodes would make the job start over.
    if point["zrun_saves"] and point["source"] != ResumeKind.START:
        fallbacks = (point.get("after_node_loss"), point.get("after_allocation_loss"))
        starts_over = [fallback is not None and fallback["source"] == ResumeKind.START for fallback in fallbacks]
        return ResumeKind.ZRUN, bool(point.get("missing_mirror")), *starts_over
    # If the source is START, `obstacle` says why.
    return point["source"], point["obstacle"]
