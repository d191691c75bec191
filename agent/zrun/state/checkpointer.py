"""The rank-side entry point for restoring and saving a job's checkpoints.

A save copies the state and writes it in the background while training continues. At most one save is in flight.
zrun.formats.checkpoint.directory describes the layout and which checkpoints are valid.

Three terms recur. A *fingerprint* holds the job's properties that a resume must find unchanged, such as the seed. A
*claim* is a file by which an attempt takes the directory over from earlier ones. A `Consensus` is zrun's own connection
among the ranks, and each call on it is a collective.
"""

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from zrun.core.errors import CheckpointError
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.frozen_store import store_in
from zrun.formats.checkpoint.retention import RetentionPolicy
from zrun.state import first_node, housekeeping
from zrun.state.components.export_info import describe_models
from zrun.state.components.progress import Progress, RestoreResult, SaveOutcome, SaveResult
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import CapturedState, HostCopy, capture
from zrun.state.disk import commit
from zrun.state.disk.background import BackgroundTask
from zrun.state.disk.fencing import FencingToken
from zrun.state.disk.frozen import COMPLETE, FrozenTensors, SavePlan, frozen_bytes
from zrun.state.disk.milestones import MARK, DefaultMilestones
from zrun.state.disk.save import DiskSaver, JobIdentity
from zrun.state.disk.staged_state import StagedState
from zrun.state.disk.write_errors import explain_error
from zrun.state.newest_state import NewestState
from zrun.state.node import this_node
from zrun.state.tensors import allowance, save_reserve
from zrun.state.tensors.divergence import Divergence
from zrun.state.tensors.families import ShardMetadata
from zrun.state.tensors.planner import Comparison, Ranks
from zrun.state.tensors.staging import cores_per_rank, staging_limit
from zrun.watch.rank.consensus import Consensus


