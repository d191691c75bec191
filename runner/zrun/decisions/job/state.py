"""The state of one job: plain data that is rebuilt by replay and read by decisions/views.

Only the job state machine modifies it, and it contains no decision logic. Rank heartbeats (phase, step, age) stay in
the coordinator's node table and never enter the machine.

`Job`, at the end, holds all the other records. The main ones are:

    Job
        nodes          a Member for each node
        attempts       an AttemptRecord for each attempt, with a NodeAssignment for each of its nodes
        incidents      an Incident for each fault
        pending_stop   the PendingStop, while the job is being stopped or restarted on request
        spent          the BudgetUsage, by which the next restart is decided

Times are *machine time*: seconds since the journal's first event.
"""

import math
from bisect import bisect_right
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from zrun.core.diagnosis.failure import Failure
from zrun.core.ids import JobId
from zrun.core.states import FaultClass, JobState, ReasonCode
from zrun.decisions.events import FilesSeen, RollCalled, ScriptSaved, Suspected
from zrun.decisions.job.block_tally import BlockTally
from zrun.decisions.root_cause.verdict import Verdict
from zrun.decisions.scheduling.capacity import Devices
from zrun.decisions.transitions import FINAL_STAGES, PUBLIC_STATE, Stage
from zrun.spec.job import JobSpec
from zrun.wire.blocks import BlockStatus
from zrun.wire.findings import Finding
from zrun.wire.metrics import BadLoss
from zrun.wire.order import CommonStep, End, JobOrder, Peer
from zrun.wire.report import CommonAnswer, Doing, MemoryCopy, Persisted, Protection
from zrun.wire.risks import ResumeRisk

Outcome = Literal["fault", "finished", "stopped", "preempted"]

LARGE_NODES: Final = 16
"""An attempt with this many nodes is checked less often while it advances, because each check reads all heartbeats."""


@dataclass(frozen=True, slots=True)
class NodeAssignment:
    """A node's assignment to an attempt. `boot` identifies the *incarnation*, or start, of the agent that got it."""

    node: str
    boot: str
    node_rank: int
    address: str = ""
    peer_port: int = 0
    """The agent's peer port when the attempt was created."""
    devices: Devices = None
    nproc: int = 0
    """The node's number of ranks, or 0 if all nodes of the attempt have the number that the job specifies."""
    host: str = ""


@dataclass(frozen=True, slots=True)
class AssignmentIndex:
    """Lookup tables for an attempt's assignments, built once because there may be thousands of nodes."""

    assignments: tuple[NodeAssignment, ...]
    nodes: tuple[str, ...]
    by_node: dict[str, NodeAssignment]
    peers: list[Peer]
    """Shared by the launch plans of all nodes."""
    laggards: dict[str, int] = field(default_factory=dict)
    """Speeds up repeated questions such as "are all nodes down?".

    For each question, this is the rank of the node that last answered no. It probably still does, so it is asked first.
    """


class _AssignmentCache:
    """Caches the lookup tables outside the dataclass fields, so that they are neither serialized nor compared."""

    __slots__ = ("_index",)

    def __post_init__(self) -> None:
        self._index: AssignmentIndex | None = None

    def _index_of(self, assignments: tuple[NodeAssignment, ...]) -> AssignmentIndex:
        """Return the lookup tables, rebuilding them if `assignments` has been replaced."""
        if self._index is None or self._index.assignments is not assignments:
            self._index = AssignmentIndex(
                assignments,
                tuple(assignment.node for assignment in assignments),
                {assignment.node: assignment for assignment in assignments},
                [
                    Peer(assignment.node, assignment.address, assignment.peer_port, assignment.nproc, assignment.host)
                    for assignment in assignments
                ],
            )
        return self._index


