"""Journaled events, the only inputs of the job state machine; see actions.py for its outputs.

Events are msgspec structs so that the journal can store and replay them. Time is passed separately as `now`, in seconds
since the journal's first event.

A struct is frozen, decodes quickly with type checks, and needs no second model for storage. The agents' messages are
structs too; pydantic validates only HTTP bodies.

The coordinator makes most events from the agents' reports and its detectors' results. `JoinAllowed`, `NodeJoined`,
`NodeStruck`, `NodeCleared` and `NodeDrained` concern the whole cluster; see scheduling/node_quarantine.py.
"""

from typing import Any, Literal

import msgspec

from zrun.core.states import FaultClass, JobState, ReasonCode
from zrun.decisions.hang.stall import Stall
from zrun.wire.blocks import NO_BLOCKS, BlockStatus
from zrun.wire.findings import Finding
from zrun.wire.metrics import BadLoss
from zrun.wire.report import CommonAnswer, Doing, MemoryCopy, Persisted, Protection, ScriptSave
from zrun.wire.risks import ResumeRisk


class _Event(msgspec.Struct, frozen=True, tag_field="e"):
    """Tags and field names are stored in journals: never change them, and give every new field a default."""


class Submitted(_Event, frozen=True, tag="Submitted"):
    """A job was submitted. `spec` is its JobSpec as JSON, and `run_dir` is absolute."""

    job: str
    spec: dict[str, Any]
    run_dir: str
    fresh: bool = False
    """It was launched with `--fresh`, and so ignores existing checkpoints."""
    shared: bool = False
    """The cluster serves several jobs, so this one can start on another node if the first does not respond."""
    counts_unsaved_steps: bool = False
    """The goodput takes steps that are unsaved at an early end for lost. Older runs keep the figure that they had."""
    credentials: dict[str, str] = {}
    """The values of the references in the job and its environment. Only a standing coordinator journals them."""


class NodeHeard(_Event, frozen=True, tag="NodeHeard"):
    """A node's report about this job changed in a relevant way. Plain heartbeats are not journaled."""

    node: str
    boot: str
    """Identifies one start of the node's agent."""
    doing: Doing
    attempt: int
    seen: int
    """The newest attempt that this start of the agent (`boot`) was ordered to run."""
    settled: bool = True
    """False while more evidence of a failure is expected from the node."""
    collected: int = 0
    """The newest incident whose evidence the node has put on disk."""

    # Stopping and preemption
    stopped_at: int | None = None
    """The step at which all its ranks have obeyed a stop request."""
    finished_unasked: bool = False
    """Its ranks have succeeded by themselves, before a stop could reach them."""
    saved_at: int | None = None
    """The newest step that its ranks have saved on request."""
    term_seen: bool = False
    """A SIGTERM, or another of `preempt.signals`, has come from outside zrun."""
    leaving_in_s: float | None = None
    """The time that the node has left, if it has been told to shut down."""
    leaving_why: str = ""

    # The node's processes
    step: int = 0
    """The smallest completed step of the node's ranks in `attempt`."""
    ranks: int = 0
    """The number of ranks that the node has reported for `attempt`; 0 if unknown."""
    warned: tuple[str, ...] = ()
    """Warnings about ranks that the agent had to terminate, for example after `watchdog.exit`."""
    stuck: tuple[str, ...] = ()
    """Descriptions of the job's processes that cannot be killed (state D)."""
    swept: tuple[str, ...] = ()
    """Descriptions of what dead processes of `attempt` left behind outside its directories."""

    # Its addresses and resources
    address: str = ""
    peer_port: int = 0
    master_port: int = 0
    """The port of the attempt's rendezvous store, if this node hosts it."""
    devices: tuple[int, ...] | None = None
    """The GPUs that the job may use on the node; None means all."""
    labels: dict[str, str] = {}
    """The values of `zrun agent --label`, by which `placement.labels` selects nodes."""
    networks: dict[str, str] = {}
    """The address of each network interface, as in {"eth0": "10.0.0.1/24"}."""

    # Its answers, saved state and other observations
    common: CommonAnswer | None = None
    """Its answer to the proposal of a step at which all nodes stop or save."""
    hardware_problem: str = ""
    appended: tuple[str, ...] = ()
    """The data files that the node's ranks append to in `attempt`."""
    unwatched: bool = False
    """A rank of `attempt` has left its work to child processes or to another program."""
    snapshot: MemoryCopy | None = None
    persisted: Persisted | None = None
    """The result of its writing a snapshot to disk."""
    disposable: tuple[int, ...] = ()
    """The steps of the checkpoints that the node deletes if the job succeeds."""
    restored: tuple[int, str] | None = None
    """The step and tier from which the ranks of `attempt` have resumed. A change of this alone is not journaled."""
    near_memory_limit: int = 0
    """The container's memory limit in bytes, if its use is near that and an OOM kill would take the agent too."""
    host: str = ""
    """Slurm's name for the machine, which several nodes may share."""
    blocks: BlockStatus = NO_BLOCKS
    """What its ranks do in the script's own cleanup."""
    cleanup_cut: str = ""
    """The warning, if its agent has ended that cleanup in `attempt`."""
    hands_over: bool = False
    """It is leaving, and would stay while a one-node job moves to another node. False up to release 0.10.0."""


