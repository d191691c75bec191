"""Decides when to say that a node's ranks stand idle before their first step. Nothing is ended for it.

The hang detector allows the set-up half an hour, because loading a model shows no progress either.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.core.strings.formatting import format_ranks, format_ranks_with
from zrun.wire.findings import Finding

IDLE_S: Final = 45.0
CODE: Final = "start-stalled"
_HINT: Final = "zrun keeps waiting. `zrun stacks` shows the whole stack; look for a lock, a server or a prompt."
_MAX_SOURCE_LINES: Final = 3
"""The finding names at most this many source lines."""


class StartingRank(NamedTuple):
    """What the agent sees of one rank before its first step."""

    rank: int
    place: object
    """A value that changes whenever the rank makes progress."""
    works: bool
    """Whether the rank or a child uses the CPU, moves data or prints."""
    waits_for_peers: bool


def is_before_steps(heartbeat: HeartbeatState) -> bool:
    """Whether a rank runs its script and has completed no step."""
    # A rank is expected to look idle once it has called exec, left its work to others, finished or failed.
    is_watched = not heartbeat.flags & (Flag.REPLACED | Flag.UNWATCHED | Flag.FINISHED | Flag.ERROR_REPORT)
    is_starting = heartbeat.phase in {Phase.SETUP, Phase.STEP} and not heartbeat.completed_step
    return is_watched and (is_starting or heartbeat.phase is Phase.FIRST_STEP)


class IdleStart:
    """Follows one attempt on one node.

    `look` counts how long no rank has worked or progressed, apart from those that wait for their peers, which may spin
    on a GPU. After IDLE_S it asks once for the idle ranks' stacks, whose lines go to `create_finding`. Any work or
    progress withdraws the finding, and starts the count over.
    """

    def __init__(self) -> None:
        self.findings: list[Finding] = []
        self._places: list[object] = []
        self._idle_since = 0.0
        self._has_asked_for_stacks = False

    def look(self, ranks: Sequence[StartingRank], now: float) -> list[int]:
        """Return the ranks whose stacks are wanted. `ranks` is empty unless all are watched and before their steps."""
        unblocked = [starter for starter in ranks if not starter.waits_for_peers]
        places = [starter.place for starter in ranks]
        # Start over if all ranks wait, as for another node, or if a rank has progressed or is working.
        if not unblocked or places != self._places or any(starter.works for starter in unblocked):
            self._places = places
            self._idle_since = now
            self._has_asked_for_stacks = False
            if self.findings and not self.findings[0].over:
                self.findings = [replace(self.findings[0], over=True)]

        if self._has_asked_for_stacks or now - self._idle_since < IDLE_S:
            return []
        self._has_asked_for_stacks = True
        return [starter.rank for starter in unblocked]

    def create_finding(self, lines: Mapping[int, str]) -> None:
        """Create the finding from the idle ranks' source lines, unless the ranks have moved since `look` asked."""
        if not self._has_asked_for_stacks or not lines:
            return

        by_line = {line: [rank for rank in lines if lines[rank] == line] for line in lines.values()}
        (line, ranks), *others = [*by_line.items()][:_MAX_SOURCE_LINES]
        text = f"before the first step, {format_ranks_with(ranks, 'has', 'have')} been idle for {IDLE_S:g} s at {line}"
        text += "".join(f"; {format_ranks(ranks)} at {line}" for line, ranks in others)
        self.findings = [Finding("slow", CODE, text, hint=_HINT, evidence={"ranks": sorted(lines)})]