@dataclass(slots=True)
class Member:
    """The job's latest view of one node."""

    # Its identity.
    name: str
    boot: str = ""
    """The id of its agent's incarnation, which changes whenever the agent restarts."""
    past_boots: set[str] = field(default_factory=set)
    """Earlier incarnations of its agent, whose reports are ignored."""

    # What it last reported about its ranks.
    doing: Doing = Doing.IDLE
    attempt: int = 0
    seen: int = 0
    """The number of the newest attempt that this agent incarnation was ordered to run."""
    settled: bool = True
    """False while more evidence of a failure is expected from it."""
    collected: int = 0
    """The number of the newest incident whose evidence it has put on disk."""
    stopped_at: int | None = None
    """The common step at which all its ranks obeyed a stop request."""
    finished_unasked: bool = False
    """Its ranks have succeeded by themselves, before a stop could reach them."""
    saved_at: int | None = None
    """A step too, and not a time: that at which its ranks have saved."""
    step: int = 0
    """The newest step that all its ranks have completed."""
    leaving_in_s: float | None = None
    """The time that it has left, if it has been told to shut down."""
    leaving_why: str = ""

    # The coordinator's contact with it.
    heard_at: float = 0.0
    fresh: bool = False
    """It has reported since this coordinator started, so its state is not stale. This is unrelated to `--fresh`."""
    silent: bool = False
    """Its lease expired after its last report or its disconnect."""
    fenced: bool = False
    """A scheduler has killed everything on the node, or a new launch has given it up. Its lease is not awaited."""
    excused: bool = False
    """All nodes of its attempt are silent. They may still be training, so none counts as lost."""

    # What its processes have left behind.
    warned: tuple[str, ...] = ()
    """Warnings about ranks that the agent had to terminate, for example after `watchdog.exit`."""
    stuck: tuple[str, ...] = ()
    """Processes that cannot be killed and may hold GPUs, ports and files."""
    swept: tuple[str, ...] = ()
    """What dead processes had left behind, and the node has removed."""

    # How it is reached, and what it offers.
    address: str = ""
    peer_port: int = 0
    host: str = ""
    devices: Devices = None
    labels: dict[str, str] = field(default_factory=dict)
    networks: dict[str, str] = field(default_factory=dict)
    """Its network interfaces, each with address and prefix."""
    common: CommonAnswer | None = None
    """Its answer to the proposal of a step at which all nodes stop or save."""

    # The reasons not to use it. Each is a text, which is empty if the reason does not apply.
    gone: str = ""
    """Why it disconnected, or which other job holds it; empty while connected."""
    unfit: str = ""
    """Why it could not start this job although other nodes can. Cleared by an agent restart or a resume."""
    excluded: str = ""
    """Why the job avoids this node; see exclusion.py."""
    hardware_problem: str = ""
    """What its GPUs or health command currently report."""
    lacks: str = ""
    """Why the job cannot move there from a node that has left; see relocation.py."""

    # The saved work that it holds.
    snapshot: MemoryCopy | None = None
    persisted: Persisted | None = None
    """The result of its writing a snapshot to disk."""
    disposable: tuple[int, ...] = ()
    """The steps of the checkpoints that it deletes if the job succeeds."""

    # What it has been told to do.
    order: JobOrder | None = None
    """The desired state last sent, to the agent incarnation `order_boot`."""
    order_boot: str = ""


@dataclass(frozen=True, slots=True)
class LateError:
    """An error of the script's own that has followed `step` of `attempt`; see recovery/late_errors.py."""

    incident: int
    attempt: int
    step: int