class NodeGone(_Event, frozen=True, tag="NodeGone"):
    """The agent disconnected or its connection was closed permanently. Its lease may still be valid."""

    node: str
    boot: str
    why: str


class NodeSilent(_Event, frozen=True, tag="NodeSilent"):
    """The node is proved down, or has not reported for a full lease. The coordinator's own stalls do not count."""

    node: str
    boot: str
    together: bool = False
    """All other nodes of the attempt are silent too; see job/membership/silence.py."""
    is_closed: bool = False
    """Its connection has been closed, which a machine without power does not do."""


class LeasesExtended(_Event, frozen=True, tag="LeasesExtended"):
    """The absent nodes that must not count as lost yet; see job/membership/leases.py. It replaces the previous list."""

    attempt: int
    nodes: list[str]


class RankEnded(_Event, frozen=True, tag="RankEnded"):
    """New or updated evidence about failed ranks: all of the node's failures so far, in time order."""

    node: str
    attempt: int
    failures: list[dict[str, Any]]
    age_s: float | None = None
    """The age of the first failure when it was reported, on the node's clock."""


class AttemptStarted(_Event, frozen=True, tag="AttemptStarted"):
    """Every rank has completed a step or, in a script without steps, has bootstrapped and run for 5 s."""

    attempt: int
    first_step: int
    resumed_step: int | None
    resumed_from: str | None = None
    skipped: list[dict[str, str]] = []
    """The checkpoints that the resume has passed over, each as {"path": ..., "reason": ...}."""
    resumed_tier: str = ""
    """`disk`, `memory` or `peer`. Empty, as in older journals, means disk."""
    verified: bool | None = None
    """Whether the weights after the resume are those of the save. None if they were not compared."""
    agreed: list[str] = []
    """The other parts that agree with the save: optimizer, data. A difference is a RiskReported."""
    restore_s: float | None = None
    """How long the slowest node took to restore the state; None if unknown."""
    first_step_s: float | None = None
    """Seconds from the end of the restore until this event; None if unknown."""


class ProgressVerified(_Event, frozen=True, tag="ProgressVerified"):
    """All ranks have completed `step`. Emitted at most every 10 s per job, and once at the end of each attempt."""

    attempt: int
    step: int


class CheckpointCommitted(_Event, frozen=True, tag="CheckpointCommitted"):
    attempt: int
    step: int
    batch: str
    """The id of that step's batch, such as `e2-s001840-7f3a9c21`."""
    path: str
    bytes: int
    seconds: float = 0.0
    """The time from the request until the checkpoint was durable."""
    tier: str = "disk"
    blocked_s: float = 0.0
    """How long copying the state has held up the training."""


class ScriptSaved(_Event, frozen=True, tag="ScriptSaved"):
    attempt: int
    save: ScriptSave


class ProtectionReported(_Event, frozen=True, tag="ProtectionReported"):
    """The ranks have said which kind of loop they run, who saves it, and whether it has resumed."""

    attempt: int
    protection: Protection


