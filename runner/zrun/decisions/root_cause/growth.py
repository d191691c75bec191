"""Attributes a failure to the growth that the rank's agent saw before it (zrun.agent.decisions.exhaustion).

Growth is a steady rise in the use of a resource, as from a leak. It ends in an error at whichever line next needs that
resource, so the verdict names the growth instead of that line.
"""

from dataclasses import replace
from typing import Final

from zrun.core.diagnosis.growth import Growth
from zrun.core.strings.formatting import truncate
from zrun.decisions.root_cause.formatting import describe_symptom
from zrun.decisions.root_cause.verdict import Verdict

_LONGEST_ENDING: Final = 80
"""This leaves room for the growth in a line of the console."""


def growth_of(verdict: Verdict | None) -> Growth | None:
    failure = verdict.failure if verdict is not None else None
    return failure.growth if failure is not None else None


def attribute_to_growth(verdict: Verdict) -> Verdict:
    """Return a verdict that names the growth, if there was any, and keeps the original one as its symptom."""
    growth = growth_of(verdict)
    if growth is None or verdict.failure is None:
        return verdict
    ending = truncate(verdict.failure.describe().partition("\n")[0], _LONGEST_ENDING)
    return replace(
        verdict,
        headline=f"rank {verdict.failure.rank}: {ending}; likely cause: {growth.describe_history()}",
        reasons=(describe_symptom(verdict.headline), *verdict.reasons),
        same_as=f"growth|{growth.resource}",
    )