@dataclass(slots=True)
class AttemptRecord(_AssignmentCache):
    """One launch of all of the job's workers."""

    # Where, why and when it ran.
    number: int
    assignments: tuple[NodeAssignment, ...]
    """The assignments, in order of node rank."""
    cause: str
    """The value of ZRUN_RESTART_CAUSE; empty for the first attempt."""
    ordered_at: float
    best_before: int = 0
    """`Job.best_step` when the attempt was created. Getting beyond that step counts as progress."""
    follows_incident: bool = False
    """Its `cause` is an incident."""
    started_at: float | None = None
    """When every rank had completed a step."""
    ended_at: float | None = None
    running_s: float = 0.0
    """Its part of the job's time in RUNNING, up to `Job.stage_since`. Only views use it."""
    first_step: int | None = None
    """0 if it counts as started without a step: the script has none, or is still loading."""

    # How it has resumed, as its ranks report.
    resumed_step: int | None = None
    """0 if it has started from the beginning, and None if that is unknown."""
    resumed_from: str | None = None
    resumed_tier: str | None = None
    """Where the state came from: `disk`, the node's own `memory`, or the memory of a `peer` node."""
    restored: tuple[int, str] | None = None
    """The step and tier that a node has resumed from. Only views use it, for an attempt that then took no step."""
    resume_verified: bool | None = None
    """Whether the weights after the resume are those of the save. None if they were not compared."""
    resume_checks: dict[str, bool] = field(default_factory=dict)
    """The same for each part that was compared: weights, optimizer, data."""
    restore_s: float | None = None
    first_step_s: float | None = None
    """From the end of the restore until `started_at`."""
    killed_at: float | None = None
    """During a stop, when a scheduler is expected to kill the attempt."""
    is_save_far_off: bool = False
    """During a stop, the nodes write the newest snapshot to disk while the ranks go on to their save."""
    skipped: list[dict[str, str]] = field(default_factory=list)
    """The checkpoints that it could not resume from, each as {"path": ..., "reason": ...}."""

    # How far it got, and how it ended.
    completed: int = 0
    """The newest step known to be completed by every rank."""
    completed_by_any: int = 0
    """The highest step that a rank had completed when it ended between steps: 100 for a crash just after step 100."""
    last_step: int | None = None
    """The newest step known to have begun."""
    outcome: Outcome | None = None
    incident: int | None = None
    """The incident that ended it."""

    # What its nodes are told at its start.
    quarantined: tuple[str, ...] = ()
    """The batches to skip."""
    setup_done: frozenset[str] = frozenset()
    """Nodes that have already run the setup commands."""
    resume: str = "auto"
    """Where to resume from: `auto`, `never` or a path."""
    fresh: bool = False
    """Existing checkpoints in the directory are ignored, as `--fresh` asks."""
    rollback_step: int | None = None
    """The checkpoint to go back to, even if there are newer ones."""
    committed: int | None = None
    """The step of the latest disk checkpoint when the attempt was created."""
    warm: bool = False
    """The nodes start their ranks from standbys. Set only for multi-node attempts."""
    requested_attempt: int = 0
    """The latest attempt up to this one that was no automatic restart; see recovery/requests.py."""
    is_launch_unasked: bool = False
    """A requeue or a repeated command has requested this attempt, and not the user."""
    late_error: LateError | None = None
    """The error after which this attempt must not train from the beginning again."""
    changed_files: tuple[ResumeRisk, ...] = ()
    """What the nodes say of the files that such an attempt has changed or has had put back, until the job ends."""

    # What is known about its nodes.
    master_port: int = 0
    """The rendezvous store's port as reported by node rank 0; 0 if unknown."""
    ranks: dict[str, int] = field(default_factory=dict)
    """The number of ranks that each node has reported."""
    ends: dict[str, list[Failure]] = field(default_factory=dict)
    """The rank failures that each node last reported before the attempt ended."""
    extended: frozenset[str] = frozenset()
    """The absent nodes whose lease is extended, because their ranks may still be working with the others."""
    down: bool = False
    """On every node, all processes are gone or the lease has expired."""

    # Requested saves, and the nodes' agreement on a step at which all of them stop or save.
    saves_before: int = 0
    """`Job.save` when the attempt was created. Those requests belong to earlier attempts."""
    common: CommonStep | None = None
    """The current proposal of that step."""
    common_for: str = ""
    """The request that the proposal serves."""
    common_asked: int = 0
    """The number of proposals so far."""
    common_read: int = 0
    """The newest proposal for which the answers of all nodes have been read."""

    # Observations that bear on whether and how the job restarts.
    fatal_risk: ResumeRisk | None = None
    """The first resume risk that ends the job."""
    failed_last_save: ResumeRisk | None = None
    has_final_weights: bool = False
    """Although a Session's last save has failed, the weights were saved after its last step."""
    slow: dict[str, str] = field(default_factory=dict)
    """Descriptions of its persistent stragglers, by node."""
    appended: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The data files that its ranks appended to, by node."""
    delegated: bool = False
    """A rank has left its work to child processes or to another program."""
    has_outside_ranks: bool = False
    """Its process group had ranks that belong to no node of this job."""
    ignored_checkpoint: bool = False
    """It has trained without the checkpoint that it should have continued from."""
    protection: Protection | None = None
    """The ranks' report of their kind of loop, of who saves it, and of whether it has resumed."""
    state_refused: bool = False
    """zrun has refused its captured loop, so no state that zrun has saved so far is restored."""
    missing_since_launch: tuple[str, ...] = ()
    """Nodes whose agent has not reported since a new launch took over the unfinished job."""
    near_memory_limit: dict[str, int] = field(default_factory=dict)
    """The limits of the containers whose loss would count as an OOM kill; see recovery/container_oom.py."""
    superseded: bool = False
    """It was already ending when a new launch took over, so it cannot end the job; see relaunch.py."""
    is_next_requested: bool = False
    """The next attempt follows a new launch, a resume or `zrun restart`."""
    has_newer_save: bool = False
    """The script has finished a checkpoint of a higher step than any before."""

    # The script's own cleanup.
    block_tally: BlockTally = field(default_factory=BlockTally)
    cleanup_cut: str = ""
    """The warning of the first node that has ended it."""

    stored_view: dict[str, Any] = field(default_factory=dict)
    """Its entry in a stored verdict, which is shown instead of what the fields imply; see stored_facts.py."""

    @property
    def has_lost_result(self) -> bool:
        """Whether the weights after its last step are stored nowhere, so that the job cannot succeed."""
        return self.failed_last_save is not None and not self.has_final_weights

    @property
    def blocks(self) -> BlockStatus:
        return self.block_tally.combined(len(self.assignments))

    @property
    def highest_completed_step(self) -> int:
        """The highest step known to be complete on any rank, from which lost steps are counted."""
        return max(self.completed, self.completed_by_any, (self.last_step or 0) - 1)

    @property
    def were_steps_observable(self) -> bool:
        """False if it may have taken steps that zrun could not see."""
        return not self.delegated or bool(self.highest_completed_step)

    @property
    def has_trained(self) -> bool:
        """Also true if it has trained in steps that zrun could not count."""
        return self.highest_completed_step > 0 or self.protection is not None

    @property
    def started_over(self) -> bool:
        """Whether the attempt has ignored a checkpoint, and has resumed nothing at all.

        A script with several trainings may repeat a finished one, and still resume the one that was interrupted.
        """
        has_loaded = self.protection is not None and self.protection.has_loaded
        return self.ignored_checkpoint and not (self.resumed_step or has_loaded)

    @property
    def end_unseen(self) -> bool:
        """Whether the coordinator and all agents were lost together, so that it may have got further than recorded."""
        return 0 < len(self.missing_since_launch) == len(self.assignments)

    @property
    def assignment_index(self) -> AssignmentIndex:
        return self._index_of(self.assignments)

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.assignment_index.nodes

    @property
    def world_size(self) -> int | None:
        """The world size, or None until every node has reported its number of ranks."""
        counts = [self.ranks.get(assignment.node, 0) for assignment in self.assignments]
        return sum(counts) if all(counts) else None

    def assignment_of(self, node: str) -> NodeAssignment | None:
        return self.assignment_index.by_node.get(node)


