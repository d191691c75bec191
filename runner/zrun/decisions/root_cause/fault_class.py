"""Tells the class of fault, such as a crash or a full disk, from the failure that is the root cause."""

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.root_cause.classify import is_disk_full, is_out_of_memory
from zrun.decisions.root_cause.formatting import (
    Reason,
    describe_full_disks,
    describe_out_of_memory,
    explain_crash,
    truncate_line,
)


def classify_fault(cause: Failure, *, ran_before: bool) -> tuple[FaultClass, list[Reason]]:
    """Return the fault's class, which selects the restart budget, and the reasons that go with it."""
    match cause.kind:
        case FailureKind.SETUP:
            return FaultClass.SETUP, [Reason("the job's setup command failed before any rank started")]
        case FailureKind.LAUNCH if not ran_before:
            return FaultClass.SETUP, [Reason("the ranks could not be started")]
        case FailureKind.LAUNCH:
            fault = FaultClass.DISK if is_disk_full(cause) else FaultClass.CRASH
            return fault, [Reason("the ranks could not be started, but an earlier attempt has run here")]
        case FailureKind.HUNG:
            return FaultClass.HANG, []
        case FailureKind.NODE:
            return FaultClass.NODE, [Reason("its ranks were healthy until the node failed")]
        case FailureKind.PREEMPTED:
            notice = f"preemption notice on node {cause.node}: {truncate_line(cause.message or '')}"
            return FaultClass.PREEMPTION, [Reason(notice)]
        case FailureKind.EARLY:
            return FaultClass.CRASH, [Reason("a rank that exits early blocks the other ranks, whatever its exit code")]
        case _:
            pass

    if is_out_of_memory(cause):
        return FaultClass.OOM, [describe_out_of_memory(cause)]
    full_disks = [Reason(text) for text in describe_full_disks(cause)]
    if is_disk_full(cause):
        return FaultClass.DISK, full_disks or [Reason("a disk or a quota is full", restates_cause=True)]
    return FaultClass.CRASH, [*map(Reason, explain_crash(cause)), *full_disks]
