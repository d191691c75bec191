"""Tells the class of fault, such as a crash or a full disk, from the failure that is the root cause."""

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.root_cause.classify import is_disk_full, is_out_of_memory
from zrun.decisions.root_cause.formatting import (
    DISK_IS_FULL,
    describe_full_disks,
    describe_out_of_memory,
    explain_crash,
    truncate_line,
)


def classify_fault(cause: Failure, *, ran_before: bool) -> tuple[FaultClass, list[str]]:
    """Return the fault's class, which selects the restart budget, and the reasons that go with it."""
    match cause.kind:
        case FailureKind.SETUP:
            return FaultClass.SETUP, ["the job's setup command failed before any rank started"]
        case FailureKind.LAUNCH if not ran_before:
            return FaultClass.SETUP, ["the ranks could not be started"]
        case FailureKind.LAUNCH:
            fault = FaultClass.DISK if is_disk_full(cause) else FaultClass.CRASH
            return fault, ["the ranks could not be started, but an earlier attempt has run here"]
        case FailureKind.HUNG:
            return FaultClass.HANG, []
        case FailureKind.NODE:
            return FaultClass.NODE, ["its ranks were healthy until the node failed"]
        case FailureKind.PREEMPTED:
            return FaultClass.PREEMPTION, [
                f"preemption notice on node {cause.node}: {truncate_line(cause.message or '')}"
            ]
        case FailureKind.EARLY:
            return FaultClass.CRASH, ["a rank that exits early blocks the other ranks, whatever its exit code"]
        case _:
            pass

    if is_out_of_memory(cause):
        return FaultClass.OOM, [describe_out_of_memory(cause)]
    if is_disk_full(cause):
        return FaultClass.DISK, describe_full_disks(cause) or [DISK_IS_FULL]
    return FaultClass.CRASH, [*explain_crash(cause), *describe_full_disks(cause)]