@dataclass(slots=True)
class Incident:
    """A fault with its evidence, verdict, resolution and cost."""

    number: int
    attempt: int
    fault: FaultClass
    opened_at: float
    headline: str
    awaits_cause: bool = False
    """The headline is provisional: the verdict has only a symptom, which another node may yet explain."""
    lasted_s: float | None = None
    """How long a hang has lasted in all, if the headline says so."""

    # These describe a hang.
    suspicion: bool = False
    """A hang is suspected, but the attempt has not been ended."""
    suspected: Suspected | None = None
    """The hang detector's latest report."""
    is_report_outdated: bool = False
    """zrun has lost sight of the ranks since that report."""
    stood_s: float = 0.0
    """Seconds from the suspicion until it was acted on."""
    suspected_after_s: float | None = None
    """The attempt's time in RUNNING when the suspicion came. Only views use it."""
    patience_left_s: float | None = None
    """The remaining patience, paused while the suspect is busy."""
    plan: str = ""
    """What zrun does about the suspicion, and why."""
    ended_on_request: bool = False
    """`zrun restart` has ended it, and no limit of zrun's; see hung_restart.py."""

    # The evidence, and the root cause that follows from it.
    failures: list[Failure] = field(default_factory=list)
    """All failures in time order."""
    lost_nodes: list[str] = field(default_factory=list)
    roll: RollCalled | None = None
    """The ranks' positions at the time of the failure."""
    verdict: Verdict | None = None

    # What zrun has decided.
    decision: str = ""
    """The restart decision and its reason."""
    hint: str = ""
    """What to do if a plain `zrun resume` would fail in the same way."""
    suspect_data: tuple[str, ...] = ()
    """The data that has failed the job, and that a resume leaves out if it sets `data.max_quarantined`."""
    first_incident: int | None = None
    """The number of an earlier incident that shows the same bug better.

    For example, zrun skips the batch of incident 2, and the next batch fails alike in incident 3. That refers to 2.
    """
    waited: bool = False
    """It was part of an outage, as of the storage or a data server. zrun waited for its end, and used no budget."""

    # The outcome and the cost.
    resolution: str | None = None
    recovered_in: int | None = None
    """The attempt whose resume or first step is the resolution."""
    closed_at: float | None = None
    detected_s: float | None = None
    """Seconds from the fault until the incident was opened."""
    recovered_s: float | None = None
    """Seconds from the opening until a later attempt was running."""
    steps_lost: int | None = None

    stored_view: dict[str, Any] = field(default_factory=dict)
    """Its entry in a stored verdict, which is shown instead of what the fields imply; see stored_facts.py."""

    @property
    def open(self) -> bool:
        return self.closed_at is None

    @property
    def was_healthy_pause(self) -> bool:
        """Whether the suspect was working and then continued, as in a long save on rank 0. A status leaves it out.

        A suspicion of slowness is none, nor is one whose report has no timeout.
        """
        if self.stored_view:
            return False
        suspected = self.suspected
        if suspected is None:
            return self.suspicion  # only its number is known, from a gap in a stored verdict
        return suspected.cleared and suspected.busy and suspected.kind != "slow" and suspected.timeout_s > 0

    def set_headline(self, headline: str, *, awaits_cause: bool = False, lasted_s: float | None = None) -> None:
        self.headline = headline
        self.awaits_cause = awaits_cause
        self.lasted_s = lasted_s


