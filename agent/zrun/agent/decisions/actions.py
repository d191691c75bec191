"""The actions that the node state machine returns and zrun.agent.job.runner executes.

`why` is a readable reason. For actions that kill processes, it names the failure or request behind them.

"Answered by" names the event of events.py that brings the outcome back. A rank's *control block* is the part of its
heartbeat block to which the agent writes requests. A *spare* is an idle node that waits to replace a lost one.
"""

from dataclasses import dataclass

from zrun.decisions.stop_step import StopProposal
from zrun.wire.order import LaunchPlan
from zrun.wire.report import Doing


@dataclass(frozen=True, slots=True)
class EnsureShim:
    """Start a shim that holds the node's lock. Answered by ShimReady."""

    why: str


@dataclass(frozen=True, slots=True)
class StartSetup:
    """Run the job's setup commands; answered by SetupEnded."""

    why: str


@dataclass(frozen=True, slots=True)
class EndSetup:
    """Kill setup commands that have timed out. Answered by SetupEnded with a failure."""

    why: str


@dataclass(frozen=True, slots=True)
class AwaitGpuMemory:
    """Wait, for a limited time, until the previous attempt's GPU memory is released. Answered by GpusReady."""

    plan: LaunchPlan


@dataclass(frozen=True, slots=True)
class CheckSharedDir:
    """Check that all nodes share checkpoint.dir and are reachable. Answered by SharedDirChecked."""

    plan: LaunchPlan
    why: str


@dataclass(frozen=True, slots=True)
class StartTorchrun:
    """Prepare the attempt and start standbys or torchrun. Answered by RankSeen, TorchrunExited or LaunchRefused."""

    plan: LaunchPlan
    launch_number: int
    """Counts this attempt's launches from 1. A launch is repeated if its port is in use."""
    why: str


@dataclass(frozen=True, slots=True)
class WriteControlBlocks:
    """Write a proposed step for a stop or a save to every rank's control block.

    A rank that reaches that step waits up to `within_s` for the proposal to be confirmed.
    """

    stop_proposal: StopProposal
    within_s: float
    why: str


@dataclass(frozen=True, slots=True)
class SignalRanks:
    """Send a signal to these ranks."""

    ranks: list[int]
    signal: str
    """The signal's name without SIG, such as TERM."""
    why: str


@dataclass(frozen=True, slots=True)
class AbortCommunicators:
    """Have these ranks stop their scripts and abort their device communicators. Their later errors are secondary."""

    ranks: list[int]
    why: str


@dataclass(frozen=True, slots=True)
class KillAll:
    """Kill the job's processes, including torchrun, and remove its shared memory. Answered by CleanupFinished."""

    why: str


@dataclass(frozen=True, slots=True)
class Collect:
    """Write diagnostics for `incident`, or with 0 to the attempt's directory. Answered by CollectEnded."""

    incident: int
    why: str


@dataclass(frozen=True, slots=True)
class AppendRankLog:
    """Append a line to an exited rank's log that explains its exit."""

    rank: int
    text: str


@dataclass(frozen=True, slots=True)
class PrepareStandbys:
    """Start one process per rank that preloads modules and waits. Answered by StandbyReady or StandbyLost."""

    why: str


@dataclass(frozen=True, slots=True)
class PrepareSpare:
    """Start standbys that can take any node rank. Answered by StandbyReady or StandbyLost."""

    plan: LaunchPlan
    why: str


@dataclass(frozen=True, slots=True)
class HurryStandbys:
    """Let the standbys finish their imports at full speed."""

    why: str


@dataclass(frozen=True, slots=True)
class DropStandbys:
    """End the standbys."""

    why: str


@dataclass(frozen=True, slots=True)
class PersistSnapshot:
    """Write the job's newest snapshot to disk. `plan` is the last attempt's. Answered by SnapshotPersisted."""

    plan: LaunchPlan
    why: str
    beside_ranks: bool = False
    """The ranks are still on their way to a save of their own."""


@dataclass(frozen=True, slots=True)
class CancelPersist:
    """Kill the snapshot's writer. There is no answer."""

    why: str


@dataclass(frozen=True, slots=True)
class DeleteCheckpoints:
    """Delete the checkpoints of these steps, which a job no longer needs once it has succeeded."""

    steps: list[int]


@dataclass(frozen=True, slots=True)
class Release:
    """Forget the job, which has no processes left."""

    why: str


@dataclass(frozen=True, slots=True)
class LogTransition:
    """Log a change of the node's state."""

    previous: Doing
    current: Doing
    attempt: int


@dataclass(frozen=True, slots=True)
class LogSpareFailure:
    """Log why an idle node cannot start its standbys."""

    why: str


NodeAction = (
    EnsureShim
    | StartSetup
    | EndSetup
    | AwaitGpuMemory
    | CheckSharedDir
    | StartTorchrun
    | WriteControlBlocks
    | SignalRanks
    | AbortCommunicators
    | KillAll
    | Collect
    | AppendRankLog
    | PrepareStandbys
    | PrepareSpare
    | HurryStandbys
    | DropStandbys
    | PersistSnapshot
    | CancelPersist
    | DeleteCheckpoints
    | Release
    | LogTransition
    | LogSpareFailure
)
