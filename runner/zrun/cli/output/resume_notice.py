"""Decides when the console says where the job would resume.

A user should learn early what a fault would cost, without a new line for every snapshot. The viewer passes each status
to a ResumeNotice, which returns a line only if the resume point is of a new kind.

A resume point says where the job would continue after a rank's fault. Its `source` is START if there is nothing to
resume from. It contains two more points, `after_node_loss` and `after_allocation_loss`, for the loss of one node and of
all. A snapshot survives the loss of its node only if it has a *mirror*, a copy on another node.
"""

import re
from typing import Final

from zrun.core.resume_advice import NO_RESUME_OPTION, pattern_of_advice
from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.core.states import JobState
from zrun.core.strings.formatting import format_duration
from zrun.decisions.views.decoding import last_attempt
from zrun.decisions.views.schema import JobStatus, ResumePointStatus

_FIRST_STEPS: Final = 3
_REREAD_GROWTH_FACTOR: Final = 10
"""A resume may have to read data again to reach its position, which takes `reread_s`.

The console says so whenever that time has grown by this factor.
"""
_SETTLE_S: Final = 2.0
"""zrun needs a few steps to find a loop and to take its first snapshot, and the agent a moment to report that."""
_FIRST_SAVE_S: Final = 10.0
"""A job that saves or ends this soon need not be told that it has no save yet."""
_WITHOUT_SAVE: Final[dict[str | None, str]] = {
    Obstacle.NO_CHECKPOINT: "zrun has seen no save yet",
    Obstacle.NO_OPTIMIZER: "zrun sees no torch optimizer, and saves nothing",
}
"""Short reasons for the console. `zrun status` has the full text, with the exceptions that "probably" stands for."""


class ResumeNotice:
    """Gives one message after the first steps, and another whenever `_kind_of` the resume point has changed."""

    def __init__(self) -> None:
        self._shown_kind: tuple[object, ...] | None = None
        self._latest_kind: tuple[object, ...] | None = None
        self._latest_kind_since = 0.0
        self._previous_step = 0
        self._shown_reread_s = 0
        self._given_advice: set[str] = set()
        """The patterns of the advice that the console has shown."""
        self._shortened_texts: dict[str, str] = {}

    def without_repeated_advice(self, text: str, status: JobStatus) -> str:
        """Take out of a notice, such as a risk, any advice on resuming that an earlier message has given."""
        # Each status repeats the risks. A text must come out the same each time, or it would be shown again.
        if text not in self._shortened_texts:
            shortened = text
            for pattern in self._given_advice:
                shortened = re.sub(f" {pattern}", "", shortened)
            self._shortened_texts[text] = shortened

        point = status["resume_point"]
        if point is not None and point["advice"] and re.search(pattern := pattern_of_advice(point["advice"]), text):
            self._given_advice.add(pattern)
        return self._shortened_texts[text]

    def update(self, status: JobStatus, now: float) -> str | None:
        """Return the message to print for this status, if one is due."""
        point = status["resume_point"]
        # Under `--observe`, zrun resumes nothing, so there is nothing to say.
        if point is None or point["obstacle"] == Obstacle.OBSERVED:
            self._latest_kind = None
            return None

        # A script that has resumed in a way that zrun cannot follow, as under Ray, also saves in such a way.
        has_resumed_unseen = any(attempt.get("resumed_at_unknown_step") for attempt in status["attempts"])
        if has_resumed_unseen and point["obstacle"] == Obstacle.NO_CHECKPOINT:
            return None

        # A script that saves its whole state, and has no option to load it, most likely looks for it by itself.
        if point["obstacle"] == Obstacle.NO_KNOWN_WAY and point["advice"] == NO_RESUME_OPTION:
            self._latest_kind = None
            return None

        kind = _kind_of(point)
        if kind != self._latest_kind:
            self._latest_kind = kind
            self._latest_kind_since = now
            self._previous_step = status["step"]
        # No step follows the save with which a script ends. Without counted steps, there is none to wait for.
        has_gone_on = not status["step"] or status["step"] > self._previous_step
        self._previous_step = status["step"]
        if not _has_trained(status) or not has_gone_on or now - self._latest_kind_since < _settling_time_s(point):
            return None

        reread_s = point.get("reread_s", 0)
        if kind != self._shown_kind:
            self._shown_kind = kind
            self._shown_reread_s = reread_s
            return "\n  ".join([_headline(point), *describe_losses(point), *self._new_advice(point)])
        if reread_s > _REREAD_GROWTH_FACTOR * self._shown_reread_s:
            self._shown_reread_s = reread_s
            return f"a resume would now read the data again for about {format_duration(reread_s)}"
        return None

    def _new_advice(self, point: ResumePointStatus) -> list[str]:
        if not point["advice"] or (pattern := pattern_of_advice(point["advice"])) in self._given_advice:
            return []
        self._given_advice.add(pattern)
        return [f"hint: {point['advice']}"]


def _headline(point: ResumePointStatus) -> str:
    if reason := _WITHOUT_SAVE.get(point["obstacle"]):
        return f"a fault now would probably make the job start over: {reason}"
    return f"a fault now would make the job {point['text']}"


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
        return [f"losing its node would make it {after_all['text']}"]

    # Losing one node is as bad as losing all. `missing_mirror` may say why the snapshot has no mirror.
    if after_one["step"] <= after_all["step"]:
        reason = f"{point['missing_mirror']}, so " if point.get("missing_mirror") else ""
        return [f"{reason}losing a node may make the job {after_one['text']}"]

    consequence = "cost no more" if after_one["step"] >= point["step"] else f"make it {after_one['text']}"
    return [f"losing one node would {consequence}", f"losing all nodes would make it {after_all['text']}"]


def _settling_time_s(point: ResumePointStatus) -> float:
    """Every job lacks a save or a mirror for a moment. Return how long that must last to be worth a line."""
    if point["obstacle"] in {Obstacle.NO_CHECKPOINT, Obstacle.NOT_SAVED_YET}:
        return _FIRST_SAVE_S
    after_node_loss = point.get("after_node_loss")
    awaits_mirror = after_node_loss is not None and point["tier"] == "memory" and after_node_loss["tier"] != "memory"
    return _SETTLE_S if point["source"] == ResumeKind.START or awaits_mirror else 0.0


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
    if stop_reason := point.get("stop_reason"):
        return (stop_reason,)
    # While zrun saves, the source may alternate between its snapshots and a framework's checkpoints, so it is ignored.
    # What counts is whether a mirror is missing, and whether the loss of nodes would make the job start over.
    if point["zrun_saves"] and point["source"] != ResumeKind.START:
        fallbacks = (point.get("after_node_loss"), point.get("after_allocation_loss"))
        starts_over = [fallback is not None and fallback["source"] == ResumeKind.START for fallback in fallbacks]
        return ResumeKind.ZRUN, bool(point.get("missing_mirror")), *starts_over
    # If the source is START, `obstacle` says why. A restart that ignores the save only confirms the doubt about it.
    return point["source"], Obstacle.NO_KNOWN_WAY if point["obstacle"] == Obstacle.IGNORED else point["obstacle"]