@dataclass(frozen=True, slots=True)
class CheckpointRecord:
    """A committed checkpoint as reported by the ranks."""

    attempt: int
    step: int
    batch: str
    path: str
    bytes: int
    seconds: float
    tier: str
    blocked_s: float = 0.0
    """How long the save blocked training."""


@dataclass(frozen=True, slots=True)
class BadLossRecord:
    """A non-finite loss, with the machine time of its report."""

    attempt: int
    at: float
    loss: BadLoss
    repeated_in: int = 0
    """The last attempt that has reported on this loss again, as when attempt 2 meets attempt 1's NaN; otherwise 0."""


@dataclass(frozen=True, slots=True)
class FindingRecord:
    """A finding, with the machine time of its report."""

    attempt: int
    at: float
    finding: Finding
    over: bool = False
    """The detector has withdrawn the finding."""


@dataclass(frozen=True, slots=True)
class PendingStop:
    """A requested stop, preemption or restart that is in progress."""

    what: Literal["stop", "preempt", "restart"]
    how: End
    within_s: float
    why: str
    timed_out: bool = False
    """The job has reached its `max_duration`."""
    by_force: bool = False
    """The user requested an immediate stop, so a silent node is treated as lost."""
    signal: str = "TERM"
    """The signal, without SIG, for a script that zrun does not save for."""
    hold_s: float = 0.0
    """How long that signal waits for the script's next save."""
    save_s: float = 0.0
    """If the request came after a fault: how long the kill waits for a save in the script's cleanup."""
    spares_work: bool = False
    """After Ctrl-C at a terminal: the grace period counts from the script's last work or output."""
    reason_code: ReasonCode | None = None
    """That of the job's final reason, if the job has no ranks to stop."""

    def as_kill(self) -> "PendingStop":
        """Return the same request, but with the workers killed within 2 s instead of stopped gracefully."""
        return PendingStop(self.what, End.KILL, 2.0, self.why, self.timed_out, self.by_force)


