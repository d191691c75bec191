"""Versions of the job machine's decision rules.

The journal stores events, not decisions, so a restarted coordinator derives every past decision again. To keep an
upgrade from rewriting them, a coordinator journals its policy version in `Submitted` and `CoordinatorStarted`.
`Job.policy` is therefore always the version under which the current event was first handled, and a running job
adopts the new rules at the moment of the upgrade.

To change a decision (a timer, a verdict, a budget, a state transition):

1. If `CURRENT_POLICY` has been released, add a version.
2. Put the new rule under `if job.policy >= Policy.Vn` and keep the old rule in the other branch.

No branch is needed for wording, for a rule that only a new event or field can trigger, or for code that produces
events, such as the hang detector. tests/golden replays the journals of each release and fails if a decision differs.
"""

from enum import IntEnum
from typing import Final


class Policy(IntEnum):
    """A journal that names an unknown version is refused."""

    V1 = 1
    """zrun 0.1.0, whose journals name no version."""
    V2 = 2
    """zrun 0.2.0."""
    V3 = 3
    """zrun 0.3.0.dev0 at commit 0eb8d70c."""
    V4 = 4
    """zrun 0.3.0.dev0 at commit bb1ae0d6."""
    V5 = 5
    """zrun 0.4.0."""
    V6 = 6
    """zrun 0.5.0."""
    V7 = 7
    """zrun 0.6.0."""
    V8 = 8
    """zrun 0.7.0."""
    V9 = 9
    """zrun 0.8.0."""
    V10 = 10
    """zrun 0.9.0."""
    V11 = 11
    """zrun 0.10.0."""


CURRENT_POLICY: Final = max(Policy)