class CheckpointsPruned(_Event, frozen=True, tag="CheckpointsPruned"):
    """The checkpoints of these steps were deleted according to `checkpoint.keep`."""

    attempt: int
    steps: list[int]


class SaveFailed(_Event, frozen=True, tag="SaveFailed"):
    attempt: int
    step: int
    error: str
    disk_full: bool = False


class RiskReported(_Event, frozen=True, tag="RiskReported"):
    """A rank reported a resume risk. Journaled once per attempt."""

    attempt: int
    risk: ResumeRisk


class BadLossReported(_Event, frozen=True, tag="BadLossReported"):
    """A rank's loss is not finite. Training continues."""

    attempt: int
    loss: BadLoss


class FindingReported(_Event, frozen=True, tag="FindingReported"):
    """A detector has noticed something, or withdraws it. Journaled once per attempt."""

    attempt: int
    finding: Finding


class RankPath(msgspec.Struct, frozen=True):
    """Ranks that are at the same place, in a job whose ranks have taken different paths."""

    ranks: tuple[int, ...]
    phase: str | None = None
    step: int = 0
    collective: str | None = None
    """The operation that they wait in, or have failed in."""
    bytes: int | None = None
    """Its size, if the sizes are what differs."""
    module: str | None = None
    """The FSDP module that it serves."""
    ran_ahead: bool = False
    """They have only enqueued it, as on a GPU, so `where` may be after the line that called it."""
    where: str | None = None
    """Their line in the script, such as `train.py:52`."""
    inside: str | None = None
    """The library function that this line has led to."""
    exited: bool = False
    """Their script has ended with code 0."""
    waits_in_zrun: bool = False
    """They are in one of zrun's own exchanges among all ranks."""
    updates: int | None = None
    """Their calls of `optimizer.step()` in this attempt, if any group `waits_in_zrun`."""


class Suspected(_Event, frozen=True, tag="Suspected"):
    """The hang detector suspects these ranks or, with `cleared`, has seen them make progress again."""

    attempt: int
    ranks: list[int]
    kind: str
    """The kind of hang, such as `stopped`, `early-exit` or `gil-held`."""
    provable: bool
    """The evidence shows that waiting cannot help, as in a deadlock."""
    roll_call: str
    """The summary for the user: `3 of 4 ranks in all_reduce #17; rank 2 missing`."""
    because: list[str]
    """The reasons for the suspicion, in words for the user."""

    # Where the job has stalled
    step: int | None = None
    batch: str | None = None
    collective: str | None = None
    where: str | None = None
    node: str | None = None

    # How certain and how urgent the suspicion is
    cleared: bool = False
    blind_s: float = 0.0
    """Seconds without progress when the event was emitted."""
    was_all_work: bool = False
    """With `cleared`: the suspects have worked throughout the pause."""
    busy: bool = False
    """A suspect appears to be working (file I/O, a save, an evaluation), so it is reported but gets more time."""
    confidence: str = ""
    """Confidence in the choice of suspects: `proved`, `likely` or `unsure`."""
    ambiguous: bool = False
    """`ranks` are candidates: the evidence singles out none of them."""
    on_device: bool = False
    """An accelerator is stalled. Its host ran ahead, so the host's batch and line are no evidence."""
    timed_out: bool = False
    """A wait in a collective has exceeded its limit."""
    timeout_s: float = 0.0
    """The collective timeout in force; 0 if unknown."""
    snapshot_step: int = 0
    """The newest step that every node holds in memory."""
    on_purpose: bool = False
    """A suspect serves connections or reads stdin, or all ranks poll. `busy` is set too."""
    own_code: bool = False
    """A suspect stalls in the script's own code: not in a collective, nor behind one."""

    stall: Stall | None = None
    """The facts from which the deadline follows. A proof may have none."""

    # Further places for the report
    sides: list[int] = []
    """In a deadlock or mismatch, one rank of each party."""
    side_lines: dict[int, str] = {}
    """The source line of each of `sides`, once its stack was taken."""
    loader_line: str | None = None
    """The source line of a loader worker that the first suspect waits for."""
    calls: dict[int, str] = {}
    """The library function below `where` and each of `side_lines`, by rank."""
    paths: list[RankPath] = []
    """The groups of ranks, if they have taken different paths."""
    waiters: list[int] | None = None
    """The ranks that wait for the suspects, in `collective` if there is one. Releases up to 0.9.0 have stored none."""
    stages: list[int] = []
    """The pipeline stages of the first suspect."""
    held_by_tracer: str = ""
    """`gdb (pid 123) has paused rank 1`, while that lasts. Only the collective timeout then ends the attempt."""
    may_skip_save: bool = False
    """No save is under way that could still finish, and no suspect waits on purpose. False up to release 0.10.0."""
    gets_sigterm: bool = False
    """A rank cannot stop at a common step. So a stop sends SIGTERM at once, on which the script itself may save."""
    group_arguments: dict[int, str] = {}
    """For a stall where ranks connect: how the rank and size that they have passed differ from the launcher's."""

    @property
    def is_unconnected(self) -> bool:
        """Whether the ranks are stuck where they connect. Ranks in different collectives wait for another reason."""
        return self.stall is not None and self.stall.in_first_collective and self.kind not in {"deadlock", "mismatched"}


