"""The state of the node state machine, which lasts for the whole job, and its legal transitions.

What concerns only the current attempt is in `NodeState.record`, which is replaced when the next attempt begins.
"""

import math
from typing import Final

from zrun.agent.decisions.actions import KillAll, LogTransition, NodeAction
from zrun.agent.decisions.attempt.rank_failure import failure_of
from zrun.agent.decisions.attempt.record import AttemptRecord
from zrun.agent.decisions.events import HostMemoryChanged, OutlookChanged
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.wire.order import Ending, JobOrder
from zrun.wire.report import Doing, MemoryCopy, Persisted

ACTIVE_STATES: Final = frozenset({Doing.STARTING, Doing.RUNNING})

MIN_SETTLE_S: Final = 0.15
"""How long to wait after a failure: a rank's death is often seen after its peers' secondary errors."""
KILLED_SETTLE_S: Final = 0.05
"""The shorter wait that applies if the first failure is a death by signal."""
SETTLE_S: Final = 1.0
"""The longest wait, which applies while another rank's exception is still unwinding."""
MAX_REMOVED: Final = 64

TRANSITIONS: Final[dict[Doing, frozenset[Doing]]] = {
    Doing.IDLE: frozenset({Doing.SETUP, Doing.STARTING, Doing.STOPPING}),
    Doing.SETUP: frozenset({Doing.STARTING, Doing.FAILED, Doing.STOPPING}),
    Doing.STARTING: frozenset({Doing.RUNNING, Doing.FAILED, Doing.FINISHED, Doing.STOPPING}),
    Doing.RUNNING: frozenset({Doing.FAILED, Doing.FINISHED, Doing.STOPPING}),
    Doing.FAILED: frozenset({Doing.STOPPING}),
    Doing.FINISHED: frozenset({Doing.STOPPING}),
    Doing.STOPPING: frozenset({Doing.IDLE}),
}


class IllegalMoveError(Exception):
    """A bug in the node state machine. The message lists the recent transitions."""


