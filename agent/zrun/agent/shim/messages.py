"""The protocol between an agent and its shim: one JSON object per line, over a socket pair.

Requests go to the shim and are tagged by `do`; messages come from it and are tagged by `said`. Standard library only.

A shim that serves one attempt under torchrun has this exchange:

    do         said
               "hello", then "ready" once the shim holds the node's lock
    "relay"
    "spawn"    "spawned", then "rank" for each rank, and later "rank-exited"
    "kill"     "exited" for torchrun, then "swept"
    "quit"     "over"

An answer repeats the `id` of its request, so that the agent can ignore a late one.
"""

from typing import Final, Literal, NotRequired, TypedDict

MEMBER: Final = "member"
"""The `name` in a RankExit, if the rank belongs to a process group that the script has started itself."""
SNAPSHOT_WRITER: Final = "persist"
"""The name of the process that writes the newest snapshot to disk."""


class Command(TypedDict):
    """A program to start. Its stdout and stderr are appended to the file `log`."""

    argv: list[str]
    env: dict[str, str]
    cwd: str
    log: str


class SpawnRequest(Command):
    """Start a process. With `ranks`, given as [first, count], its children are watched as ranks."""

    do: Literal["spawn"]
    name: str
    id: int
    ranks: NotRequired[list[int]]


class StandbyRequest(Command):
    """Start a standby: a process that does its imports now, and can become `rank` at a restart."""

    do: Literal["standby"]
    rank: int


class ActivateRequest(TypedDict):
    """Turn standbys into ranks."""

    do: Literal["activate"]
    id: int
    ranks: dict[str, str]
    """For each rank's number, its environment and arguments as JSON."""
    host: str
    port: int
    """The lowest rank hosts the rendezvous store at `host` and this port. With 0, no rank of this node does."""
    first: int
    """The offset for standbys that were numbered from 0. With 8, standby 0 becomes rank 8."""


class SnapshotFilesRequest(TypedDict):
    """Create the files in memory that hold these ranks' snapshots."""

    do: Literal["memory"]
    ranks: list[int]


class RelayRequest(TypedDict):
    """Create the output channels of an attempt's ranks in their spool directory. Sent before they start."""

    do: Literal["relay"]
    folder: str
    attempt: int
    ranks: list[int]


class AdmitRequest(TypedDict):
    """Watch a rank that the script has started, create its channels, and let it go on."""

    do: Literal["admit"]
    folder: str
    attempt: int
    rank: int
    pid: int
    runs_script: bool
    """Whether the rank runs the whole script. It then needs memory for snapshots, and the shim is to signal it."""


class SignalRequest(TypedDict):
    do: Literal["signal"]
    ranks: list[int]
    signal: int


class KillRequest(TypedDict):
    """Kill the job's processes.

    *Strays* are processes that the ranks have left running. With `name_strays`, they first get a few seconds to end,
    and the reply names those that have not.

    With `late_log`, the job has succeeded so far, and the strays are left running instead. That lasts until a kill
    without it, or the next attempt. Their output goes to the console, or without one to this file, with a
    mask in place of each of `secret_forms`.
    """

    do: Literal["kill"]
    id: int
    name_strays: NotRequired[bool]
    late_log: NotRequired[str | None]
    secret_forms: NotRequired[list[str]]


class LeaseRequest(TypedDict):
    """Set how long the shim tolerates a silent agent."""

    do: Literal["lease"]
    lease_s: float
    outlive: NotRequired[bool]
    """If the lease expires, kill the ranks but stay, and start nothing until this request is repeated."""


class Endpoint(TypedDict):
    """The agent's WebSocket URL, and the identity with which it connected."""

    url: str
    token: str
    node: str


class LeaseState(TypedDict):
    lease_s: float
    began: float
    """The monotonic time at which the lease began."""
    endpoint: Endpoint


class LeaseStateRequest(TypedDict):
    """Sent on every iteration of the agent's loop while the attempt has a lease, and once with None afterwards."""

    do: Literal["lease-state"]
    state: LeaseState | None