class RollCalled(_Event, frozen=True, tag="RollCalled"):
    """Where the ranks were in their collectives when the attempt failed, which may explain the failure."""

    attempt: int
    because: list[str]
    """How their collectives or sizes differ at the same sequence number, if they do."""
    paths: list[RankPath] = []
    exit_node: str = ""
    """The node of the first rank that has exited with code 0."""


class Suspended(_Event, frozen=True, tag="Suspended"):
    """All ranks were suspended, for example by a scheduler or debugger, or are running again."""

    attempt: int
    stopped: bool


class WatchInterrupted(_Event, frozen=True, tag="WatchInterrupted"):
    """zrun has not seen the suspects of a hang for `seconds`, so its wait for them rests until they are reported again.

    The coordinator or an agent has not run, as when the whole job is suspended, or the two have lost contact.
    """

    attempt: int
    seconds: float
    outdates_suspicion: bool = False
    """Until that report, a requested restart does not skip its save either. It is false in journals of 0.11.0."""


class Command(_Event, frozen=True, tag="Command"):
    """A request (`stop`, `stop_now`, `preempt`, `restart`, `resume`, `save`, `forget`) or a notice.

    The notices are:

        fenced          the scheduler has killed the nodes that have not reconnected
        relaunched      an interrupted run has been launched again
        save_too_slow   a final save may not finish before the deadline
        save_far_off    the deadline is unknown, and the snapshot can be on disk well before the final save
    """

    what: str
    who: str = ""
    within_s: float | None = None
    """For preempt: seconds until the processes must be gone."""
    options: dict[str, Any] = {}
    """Details that depend on `what`, such as the "signal" behind a stop, or the new "spec" of a resume."""
    credentials: dict[str, str] = {}
    """For resume: see `Submitted`."""


class DurationOver(_Event, frozen=True, tag="DurationOver"):
    """`max_duration` has elapsed on the wall clock."""


class CoordinatorStarted(_Event, frozen=True, tag="CoordinatorStarted"):
    """A coordinator started on this journal. No node is declared lost until it has had time to reconnect."""

    release: str = ""
    """Its release, which has written the events from here on."""
    missed_s: float = 0.0
    """The wall time that the machine's clock has missed, because it continues from the previous event."""


class StoredNode(msgspec.Struct, frozen=True):
    name: str
    boot: str
    ranks: int = 0


class StoredAttempt(msgspec.Struct, frozen=True):
    """An attempt that has taken place. `outcome` is None if it is unknown, or if the attempt may still be running."""

    number: int
    nodes: list[StoredNode]
    ordered_at: float
    ended_at: float
    outcome: Literal["fault", "finished", "stopped", "preempted"] | None = None
    incident: int | None = None
    start: AttemptStarted | None = None
    completed: int = 0
    protection: Protection | None = None
    risks: list[ResumeRisk] = []
    view: dict[str, Any] = {}
    """Its entry in the verdict, if that has its end."""


class StoredIncident(msgspec.Struct, frozen=True):
    number: int
    attempt: int
    fault: FaultClass
    suspicion: bool
    headline: str
    opened_at: float
    closed_at: float | None
    view: dict[str, Any]
    """Its entry in the verdict."""


