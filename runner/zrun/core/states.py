"""Job states, fault classes and the exit code for each state. The transitions are in zrun.decisions."""

from typing import Final

from zrun.core.compat import StrEnum
from zrun.core.errors import Exit


class JobState(StrEnum):
    """The user-visible state of a job. It is accompanied by a free-text reason."""

    PENDING = "PENDING"
    SETUP = "SETUP"
    STARTING = "STARTING"
    RUNNING = "RUNNING"
    SUSPENDED = "SUSPENDED"
    RECOVERING = "RECOVERING"
    STOPPING = "STOPPING"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    STOPPED = "STOPPED"
    PREEMPTED = "PREEMPTED"


FINAL: Final = frozenset({JobState.SUCCEEDED, JobState.FAILED, JobState.STOPPED, JobState.PREEMPTED})


class ReasonCode(StrEnum):
    """Names those reasons of a job's state on which a program acts, so that it need not match their wording."""

    NO_STEP_SEEN = "no-step-seen"
    BEGAN = "began"
    """The attempt has taken its first step, and is not known to have resumed."""
    SUSPECTED = "suspected"
    SUSPICION_WITHDRAWN = "suspicion-withdrawn"
    AWAITING_EXITS = "awaiting-exits"
    """The ranks of a failed attempt have yet to exit."""
    AWAITING_CLEANUP = "awaiting-cleanup"
    """Likewise, but they are in the script's cleanup."""
    AWAITING_OLD_RANKS = "awaiting-old-ranks"
    """The next attempt cannot start, because ranks of an earlier one may be alive."""
    STOP_REQUESTED = "stop-requested"
    """The reason says no more than why the job is to stop."""
    WAIT_EXPIRED = "wait-expired"
    """The job ends, because it has waited for missing nodes for all of `placement.wait`."""
    LAST_SAVE_FAILED = "last-save-failed"
    """The scripts have all ended well, but their trained weights are not stored."""


class FaultClass(StrEnum):
    """Which budget an incident is charged to."""

    CRASH = "crash"
    HANG = "hang"
    NODE = "node"
    PREEMPTION = "preemption"
    OOM = "oom"
    POISON = "poison"
    SETUP = "setup"
    DISK = "disk"
    MEMBERSHIP = "membership"
    HARDWARE = "hardware"
    OUTAGE = "outage"
    """Storage or a server is away. zrun waits for it, and only afterwards charges the budget of crashes."""
    REFUSAL = "refusal"
    """zrun has declined to resume a captured loop. It has no budget, and no rule applies to it."""
    EXIT = "exit"
    """A command with zrun in front of it has ended with a status of its own. It has no budget, and is not repeated."""


UNCHARGED: Final = frozenset({FaultClass.REFUSAL, FaultClass.EXIT})
"""The classes that are no faults, and that a job file cannot name."""
REQUESTED: Final = "asked for"
"""The cause of an attempt started by a launch or `zrun resume`. Scripts see it in ZRUN_RESTART_CAUSE."""
SUSPECTED_HANG: Final = "suspected hang"
DIFFERENT_PATHS: Final = "the ranks took different paths"
"""Messages say this in place of a fault class, when ranks disagree."""


def name_fault(fault: str) -> str:
    """Return the word that messages use for a fault class. JSON and job files keep the class's own name."""
    return "bad data" if fault == FaultClass.POISON else fault


def exit_code_of(state: JobState, *, timed_out: bool = False) -> Exit:
    """The exit code of `launch`, `resume` and `wait` for a job in this state."""
    match state:
        case JobState.SUCCEEDED:
            return Exit.DONE
        case JobState.FAILED:
            return Exit.FAILED
        case JobState.STOPPED:
            return Exit.TIMED_OUT if timed_out else Exit.STOPPED
        case JobState.PREEMPTED:
            return Exit.PREEMPTED
        case _:
            return Exit.NOT_FINISHED


OVER_UNWRITTEN: Final = 8
"""The exit code of an embedded coordinator whose job has ended, but which had no space to write verdict.json."""
