"""The events that the node state machine handles. The current time is passed separately.

Every `unix` is the Unix time of the event. After a cleanup, `removed` describes the leaked resources that the shim has
deleted, and `left_behind` the processes and resources that it could not get rid of.
"""

from dataclasses import dataclass, field

from zrun.agent.decisions.rank import NOTHING_FOUND, PostMortem
from zrun.core.diagnosis.failure import Failure
from zrun.core.ipc.events import RankEvent
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.wire.order import JobOrder
from zrun.wire.report import Persisted


@dataclass(frozen=True, slots=True)
class OrderReceived:
    """The coordinator sent the job's desired state, which may be unchanged."""

    order: JobOrder


@dataclass(frozen=True, slots=True)
class ShimReady:
    """A shim holds the node's lock and has cleaned up after any previous agent."""

    left_behind: list[str]
    removed: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class PreviousAgentFound:
    """A previous agent ran this job here. Its processes may still be alive, with or without their shim."""


@dataclass(frozen=True, slots=True)
class ShimLost:
    """The shim died, so the job's processes are unsupervised."""

    unix: float = 0.0
    last_lines: tuple[str, ...] = ()
    """The end of its log."""


@dataclass(frozen=True, slots=True)
class AgentStalled:
    """The agent was unresponsive for so long that the shim began killing the workers at time `unix`."""

    stalled_s: float
    """How long the agent was unresponsive."""
    unix: float


@dataclass(frozen=True, slots=True)
class SetupEnded:
    """The setup commands finished. `failure` is None on success."""

    failure: Failure | None


@dataclass(frozen=True, slots=True)
class SpecChanged:
    """The job's settings changed. `setup` is True if this node must still run the setup commands."""

    setup: bool
    setup_s: float | None
    """The timeout of the setup commands."""
    exit_s: float
    """How long a process may outlive its script."""
    standby_bytes: int = 0
    """The memory limit per standby; 0 disables standbys."""


@dataclass(frozen=True, slots=True)
class HostMemoryChanged:
    """The memory budget has changed a decision that affects standbys or the next launch."""

    standbys_fit: bool = True
    """Whether there is room to start standbys."""
    standbys_given_up: bool = False
    """Whether existing standbys must end, because training needs their memory."""
    freeing: bool = False
    """Whether zrun is still freeing memory. A launch waits for that."""


@dataclass(frozen=True, slots=True)
class GpusReady:
    """The wait for GPU memory has ended."""

    attempt: int


@dataclass(frozen=True, slots=True)
class SharedDirChecked:
    """The checks of checkpoint.dir and connectivity finished. `failure` is None on success."""

    attempt: int
    failure: Failure | None


@dataclass(frozen=True, slots=True)
class LaunchRefused:
    """The workers cannot be started, and trying again would not help."""

    failure: Failure


@dataclass(frozen=True, slots=True)
class Launched:
    """The launch of these ranks has begun."""

    ranks: list[int]
    port: int = 0
    """The store's port, if this node hosts it for other nodes."""


@dataclass(frozen=True, slots=True)
class RankSeen:
    """The shim found this rank's process."""

    rank: int
    pid: int


@dataclass(frozen=True, slots=True)
class RankExited:
    """A rank exited. All of its events and output have already been read."""

    rank: int
    pid: int
    exit_code: int | None
    signal: str | None
    unix: float
    last_lines: list[str]
    oom: bool = False
    post_mortem: PostMortem = NOTHING_FOUND
    """What the agent found just after the exit, such as full disks or the stack of a crash."""


@dataclass(frozen=True, slots=True)
class StandbyReady:
    """This rank's standby has finished its imports and uses `bytes` of memory."""

    rank: int
    bytes: int


@dataclass(frozen=True, slots=True)
class StandbyLost:
    """A standby exited. If the package `left_out` was the cause, the next one does not preload it."""

    rank: int
    left_out: str


@dataclass(frozen=True, slots=True)
class TorchrunExited:
    """torchrun has exited. `address_in_use` means that its rendezvous port was taken."""

    exit_code: int | None
    signal: str | None
    unix: float
    address_in_use: bool
    last_lines: list[str]


@dataclass(frozen=True, slots=True)
class HeartbeatsRead:
    """The latest heartbeat of every local rank."""

    heartbeats: dict[int, HeartbeatState]