class Checkpointer:
    """One rank's access to a checkpoint directory. All ranks must create it and call its methods in the same order.

    At the start of an attempt:

        release_milestones  optional: lets milestones make room for a save
        track_frozen        optional: lets saves omit frozen weights, such as the base model under LoRA
        roll_back           optional: chooses an older checkpoint
        preview             optional: tells the step that would be restored
        restore             loads the newest snapshot or checkpoint
        claim               fences off earlier attempts

    Each save begins with `request`, which copies the state and starts the write, and ends with `wait_for_result`. In
    between, the save is *in flight*. `save` does both.
    """

    def __init__(
        self,
        directory: StoragePath,
        *,
        job: str,
        name: str,
        attempt: int,
        rank: int,
        world_size: int,
        seed: int,
        fresh: bool = False,
        allow_changed: Sequence[str] = (),
        warn: Callable[[str], None],
        keep_last: int | None = None,
        keep_every_steps: int | None = None,
        on_end: Callable[[SaveOutcome], None] = lambda _: None,
        committed: int | None = None,
        on_divergence: Callable[[list[Divergence]], None] = lambda _: None,
        on_misfit: Callable[[list[str]], None] = lambda _: None,
        aborted: Callable[[], bool] = lambda: False,
        finite_loss: Callable[[], bool | None] = lambda: None,
    ) -> None:
        """Open the channels used for checkpointing.

        These arguments need explaining:

            fresh           The restore ignores snapshots and other runs' checkpoints.
            allow_changed   The mismatches with a checkpoint that the user accepts.
            on_end          Gets the outcome of each save, in the background, unless a dead peer has ended the save.
            committed       The newest step that this job is known to have saved here.
            on_divergence   Gets the tensors that should be equal on several ranks, and are not.
            on_misfit       Gets the reasons why a restarted script could not load the state that is being saved.
            aborted         Returns whether zrun has aborted a communicator.
            finite_loss     Returns whether this rank's newest loss is finite, or None if it has none.
        """
        self.directory = directory
        self.attempt = attempt
        """0 until `claim` if the job has no agent to count attempts."""
        self._job = job
        self._name = name
        self._rank = rank
        self._seed = seed
        self._warn = warn
        self._keep_last = keep_last
        self._keep_every = keep_every_steps
        self._mark: dict[str, Any] = {}
        """What `release_milestones` adds to the values of each state."""

        self._consensus = Consensus(rank, world_size)
        writers = first_node.connect(self._consensus, directory)
        self.unshared = writers is not None
        """Only the first node has the directory."""
        self._replicas = Replicas(self._consensus, on_divergence, writers)
        self._writers = writers
        """The ranks that can write to the directory, or None if all can."""
        self.frozen_tensors: FrozenTensors | None = None
        """Set by `track_frozen`, on all ranks or on none."""
        self._measured_comparison: Comparison | None = None
        """Which ranks held equal shards when `capture` last measured the state's size."""
        self._captured_step = 0
        self._on_misfit = on_misfit
        self._aborted = aborted
        self._finite_loss = finite_loss

        self._saver = DiskSaver(
            directory, Consensus(rank, world_size, background=True), self.cores, self._warn_on_rank_zero
        )
        # Ranks that cannot reach the directory send their shards to the first node.
        self._saver.collect = first_node.collect if self.unshared else None
        self._background = BackgroundTask("zrun-saver")
        self._may_write = threading.Event()
        """The background write waits for this event, for at most the `hold_s` of its request."""
        self._on_end = on_end
        self._in_flight_outcome: SaveOutcome | None = None
        """The outcome of the save in flight, which the background thread fills in."""

        self._newest = NewestState(
            directory,
            self._consensus,
            job=job,
            fresh=fresh,
            allow_changed=allow_changed,
            committed=committed,
            warn=warn,
        )
        self._claim: FencingToken | None = None
        self._warned: set[str] = set()

    @property
    def consensus(self) -> Consensus:
        """The exchange among all ranks, for use on the training thread."""
        return self._consensus

    @property
    def cores(self) -> int:
        """This rank's share of the cores it may use."""
        return cores_per_rank(self._consensus.world_size)

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)

    def _warn_on_rank_zero(self, text: str) -> None:
        if self._rank == 0:
            self._warn(text)

    # The start of an attempt

    def release_milestones(self, on_deleted: Callable[[list[int]], None]) -> DefaultMilestones | None:
        """Let the milestones that are saved from now on make room for later saves. Call it on all ranks or on none.

        Return None if there will be no such milestones, or in an object store, which is never full.
        """
        if self._keep_last is None or self._keep_every is None or not isinstance(self.directory, Path):
            return None
        policy = RetentionPolicy(self._keep_last, self._keep_every)
        newest = self._newest
        self._mark = {MARK: asdict(policy)}
        self._saver.milestones = DefaultMilestones(self.directory, policy, on_deleted, lambda: newest.resumed_step)
        return self._saver.milestones

    def track_frozen(self, train_state: TrainState, least_bytes: int, *, may_store: bool) -> None:
        """Set `frozen_tensors` if at least `least_bytes` are frozen. All ranks must call this, before any restore.

        With `may_store`, frozen tensors that the base model's files lack are written once, to a store in the directory.
        """
        self.untrack_frozen()
        # Take the maximum over all ranks, so that they decide alike. One rank's refusal to store counts for all.
        size, any_rank_refuses_store = self._consensus.all_reduce_max([frozen_bytes(train_state), not may_store])
        if size >= least_bytes:
            store = None if any_rank_refuses_store or self.unshared else store_in(self.directory)
            self.frozen_tensors = FrozenTensors(train_state, self._consensus, store, self._warn, self._writers)

    def untrack_frozen(self) -> None:
        """Stop tracking frozen tensors, as at the end of a training."""
        if self.frozen_tensors is not None:
            self.frozen_tensors.close()
        self.frozen_tensors = None

    def roll_back(self, step: int) -> None:
        """Make the checkpoint of `step` the job's newest state. All ranks must call this, before `preview`.

        Raises CheckpointError on every rank if that checkpoint is not complete, or the later ones cannot be moved.
        """

        def act() -> None:
            if place := housekeeping.move_later_aside(self.directory, self._job, step):
                self._warn(f"the checkpoints after step {step} were moved to {place}; delete them to free space")

        self._run_on_rank_zero(act)
        self._newest.fresh = True  # the snapshots are newer than `step`, so the restore must ignore them

    def preview(self, resume: str) -> Progress | None:
        """The progress that `restore` will return unless the tensors turn out to be damaged. Loads nothing.

        None if there is nothing to resume from. Problems are left for `restore` to report.
        """
        return self._newest.preview(resume)

    def restore(self, train_state: TrainState, resume: str, fingerprint: dict[str, Any]) -> RestoreResult:
        """Load the newest state that is valid on every rank, in place. All ranks must call this.

        Args:
            train_state: The training state to load into.
            resume: `auto`, `never`, or the path of a checkpoint or of a directory of checkpoints.
            fingerprint: Job properties that must match the checkpoint.

        Raises:
            CheckpointError: On every rank, if checkpoints exist but none is valid, if they belong to another run, or if
                the newest does not match this job.

        """
        return self._newest.restore(train_state, resume, fingerprint | {"seed": self._seed})

    def claim(self, resumed_step: int) -> None:
        """Fence off earlier attempts. All ranks must call this before the first step. Raises CheckpointError."""

        def act() -> list[Any]:
            # A job that starts fresh or from another directory does not continue the runs that have saved here.
            if self._newest.starts_elsewhere:
                housekeeping.archive_other_runs(self.directory, self._job, self._warn)
            token = housekeeping.claim(self.directory, self._job, self.attempt, resumed_step, self._warn)
            return [token.attempt, token.device, token.by]

        # Every rank rebuilds rank 0's token, from the attempt, the file system's id and the claim's random id.
        attempt, device, claim_id = self._run_on_rank_zero(act)
        self.attempt = attempt
        self._claim = FencingToken(self._job, attempt, resumed_step, device, by=claim_id)

    def take_over(self, previous: "Checkpointer") -> None:
        """Replace a checkpointer of this process. An attempt can claim the directory only once."""
        self.attempt = previous.attempt
        self._claim = previous._claim  # noqa: SLF001 - of this class
        previous.release_buffers()

    def _run_on_rank_zero(self, act: Callable[[], Any]) -> Any:
        """Return the JSON result of `act` on every rank, or raise CheckpointError there if it has failed."""
        result = None
        problem: dict[str, Any] | None = None
        if self._rank == 0:
            try:
                result = act()
            except (OSError, CheckpointError) as failure:
                error = explain_error(failure, self.directory) if isinstance(failure, OSError) else failure
                problem = {"message": f"{error} ({error.hint})" if error.hint else str(error), "code": error.code}
        result, problem = self._consensus.broadcast_from_rank_zero([result, problem])
        if problem is not None:
            raise CheckpointError(**problem)
        return result

    # Saving

    def save(self, train_state: TrainState, progress: Progress, fingerprint: dict[str, Any]) -> SaveResult:
        """Save the state of the finished step and wait until it is durable. All ranks must call this."""
        self.request(train_state, progress, fingerprint)
        saved = self.wait_for_result()
        assert saved is not None
        return saved

    def capture(self, train_state: TrainState, progress: Progress) -> CapturedState:
        """List the state of the step just done, and find out which ranks hold equal shards. Collective.

        If the layout is new, also report the state's size to the node's memory budget, and call `on_misfit` if needed.
        """
        state = capture(train_state, progress, self._replicas, self._aborted)
        state.values.update(self._mark)
        self._captured_step = progress.step
        # The comparison stays the same object until the ranks' shards change in layout or in which of them are equal.
        if state.replica_comparison is not self._measured_comparison:
            self._measured_comparison = state.replica_comparison
            world_size = self._consensus.world_size
            replica_counts = [len(equal) for equal in state.replica_comparison.equal_ranks]
            sizes = save_reserve.measure(state.shards, replica_counts, train_state.parameters(), world_size)
            allowance.report_state(sizes, this_node(world_size).host_ranks)
            if misfits := train_state.unrestorable_changes():
                self._on_misfit(misfits)
        return state

    def last_comparison(self) -> tuple[int, list[tuple[ShardMetadata, Ranks]]]:
        """Return the step of the last `capture`, and the ranks on which each shard was equal then. Not collective."""
        return self._captured_step, self._replicas.list_equal_ranks()

    def request(
        self,
        train_state: TrainState,
        progress: Progress,
        fingerprint: dict[str, Any],
        state: CapturedState | None = None,
        copy: HostCopy | None = None,
        *,
        hold_s: float = 0.0,
        plan: SavePlan = COMPLETE,
    ) -> None:
        """Copy the state of the finished step and write it in the background. `on_end` receives the outcome.

        All ranks must call this, with no save in flight. Raises CheckpointError on every rank if the state of any rank
        cannot be saved. Without memory for a copy, the call blocks until the checkpoint is written.

        If a snapshot has just captured this step, all ranks pass its `state`. A rank may also pass the snapshot's
        `copy` in host memory, and then need not copy again. `plan` says whether frozen tensors may be omitted.

        The write is held back for `hold_s`, until `start_writing`, or until this rank waits for it, whichever is first.
        """
        started = time.monotonic()
        claim = self._claim
        if claim is None:
            raise CheckpointError("save() before claim(): earlier attempts have not been fenced off")
        if self._in_flight_outcome is not None:
            raise RuntimeError(
                f"the save of step {self._in_flight_outcome.step} is still pending; call wait_for_result() first"
            )

        state = state or self.capture(train_state, progress)
        frozen = self.frozen_tensors if plan.omit_frozen else None
        omitted = frozen.omitted_content_ids(state, plan.stop_by) if frozen is not None else {}

        # To *stage* the state is to copy it to host buffers, which may have to be allocated first.
        bytes_to_allocate = 0 if copy else self._saver.missing_bytes(state, omitted)
        fits = self._fits(bytes_to_allocate)
        staged = self._saver.stage(state, copy, fits=fits, omitted=omitted)
        staged.model_files = frozen.files.paths if frozen is not None else []
        staged.values = staged.values | describe_models(train_state.models)

        identity = JobIdentity(self._job, self._name, fingerprint | {"seed": self._seed}, self._finite_loss())
        outcome = SaveOutcome(progress.step, progress.batch, time.monotonic() - started)
        outcome.staged_bytes = sum(shard.bytes for shard in staged.shards.values())
        self._may_write.clear()
        self._background.start(lambda: self._commit_in_background(staged, identity, claim, outcome, hold_s))
        self._in_flight_outcome = outcome
        if staged.uses_live_tensors:  # there was no memory for a copy, so the write reads the script's own tensors
            self._wait_for_uncopied_save(staged)

    def _fits(self, size: int) -> bool:
        """Whether this rank can allocate `size` bytes while the others on its node allocate theirs. Collective."""
        limit = staging_limit() if size else 0  # before the exchange, while no rank has allocated yet
        sizes = self._consensus.gather_integers(size)
        return not size or sum(sizes[rank] for rank in this_node(len(sizes)).ranks) <= limit

    def _wait_for_uncopied_save(self, staged: StagedState) -> None:
        """Hold up training while a save reads the live tensors instead of a copy."""
        try:
            self._warn_once("there is too little host memory to copy the state, so training waits for each save")
            self.wait()
        except BaseException:  # from a signal handler; the script may now change the tensors
            staged.problem = "the script continued before its state was written"
            raise

    def _commit_in_background(
        self, staged: StagedState, identity: JobIdentity, claim: FencingToken, outcome: SaveOutcome, hold_s: float
    ) -> None:
        """Write and commit in the background. Any exception is stored for `wait_for_result`."""
        self._may_write.wait(hold_s)
        # The save's duration includes the copy in `request` (`blocked_s`), but not the hold. So backdate its start: a
        # copy of 2 s, a hold of 5 s and a write of 10 s make a save of 12 s.
        started = time.monotonic() - outcome.blocked_s
        try:
            finite_loss, outcome.is_blocking = self._share_conditions(identity, staged)
            identity = replace(identity, finite_loss=finite_loss)
            try:
                path, size = self._saver.commit(staged, identity, claim)
            finally:
                outcome.write_s = time.monotonic() - started - outcome.blocked_s
            if staged.uses_live_tensors:  # there was no copy, so training has waited for the write too
                outcome.blocked_s = time.monotonic() - started

            self._saver.save_stage_text = "is pruning old checkpoints"
            pruned = self._prune()
            outcome.saved = SaveResult(path, outcome.step, size, time.monotonic() - started, pruned)
        except BaseException as error:
            outcome.error = error

        self._saver.save_stage_text = ""
        # Any other error, such as that of a collective with a dead peer, is only raised by `wait_for_result`.
        if outcome.error is None or isinstance(outcome.error, CheckpointError):
            self._on_end(outcome)

    def _share_conditions(self, identity: JobIdentity, staged: StagedState) -> tuple[bool | None, bool]:
        """Return whether all ranks' losses are finite, or None if none has one, and whether any rank lacks a copy."""
        facts = [identity.finite_loss is False, identity.finite_loss is True, staged.uses_live_tensors]
        # The maximum over all ranks acts as an "or".
        any_non_finite, any_finite, any_lacks_copy = self._saver.background_consensus.all_reduce_max(facts)
        has_loss = any_non_finite or any_finite
        return (not any_non_finite if has_loss else None), bool(any_lacks_copy)

    def _prune(self) -> list[int]:
        if self._rank != 0 or self._keep_last is None:
            return []
        try:
            return commit.prune(
                self.directory, self._keep_last, self._keep_every, self._newest.resumed_step, self._warn_once
            )
        except OSError as error:
            self._warn(f"old checkpoints in {self.directory} could not be removed: {error}")
            return []

    # The save in flight

    @property
    def in_flight_step(self) -> int | None:
        """The step of the save in flight, until `wait_for_result` has ended that save."""
        return self._in_flight_outcome.step if self._in_flight_outcome is not None else None

    @property
    def staged_bytes(self) -> int:
        """This rank's share of the save in flight."""
        return self._in_flight_outcome.staged_bytes if self._in_flight_outcome is not None else 0

    @property
    def save_stage_text(self) -> str:
        """What the save in flight is doing, such as "is pruning old checkpoints"."""
        return self._saver.save_stage_text

    def start_writing(self) -> None:
        """Stop holding back the save in flight."""
        if not self._may_write.is_set():  # this runs in every step, and `set` takes a lock
            self._may_write.set()

    def wait(self, within_s: float | None = None) -> bool:
        """Wait up to `within_s`, or indefinitely if None, and return whether no save is being written."""
        # `wait(0)` is only a query, and must not end the hold on the write.
        if within_s != 0:
            self.start_writing()
        return self._background.wait(within_s)

    def wait_for_result(self) -> SaveResult | None:
        """Wait for the save in flight and return its result, or None if there is none.

        Raises CheckpointError on every rank if the save failed, or the collective's RuntimeError if a peer died.
        """
        self.wait()
        outcome, self._in_flight_outcome = self._in_flight_outcome, None
        if outcome is None:
            return None
        if outcome.error is not None:
            raise outcome.error
        if self.frozen_tensors is not None:
            self.frozen_tensors.save_ended()
        return outcome.saved

    def release_buffers(self) -> None:
        """Free the memory that saves copy the state into, unless one is still being written."""
        if self.wait(0):
            self._saver.release_buffers()
