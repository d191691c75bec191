"""Lets a snapshot that is under way at a fault finish before the agent kills the rank.

Nothing is copied after a fault, because a device may then hold half of an update. The agent only sends the request
HOLD, and waits briefly for the answer HELD, which says that the rank is neither copying a snapshot nor *sealing* one,
that is, adding its digests.
"""

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.state.snapshot.save import Snapshots
from zrun.watch.rank.context import RankContext


class FaultHold:
    """Answers the agent once. The owner registers `poll` as a poller, and sets `is_copying` around each copy."""

    def __init__(self, context: RankContext, snapshots: Snapshots) -> None:
        self.is_copying = False
        self._context = context
        self._snapshots = snapshots
        self._has_answered = False

    def announce(self) -> None:
        """Tell the agent to wait for this rank's answer after a fault."""
        self._context.note(RankEventKind.HOLDS)

    def poll(self, at_boundary: bool) -> None:
        """After a fault, answer the agent's HOLD request as soon as no snapshot is under way.

        Pollers are called between steps (`at_boundary`) and on the watcher thread. This one acts only on that thread,
        because the training thread may be stuck in a collective.
        """
        if at_boundary or self.is_copying or self._snapshots.is_sealing:
            return
        request = self._context.stop_request()
        if request is not None and request.kind is StopKind.HOLD:
            self.answer_agent()

    def answer_agent(self) -> None:
        """Tell the agent that it need not wait for a snapshot of this rank."""
        if not self._has_answered:
            self._has_answered = True
            self._context.note(RankEventKind.HELD)