@dataclass(frozen=True, slots=True)
class WorkMeasured:
    """The pids of the ranks that have shown each kind of work since the last such event, with their descendants."""

    computing: frozenset[int] = frozenset()
    moving_data: frozenset[int] = frozenset()
    writing: frozenset[int] = frozenset()
    """These have written files or uploaded as a save does, or were blocked in a file system."""
    is_storage_stalled: bool = False
    """The job's folders do not answer the agent either."""
    logging: frozenset[int] = frozenset()
    """Those of `writing` whose only writes were slow ones by a child that is older than the fault."""
    printing: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A process has joined a process group that the script has started, as with mp.spawn. It is now a *member*."""

    group: int
    """The agent's number for the group."""
    rendezvous: str
    size: int
    rank: int
    pid: int
    is_script: bool = False
    """Whether the process is the script itself, and not one of its children."""


@dataclass(frozen=True, slots=True)
class MembersRead:
    """The latest heartbeat of every rank of a group that the script has started."""

    group: int
    heartbeats: dict[int, HeartbeatState]


@dataclass(frozen=True, slots=True)
class CommandSeen:
    """A subprocess that the script waits for is still running. It may be a `pkill` that ends this group's ranks."""

    group: int
    unix: float


@dataclass(frozen=True, slots=True)
class MemberExited:
    """A rank that the script has started has exited. If its status is not known yet, a second event may bring it."""

    exit: RankExited


@dataclass(frozen=True, slots=True)
class RankEventRead:
    """A rank wrote an event (core/ipc/events.py)."""

    rank: int
    note: RankEvent


@dataclass(frozen=True, slots=True)
class Signalled:
    """zrun is about to send these ranks a terminating signal."""

    ranks: list[int]
    unix: float


@dataclass(frozen=True, slots=True)
class CollectEnded:
    """The available diagnostics were written. `user_lines` maps each rank to its line in the user's code."""

    incident: int
    user_lines: dict[int, str] = field(default_factory=dict)
    saving_ranks: frozenset[int] = frozenset()
    """The ranks that have a thread in the middle of a save."""
    loader_lines: dict[int, str] = field(default_factory=dict)
    """The line of a busy worker, for each rank that waits for its loader."""
    calls: dict[int, str] = field(default_factory=dict)
    """The library function below each of `user_lines`."""
    working_ranks: frozenset[int] = frozenset()
    """The ranks that computed, moved data or printed just before their stacks were taken."""


@dataclass(frozen=True, slots=True)
class CleanupFinished:
    """The job's processes and leftover resources are gone from this node, except for those in `left_behind`."""

    left_behind: list[str]
    removed: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class StuckProcessExited:
    """An unkillable process has finally exited. `left_behind` lists what remains."""

    left_behind: list[str]
    removed: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class PreemptRequested:
    """The agent received a preemption signal for this job."""


@dataclass(frozen=True, slots=True)
class GracefulShutdown:
    """The node must shut down within `within_s`, and the coordinator is unreachable."""

    within_s: float
    why: str


@dataclass(frozen=True, slots=True)
class ImmediateShutdown:
    """The agent is exiting: kill the job regardless of its desired state."""

    why: str


@dataclass(frozen=True, slots=True)
class Partitioned:
    """This node is partitioned from the coordinator, and other nodes may start the next attempt."""

    why: str
    unix: float


@dataclass(frozen=True, slots=True)
class NoticeRead:
    """A scheduler gave a reason for evicting this node's ranks."""

    text: str


@dataclass(frozen=True, slots=True)
class OutlookChanged:
    """The signs that this node may soon lose its allocation, and with it the snapshots in its memory."""

    is_leaving: bool = False
    """The node has been told to shut down."""
    is_out_of_touch: bool = False
    """The coordinator is known to be gone, or has been silent for so long that the lease would end."""


@dataclass(frozen=True, slots=True)
class SnapshotPersisted:
    """The answer to PersistSnapshot."""

    result: Persisted


@dataclass(frozen=True, slots=True)
class TimeUp:
    """The time returned by `NodeMachine.deadline` has passed."""


NodeEvent = (
    OrderReceived
    | PreviousAgentFound
    | ShimReady
    | ShimLost
    | AgentStalled
    | SetupEnded
    | SpecChanged
    | HostMemoryChanged
    | GpusReady
    | SharedDirChecked
    | LaunchRefused
    | Launched
    | MemberJoined
    | MembersRead
    | CommandSeen
    | MemberExited
    | RankSeen
    | RankExited
    | TorchrunExited
    | HeartbeatsRead
    | WorkMeasured
    | RankEventRead
    | Signalled
    | CollectEnded
    | CleanupFinished
    | PreemptRequested
    | StuckProcessExited
    | GracefulShutdown
    | ImmediateShutdown
    | Partitioned
    | NoticeRead
    | StandbyReady
    | StandbyLost
    | OutlookChanged
    | SnapshotPersisted
    | TimeUp
)