class FactsRestored(_Event, frozen=True, tag="FactsRestored"):
    """The job's real history, from which the replay of an earlier release's events has deviated.

    The fields replace those of the same name in `Job`. With None, what the replay has found stays.
    """

    state: JobState
    reason: str
    reason_code: ReasonCode | None
    timed_out: bool
    attempts: list[StoredAttempt]
    incidents: list[StoredIncident] | None
    checkpoints: list[CheckpointCommitted]
    quarantined: list[str] | None
    skipped_data: dict[str, str]

    # Where the next attempt starts
    resume: str
    fresh: bool
    rollback_step: int | None
    launched_after: int


class Waits(_Event, frozen=True, tag="Waits"):
    """Why the scheduler gives the job no more nodes; empty once the job no longer waits for other jobs."""

    why: str


class JoinAllowed(_Event, frozen=True, tag="JoinAllowed"):
    """One node may join with the token that has this digest."""

    digest: str
    valid_s: float


class NodeJoined(_Event, frozen=True, tag="NodeJoined"):
    """The join token with this digest has been used."""

    digest: str
    node: str
    boot: str


class NodeStruck(_Event, frozen=True, tag="NodeStruck"):
    """This node caused an attempt to fail. That is a *strike*, and enough of them put the node in quarantine."""

    node: str
    why: str
    hardware: bool = False
    """A hardware fault, for which one strike is enough."""


class NodeCleared(_Event, frozen=True, tag="NodeCleared"):
    """An operator declared the node healthy, which clears its fault history."""

    node: str
    who: str


class NodeDrained(_Event, frozen=True, tag="NodeDrained"):
    """An operator has closed the node to new jobs or, with `undo`, opened it again."""

    node: str
    who: str
    undo: bool = False


class NodesChecked(_Event, frozen=True, tag="NodesChecked"):
    """A node check has finished. `incident` is the incident that caused it, or 0 for the check before the start.

    `faulty`, `set_aside`, `unclear` and `slow` map nodes to descriptions of their problems.
    """

    incident: int
    summary: str
    faulty: dict[str, str] = {}
    links: list[tuple[str, str]] = []
    """The pairs of nodes that failed together, although each passed with another partner."""
    set_aside: dict[str, str] = {}
    """Replaceable nodes whose test was overdue when the check ended. They are not known to be faulty."""
    unclear: dict[str, str] = {}
    bandwidths: list[tuple[str, str, int]] = []
    """Each measured pair of nodes, with its bytes per second."""
    slow: dict[str, str] = {}


class FilesSeen(_Event, frozen=True, tag="FilesSeen"):
    """What a node sees of the files of a job whose only node has left `attempt`; see job/membership/relocation.py."""

    node: str
    boot: str
    attempt: int
    stamps: dict[str, str]
    """By path, a text that identifies the file's version, or "" if the node cannot read it."""


class SparesFailed(_Event, frozen=True, tag="SparesFailed"):
    """The periodic node check of the spares found faulty ones. `faulty` maps them to their problems."""

    faulty: dict[str, str]


class StragglersChanged(_Event, frozen=True, tag="StragglersChanged"):
    """The nodes that have now been slow for `watchdog.replace_straggler`, each with a description."""

    attempt: int
    nodes: dict[str, str]


class TimerFired(_Event, frozen=True, tag="TimerFired"):
    """The time returned by `JobMachine.deadline()` has been reached."""


Event = (
    Submitted
    | NodeHeard
    | NodeGone
    | NodeSilent
    | LeasesExtended
    | RankEnded
    | AttemptStarted
    | ProgressVerified
    | CheckpointCommitted
    | CheckpointsPruned
    | SaveFailed
    | ScriptSaved
    | ProtectionReported
    | Suspected
    | RollCalled
    | Suspended
    | WatchInterrupted
    | Command
    | DurationOver
    | CoordinatorStarted
    | FactsRestored
    | Waits
    | JoinAllowed
    | NodeJoined
    | NodeStruck
    | NodeCleared
    | NodeDrained
    | TimerFired
    | RiskReported
    | BadLossReported
    | FindingReported
    | NodesChecked
    | FilesSeen
    | SparesFailed
    | StragglersChanged
)