@dataclass(frozen=True, slots=True)
class Conclusion:
    """How a job is going to end, if not in success. `saves` describes its checkpoints, and `remarks` follow that."""

    stage: Stage
    cause: str
    saves: str = ""
    remarks: tuple[str, ...] = ()
    reason_code: ReasonCode | None = None

    def reason(self, saves: str = "") -> str:
        """Return the job's final reason. `saves` replaces a description that is out of date."""
        return "; ".join(filter(None, [self.cause, saves or self.saves, *self.remarks]))


@dataclass(frozen=True, slots=True)
class SnapshotWrite:
    """The latest order to write the newest snapshot to disk, which followed `attempt`; see persist.py."""

    attempt: int
    writers: dict[str, str]
    """The agent incarnation on each node that has the order, in node rank order."""
    result: Persisted | None = None


@dataclass(slots=True)
class RankMove:
    """Ranks were moved off `node` after repeating the failure with the signature `same_as`; see rank_move.py."""

    node: str
    incident: int
    same_as: str
    step: int
    reproducible: bool
    """The node could not get past `step`, so completing that step elsewhere is evidence against it."""
    resolved: bool = False
    """A later attempt has repeated the failure, or has completed `step`."""


@dataclass(slots=True)
class BudgetUsage:
    """Budget usage since the last refill, and the history used to recognize deterministic failures."""

    # The budgets, which progress refills.
    by_class: dict[FaultClass, int] = field(default_factory=dict)
    restarts: int = 0
    """The restarts that count toward `max_restarts`, since `Job.best_step` last rose."""
    without_progress: int = 0
    """Failed attempts in a row that went no further than an earlier one."""

    # What is needed to recognize a repeated failure or bad data (*poison*). To *quarantine* such data is to leave it
    # out of later attempts.
    same_as: str = ""
    """The signature of the last failure."""
    batch_strikes: dict[str, int] = field(default_factory=dict)
    """The number of failed attempts for each `batch@rank`."""
    poison_frame: str = ""
    """The exception and source location that caused the latest batch quarantine."""
    poison_step: int = 0
    """The step whose completion confirms that quarantine."""
    poison_attempt: int = 0
    """The attempt after which that quarantine began."""

    # What later attempts do differently.
    sync_steps: tuple[int, int] | None = None
    """First and last step that later attempts synchronize to locate a device error."""
    save_at: int | None = None
    """The last step that all ranks had finished at the latest exception. Later attempts save there."""
    move: RankMove | None = None
    host_oom: bool = False
    """An attempt has run out of host memory, so the nodes hold none for zrun in later ones."""
    replaced_stragglers: dict[int, str] = field(default_factory=dict)
    """The slow node that was replaced at each node rank."""


@dataclass(slots=True)
class StartCheck:
    """The node check before a launch's first attempt. `warning` describes its failures."""

    after_attempt: int
    nodes: tuple[str, ...]
    warning: str = ""


@dataclass(slots=True)
class Relocation:
    """The agent `boot` on `node`, the only node of `attempt`, has been told to shut down; see relocation.py."""

    node: str
    boot: str
    attempt: int
    stamps: dict[str, str] | None = None
    """What that agent saw of the job's files once the ranks had gone. None until it has said so."""
    answers: dict[str, FilesSeen] = field(default_factory=dict)
    """What the other agents see, by node."""


