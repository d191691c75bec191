"""What a node tells the coordinator about the values that its ranks report.

There are two kinds of news: data for the charts, and a *bad loss*, which is one that is not finite. A bad loss may pass
or last, so later reports add its *course*.

Say that the loss is NaN from step 50, and finite again at step 53. The node reports a BadLoss of step 50, whose course
later becomes LossCourse(53, finite=True). If the loss then turns NaN for good after step 80, that is a second BadLoss,
with `lasts_after=80`.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from zrun.formats.metrics.losses import loss_priority
from zrun.formats.metrics.points import Point

MAX_NAME_LENGTH: Final = 100
ALL_CHARTED_NODES: Final = 16
"""In a job of up to this many nodes, all send chart data.

In a larger one, only the first and the last do. The last is needed because it has a pipeline's loss.
"""


class HealthySave(msgspec.Struct, frozen=True):
    """The script's last save before a non-finite loss, and where it is now."""

    step: int
    path: str


class LossCourse(msgspec.Struct, frozen=True):
    """What has followed a bad loss. `step` is the newest step reported, and `finite` says how the loss was there."""

    step: int = 0
    finite: bool = False
    save: HealthySave | None = None

    def followed_by(self, other: "LossCourse") -> "LossCourse":
        """Combine two reports of one attempt, in any order. Within a step, one rank's bad loss counts for all."""
        later = max(self, other, key=lambda course: (course.step, not course.finite))
        return LossCourse(later.step, later.finite, other.save or self.save)


class BadLoss(msgspec.Struct, frozen=True):
    """The first step of a run of non-finite losses. `value` is nan, inf or -inf."""

    step: int
    rank: int
    name: str
    value: str
    lasts_after: int | None = None
    """Set once the loss has stayed non-finite: the step of the last finite loss that the rank saw before."""
    course: LossCourse | None = None
    """Journals up to 0.4.0 have not stored it."""


class LastLoss(msgspec.Struct, frozen=True):
    """The newest loss of any rank."""

    step: int
    name: str
    value: float
    rank: int = 0

    def replaces(self, other: "LastLoss | None") -> bool:
        """Whether to show this loss instead of `other`, from the same attempt.

        The name decides first: `loss` beats `val_loss`. Then the later step wins, and within a step a non-finite value.
        Otherwise the lowest rank wins, so that equal runs show equal losses whichever report arrives first.
        """
        if other is None:
            return True
        if self.name != other.name:
            return loss_priority(self.name) > loss_priority(other.name)
        if self.step != other.step:
            return self.step > other.step
        if not math.isfinite(self.value):
            return True
        return math.isfinite(other.value) and self.rank < other.rank


class ChartData(msgspec.Struct, frozen=True):
    """A node's new values since its last message. `Point.x` is the step, and `Point.at` the age in seconds.

    Unlike a report it is sent once. If it is lost, a chart has a gap; the files in `metrics/` do not depend on it.
    """

    job: str
    attempt: int
    points: list[Point] = []
    loss: LastLoss | None = None
    omitted: bool = False
    """The node had more metrics than there are charts."""


def parse_bad_loss(rank: int, note: Mapping[str, Any]) -> BadLoss:
    """Convert a rank's BAD_LOSS event."""
    name, value = (str(note.get(key))[:MAX_NAME_LENGTH] for key in ("name", "value"))
    lasts_after = note.get("lasts_after")
    step = int(note.get("step") or 0)
    return BadLoss(step, rank, name, value, None if lasts_after is None else int(lasts_after), LossCourse(step))


def with_course(known: BadLoss, course: LossCourse | None) -> BadLoss:
    """Return the loss with a further report of its course."""
    if course is None:
        return known
    return msgspec.structs.replace(known, course=course if known.course is None else known.course.followed_by(course))


def is_worth_reporting(loss: BadLoss, known: BadLoss | None) -> bool:
    """Whether `loss` is worth reporting after the `known` one.

    Other ranks and later attempts see the same divergence again. So a loss is news only if it has stayed non-finite,
    and was finite at some step after the known one.
    """
    return known is None or (loss.lasts_after is not None and loss.lasts_after > known.step)


def sends_chart_data(node_rank: int, nodes: int) -> bool:
    return nodes <= ALL_CHARTED_NODES or node_rank in (0, nodes - 1)