class SimpleRequest(TypedDict):
    """End the standbys, have them finish their imports at full speed, or end the shim."""

    do: Literal["drop-standbys", "hurry-standbys", "quit"]


ShimRequest = (
    SpawnRequest
    | StandbyRequest
    | ActivateRequest
    | SnapshotFilesRequest
    | RelayRequest
    | AdmitRequest
    | SignalRequest
    | KillRequest
    | LeaseRequest
    | LeaseStateRequest
    | SimpleRequest
)


# --- messages from the shim


class CleanupResult(TypedDict):
    """`left` describes what could not be killed or removed, and `removed` the leftovers that were deleted."""

    left: list[str]
    removed: list[str]


class Hello(TypedDict):
    said: Literal["hello"]
    pid: int


class WaitingForLock(TypedDict):
    said: Literal["waiting"]
    lock: str
    holder: str


class Ready(CleanupResult):
    """The shim holds the lock and has cleaned up after its predecessors. `means` is how it tracks processes."""

    said: Literal["ready"]
    means: str


class Killed(CleanupResult):
    """The reply to a KillRequest."""

    said: Literal["swept"]
    id: int
    strays: NotRequired[list[str]]


class CleanedUp(CleanupResult):
    """An unrequested cleanup: an unkillable process has exited ("freed"), or the shim is exiting ("over")."""

    said: Literal["freed", "over"]


class AgentLost(TypedDict):
    """The shim is about to kill the job. `stood_s` is how long the agent was unresponsive, or 0 if it disconnected."""

    said: Literal["ending"]
    why: str
    stood_s: float
    at: float


class Spawned(TypedDict):
    said: Literal["spawned"]
    name: str
    id: int
    pid: int


class SpawnFailed(TypedDict):
    said: Literal["not-spawned"]
    name: str
    id: int
    error: str
    errno: int | None
    strerror: str | None
    path: str | None


class RankFound(TypedDict):
    said: Literal["rank"]
    rank: int
    pid: int
    started: int
    """The process's start time, which tells it from a later process with the same pid."""


class ExitStatus(TypedDict):
    """`known` is False if the status could not be read. `at` is Unix time."""

    name: str
    id: int
    pid: int
    exit_code: int | None
    signal: str | None
    known: bool
    at: float


class ProcessExit(ExitStatus):
    said: Literal["exited"]
    rank: None


class RankExit(ExitStatus):
    said: Literal["rank-exited"]
    rank: int
    parent: int
    """The pid of its parent if the status was read from /proc, or else 0."""


class StandbyProgress(TypedDict):
    said: Literal["standby-started", "standby-ready"]
    rank: int
    pid: int


class StandbyGone(TypedDict):
    """`left_out` names a package that the next standby must not preload, if any."""

    said: Literal["standby-gone"]
    rank: int
    left_out: str
    why: str


class Activated(TypedDict):
    said: Literal["activated"]
    id: int


class ActivationFailed(TypedDict):
    said: Literal["not-activated"]
    id: int
    error: str


class OutputProblem(TypedDict):
    said: Literal["output-problem"]
    problem: str


class Liveness(TypedDict):
    """The shim's keepalive ("alive"), or a notice that the agent makes for itself when the shim is gone ("lost")."""

    said: Literal["alive", "lost"]


class Unresponsive(TypedDict):
    """The agent makes this notice for itself, when it kills a shim that has sent nothing for `for_s` seconds."""

    said: Literal["still"]
    for_s: float


StandbyMessage = StandbyProgress | StandbyGone | Activated | ActivationFailed
ShimMessage = (
    Hello
    | WaitingForLock
    | Ready
    | Killed
    | CleanedUp
    | AgentLost
    | Spawned
    | SpawnFailed
    | RankFound
    | ProcessExit
    | RankExit
    | StandbyMessage
    | OutputProblem
    | Liveness
    | Unresponsive
)