@dataclass(slots=True)
class Job:
    """The complete state of one job, apart from rank heartbeats."""

    job: JobId

    # Where it stands. A *stage* is the machine's own, finer division of the `state` that users see.
    stage: Stage = Stage.WAITING
    stage_since: float = 0.0
    in_stage: dict[Stage, float] = field(default_factory=dict)
    """Seconds spent in each stage, up to `stage_since`."""
    missed_s: float = 0.0
    """The part of `in_stage` that the machine's clock has missed at restarts of the coordinator. Only views use it."""
    stage_missed_s: float = 0.0
    """What that clock has missed since `stage_since`."""
    reason: str = "not submitted yet"
    reason_code: ReasonCode | None = None
    awaited_node: str = ""
    """The silent node whose absence `reason` explains. Unlike `Member.silent`, it outlasts a coordinator's restart."""

    # How it was submitted or resumed.
    spec: JobSpec | None = None
    run_dir: str = ""
    fresh: bool = False
    """It was launched with `--fresh`, and ignores existing checkpoints until it has committed its own."""
    shared: bool = False
    """The cluster serves several jobs."""
    counts_unsaved_steps: bool = False
    """See `Submitted`. Only views use it."""
    resume: str = "auto"
    """Where the next attempt resumes from. Reset to `auto` once this launch commits a checkpoint."""
    launched_after: int = 0
    """The number of attempts before the latest launch or resume."""
    is_launch_unasked: bool = False
    """The latest request for an attempt came from a requeue or a repeated command."""

    # Its history.
    timed_out: bool = False
    submitted_at: float = 0.0
    ended_at: float | None = None
    attempts: list[AttemptRecord] = field(default_factory=list)
    incidents: list[Incident] = field(default_factory=list)

    # Its saved work: zrun's checkpoints, and the newest save that the script has made in its own format.
    checkpoints: list[CheckpointRecord] = field(default_factory=list)
    script_save: ScriptSaved | None = None
    script_saved_at: float = 0.0
    script_save_count: int = 0
    script_origin: str = ""
    """The checkpoint from before the job with which the script began, if any."""
    best_saved_step: int = 0
    """The highest step of a checkpoint that the script has finished."""

    # The problems that have been reported.
    save_failures: list[dict[str, Any]] = field(default_factory=list)
    """Each has the keys `attempt`, `step`, `error` and `disk_full`."""
    resume_risks: list[ResumeRisk] = field(default_factory=list)
    replaced_saves: list[ResumeRisk] = field(default_factory=list)
    """What has become of the earlier saves that a resumed script has replaced. See SAVE_KEPT."""
    bad_losses: list[BadLossRecord] = field(default_factory=list)
    """Oldest first, without those that a rollback has undone."""
    findings: dict[str, FindingRecord] = field(default_factory=dict)
    """By `Finding.key`, oldest first."""

    # What the user has asked for at a resume.
    rollback_step: int | None = None
    """The checkpoint that the next attempt goes back to. It is cleared when the field `resume` is reset."""
    skipped_batches: list[str] = field(default_factory=list)
    """Skipped at the user's request. Unlike a quarantine, this has no budget and is never lifted."""

    # Its nodes.
    nodes: dict[str, Member] = field(default_factory=dict)
    unhealthy: set[str] = field(default_factory=set)
    """The nodes that have a `hardware_problem`, so that a healthy job need not search for them at every event."""

    # Its restarts and its progress.
    spent: BudgetUsage = field(default_factory=BudgetUsage)
    restarts: int = 0
    """Attempts begun after the first, except after a refused resume or during an outage."""
    best_step: int = 0
    """The highest step that all ranks have completed, over all attempts."""

    # The data that zrun leaves out.
    skipped_data: dict[str, str] = field(default_factory=dict)
    """For a quarantined step of Trainer or Lightning, which rank has raised on which data."""
    step_before_lifted: int | None = None
    """The step that the next resume goes back to, so that it trains on data that was wrongly skipped.

    It is 40 if zrun has skipped step 41 for bad data, and the error has then proved to be a bug.
    """
    quarantined: list[str] = field(default_factory=list)
    """The batches and samples that later attempts leave out."""
    quarantine_lifted: list[str] = field(default_factory=list)
    """Those that are used again, because the error has come without them too."""

    # Its setup commands.
    setup_done: dict[str, str] = field(default_factory=dict)
    """The agent incarnation that ran the setup commands on each node. A rebooted node may have an empty disk."""

    # An end or a restart that is under way.
    pending_stop: PendingStop | None = None
    gone_by: float | None = None
    """When the grace period of a preemption ends."""
    persisting: Conclusion | None = None
    """How the job will end, once its snapshot has been written."""
    snapshot_write: SnapshotWrite | None = None
    persist_requests: int = 0
    """The number of orders to write a snapshot so far, by which an answer is matched to its order."""
    relocation: Relocation | None = None

    # What it is waiting for, and what it holds in reserve.
    waits: str = ""
    """Why the scheduler gives the job no more nodes."""
    save: int = 0
    """The number of save requests so far."""
    spares: tuple[str, ...] = ()
    """Nodes reserved to replace a lost node."""
    gather_until: float | None = None
    """Until when the first attempt waits for more than the minimum number of nodes."""
    start_check: StartCheck | None = None
    last_pause_s: float | None = None
    """How long the ranks had shown no progress when a suspicion was last withdrawn."""
    longest_pause_s: float = 0.0
    """The longest suspected hang that resolved without intervention, from which patience is learned."""
    longest_idle_pause_s: float = 0.0
    """The longest of those pauses that was not all work."""
    timers: dict[str, float] = field(default_factory=dict)
    """All of the job's deadlines, by timer name."""

    @property
    def unkillable_processes(self) -> list[str]:
        """Descriptions of the processes that could not be killed, with their nodes."""
        return [
            f"{process} on {node.name}" for node in self.nodes.values() if not node.silent for process in node.stuck
        ]

    @property
    def state(self) -> JobState:
        """The state that users see. After a fault, a job that will not restart shows STOPPING instead of RECOVERING."""
        ends_job = self.stage in {Stage.SETTLING, Stage.ENDING} and self._never_restarts
        return JobState.STOPPING if ends_job else PUBLIC_STATE[self.stage]

    @property
    def _never_restarts(self) -> bool:
        if self.spec is None or self.latest_attempt is None:
            return False
        # If the user has launched the job again during this attempt, another follows whatever the settings say.
        if self.latest_attempt.missing_since_launch or self.latest_attempt.superseded:
            return False
        no_restarts = self.spec.restart.max_restarts == 0
        return self.spec.observe or self.spec.restart.policy == "never" or no_restarts

    @property
    def has_ended(self) -> bool:
        return self.stage in FINAL_STAGES

    @property
    def is_handing_over(self) -> bool:
        """Whether the job still needs the agent of the node that it is moving off, and can reach it."""
        relocation = self.relocation
        if relocation is None or relocation.stamps is not None or relocation.attempt != self.attempt or self.has_ended:
            return False
        node = self.nodes[relocation.node]
        return node.boot == relocation.boot and not node.gone and not node.silent

    @property
    def latest_attempt(self) -> AttemptRecord | None:
        """The latest attempt, which may have ended."""
        return self.attempts[-1] if self.attempts else None

    def current_stage_s(self, now: float) -> float:
        """Return the wall time since `stage_since`."""
        return now - self.stage_since + self.stage_missed_s

    def running_s(self, attempt: AttemptRecord, now: float) -> float:
        """Return the attempt's wall time in RUNNING up to `now`."""
        is_running = self.stage is Stage.RUNNING and attempt is self.latest_attempt
        return attempt.running_s + (max(0.0, self.current_stage_s(now)) if is_running else 0.0)

    def find_attempt(self, number: int) -> AttemptRecord | None:
        index = bisect_right(self.attempts, number, key=lambda attempt: attempt.number) - 1
        return self.attempts[index] if index >= 0 and self.attempts[index].number == number else None

    @property
    def attempt(self) -> int:
        """The latest attempt's number; 0 before the first."""
        return self.attempts[-1].number if self.attempts else 0

    @property
    def open_incident(self) -> Incident | None:
        """The open incident, of which there is at most one."""
        last = self.incidents[-1] if self.incidents else None
        return last if last is not None and last.open else None

    @property
    def newest_checkpoint(self) -> CheckpointRecord | None:
        """The checkpoint that a resume would use.

        A checkpoint is void if a later attempt has trained from an earlier step. Say that attempt 1 has saved steps 100
        and 200, and attempt 2 has gone back to step 100. Step 200 then belongs to an abandoned history.
        """
        starts = [(attempt.number, attempt.resumed_step or 0) for attempt in self.attempts if attempt.first_step]
        valid = (
            saved
            for saved in sorted(self.checkpoints, key=lambda saved: saved.step, reverse=True)
            if all(step >= saved.step for number, step in starts if number > saved.attempt)
        )
        return next(valid, None)

    @property
    def due(self) -> float:
        """The earliest deadline; inf if there is none."""
        return min(self.timers.values(), default=math.inf)
