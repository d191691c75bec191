"""Tells when a rank has left a collective, from the Work that torch's backend has returned for it.

On the host (gloo), that is once the Work is complete, so a rank in `work.wait()` counts as inside. On a device (NCCL),
it is as soon as the collective is enqueued.
"""

from typing import Any


class PendingCollective:
    """One collective that this rank has entered. `sequence`, `op` and `group` are its numbers in the heartbeat."""

    __slots__ = ("group", "never_reports", "on_device", "op", "returned", "sequence", "work")

    def __init__(self, sequence: int, op: int, group: int, *, on_device: bool) -> None:
        self.on_device = on_device
        self.sequence = sequence
        self.op = op
        self.group = group
        self.returned = False
        """The call of the backend has returned."""
        self.work: Any = None
        """None if there is nothing to wait for, as on a device."""
        self.never_reports = False
        """The Work will not report its completion, so only the rank's further progress shows that."""

    def is_over(self, *, at_boundary: bool) -> bool:
        """Return whether the rank has left this collective.

        `at_boundary` says that the rank is at another collective, or at the end of a step or phase.
        """
        if not self.returned:
            return False
        if self.work is None:
            return True
        if self.never_reports and at_boundary:
            return True
        return bool(self.work.is_completed())


def never_reports_completion(work: Any) -> bool:
    """Detect a Work that never reports completion, such as gloo's reduce-scatter in torch 2.13. It has no future."""
    try:
        work.get_future()
    except RuntimeError:
        return True
    return False
