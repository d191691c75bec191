"""Chooses one step at which all ranks stop or save, as a pure function of their heartbeats.

A step is confirmed once every rank has acknowledged it before passing it. A rank that passes it first will never
acknowledge it, so a later step is proposed under a new sequence number, and ranks waiting at the old step continue. A
confirmed step never changes.

With ranks at steps 4 and 5, step 6 is proposed. If one of them reaches step 8 without acknowledging, step 9 is next.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from zrun.core.ipc.heartbeat import StopKind

MAX_MARGIN: Final = 1024


@dataclass(frozen=True, slots=True)
class RankPosition:
    """A rank's current step (0 before the first), and the `sequence` of the latest proposal that it acknowledged."""

    step: int
    acknowledged: int


@dataclass(frozen=True, slots=True)
class StopProposal:
    """A step to stop or save at, which the agent writes to every rank's control block."""

    kind: StopKind
    sequence: int
    step: int
    confirmed: bool = False
    raised: int = 0
    """How often the step was raised. Its margin over the furthest rank doubles each time, to outrun fast steps."""
    signal: int = 0
    """The signal that the script's handler gets after the save for a stop, or 0."""


def propose(positions: Iterable[RankPosition], kind: StopKind, sequence: int) -> StopProposal:
    """Return the first proposal: one step ahead of the furthest rank, and at least step 1."""
    return StopProposal(kind, sequence, max((position.step for position in positions), default=0) + 1)


def advance_proposal(proposal: StopProposal, positions: list[RankPosition]) -> StopProposal:
    """Return the proposal unchanged, confirmed, or raised to a later step under the next sequence number."""
    if proposal.confirmed or not positions:
        return proposal
    if all(position.acknowledged >= proposal.sequence for position in positions):
        return replace(proposal, confirmed=True)
    if any(position.acknowledged < proposal.sequence and position.step > proposal.step for position in positions):
        margin = min(2**proposal.raised, MAX_MARGIN)
        furthest_step = max(position.step for position in positions)
        return replace(
            proposal, sequence=proposal.sequence + 1, step=furthest_step + margin, raised=proposal.raised + 1
        )
    return proposal