class NodeState:
    """The state of one job, for one incarnation of the agent. `now` is the time of the event being handled."""

    def __init__(
        self, job: str, node: str, *, setup: bool, exit_s: float, setup_s: float | None, standby_bytes: int
    ) -> None:
        self.job = job
        self.node = node
        self.has_gpus = False
        self.setup = setup
        """Whether this node must still run the job's setup commands."""
        self.exit_s = exit_s
        """How long an idle process may outlive its script."""
        self.setup_s = setup_s
        """The timeout of the setup commands."""
        self.standby_bytes = standby_bytes
        """The memory limit per standby; 0 disables standbys."""

        self.standbys_requested = False
        self.standbys_hurried = False
        """Whether the standbys were told, after a fault, to finish their imports at full speed."""
        self.spare_requested = False
        """Whether standbys were requested for this node as a spare."""
        self.standby_tries = 0
        self.host_memory = HostMemoryChanged()

        self.now = 0.0
        self.doing = Doing.IDLE
        self.newest_attempt_seen = 0
        """The newest attempt that this node has begun or need not begin. Only a later one is started."""
        self.record = AttemptRecord()
        self.order: JobOrder | None = None
        self.shim_ready = False
        self.shim_requested = False

        self.collecting_incident = 0
        """The incident whose diagnostics are being collected, or 0."""
        self.collect_until = 0.0
        self.collect_shortened = False
        """Whether the diagnostics deadline was shortened because a kill is pending."""
        self.last_collected_incident = 0
        """The latest incident whose collection has ended."""

        self.last_save_request = 0
        """The number of the latest save request that was taken up."""
        self.snapshot: MemoryCopy | None = None
        """The newest snapshot that a local rank has taken in any attempt."""
        self.allocation_outlook = OutlookChanged()
        """The signs that this node may soon lose its allocation."""
        self.last_persist_request = 0
        """The number of the latest request to write `snapshot` to disk that was taken up."""
        self.persist_result: Persisted | None = None

        self.term_seen = False
        """Whether a preemption signal has reached the agent or a rank in this attempt."""
        self.left_behind: list[str] = []
        """What the last cleanup could not kill or remove."""
        self.removed_leftovers: list[str] = []
        """Leftover resources removed since the latest attempt began."""
        self.exit_reason = ""
        """Why the agent is exiting at once, or ""."""
        self.ending_without_coordinator: Ending | None = None
        """How to stop when the node shuts down without a coordinator."""
        self.released = False
        """Whether the job is over for this node."""

        self.pending_actions: list[NodeAction] = []
        """The actions that the current event has caused so far."""
        self._history: list[str] = []

    def transition(self, to: Doing) -> None:
        self._history = [*self._history[-40:], f"{self.now:.3f} {self.doing} -> {to} (attempt {self.record.attempt})"]
        if to not in TRANSITIONS[self.doing]:
            raise IllegalMoveError("\n".join(self._history))
        self.pending_actions.append(LogTransition(self.doing, to, self.record.attempt))
        self.doing = to

    def kill(self, why: str) -> None:
        """Request that all of the job's processes be killed, unless that is pending. Answered by CleanupFinished."""
        if not self.record.is_kill_pending:
            self.record.is_kill_pending = True
            self.pending_actions.append(KillAll(why))

    def record_cleanup(self, left: list[str], removed: list[str]) -> None:
        """Record the result of the shim's cleanup."""
        self.left_behind = left
        self.removed_leftovers = [*self.removed_leftovers, *removed][-MAX_REMOVED:]

    def failures(self, *, failing: bool | None = None) -> list[Failure]:
        """Return the attempt's failures in time order.

        `failing` selects whether exceptions still in flight count; by default they do once any rank has failed.
        """
        record = self.record
        job_failing = record.failed_at is not None if failing is None else failing
        why = record.ending.why if record.ending else ""
        outcomes = [
            failure_of(worker, self.node, job_failing=job_failing, why=why)
            for worker in record.accountable_workers.values()
        ]
        failures = [failure for failure in outcomes if failure is not None]

        if record.node_failure:
            failures.insert(0, record.node_failure)
        # An observed job has no failures until one of the failed processes has exited.
        elif self.is_observe_only and all(record.accountable_workers[failure.rank].alive for failure in failures):
            return []
        return sorted(failures, key=lambda failure: failure.at)

    @property
    def is_observe_only(self) -> bool:
        """Whether the job runs under `--observe`, which the runner expresses as an infinite exit timeout.

        As under torchrun, such a job fails only when a process has exited with an error.
        """
        return self.exit_s == math.inf

    @property
    def has_peers(self) -> bool:
        """Whether a multi-node attempt is active."""
        plan = self.record.plan
        return plan is not None and plan.nnodes > 1 and self.doing != Doing.IDLE

    @property
    def are_failures_settled(self) -> bool:
        """Whether the failures are ready for root cause analysis.

        When one rank dies, its peers soon raise errors too, and the agent may see those first. So the coordinator must
        not judge at once. Counted from `failed_at`, the failures are settled after:

            KILLED_SETTLE_S   if the earliest one is a death by signal
            MIN_SETTLE_S      if no live rank still has an exception in flight
            SETTLE_S          otherwise

        Nothing is settled while the node still checks that all nodes share checkpoint.dir, which may find the cause.
        """
        record = self.record
        awaits_dir_check = record.dir_check_requested and not record.folder_shared
        if awaits_dir_check and record.node_failure is None and not record.is_kill_pending:
            return False
        if record.failed_at is None or self.now >= record.failed_at + SETTLE_S:
            return True

        first = self.failures()[:1]
        if first and first[0].kind == FailureKind.SIGNALED:  # a kill is conclusive, whatever peers report later
            return self.now >= record.failed_at + KILLED_SETTLE_S
        if self.now < record.failed_at + MIN_SETTLE_S:
            return False
        return not any(
            worker.error_report is None and worker.current_in_flight_error() for worker in record.living_ranks
        )
