"""Restores the newest snapshot that is complete for every rank.

Ranks read their own node's memory, or that of all nodes if a node was lost or ranks have moved. A snapshot is used only
if it is at least as new as the newest checkpoint and no later attempt resumed from an earlier step.

If no snapshot can be loaded, the job falls back to the checkpoints on disk. Two kinds of problem raise instead:

- The storage or a device fails. The snapshot may be intact, so the next attempt should try it again.
- Frozen weights that the snapshot omits are no longer in the base model's files. A checkpoint would lack them too.
"""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Any, NamedTuple

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, LoadError, UnreadableError, message_of
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.state.components.compatibility import find_differences
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.disk.after_load import Incomplete, check_frozen, finish_restore, read_progress
from zrun.state.snapshot import index, merge
from zrun.state.snapshot.choice import Choice, DiskSurvey, RankReport, choose, describe_incomplete, survey_disk
from zrun.state.snapshot.files import find_local_files, this_node
from zrun.state.snapshot.index import AssembledSnapshot, SnapshotIndex, SnapshotKey
from zrun.state.snapshot.merge import GatheredSnapshot, SnapshotReader
from zrun.state.tensors.reader import describe_places
from zrun.watch.rank.consensus import Consensus

Snapshot = AssembledSnapshot | GatheredSnapshot
Gathered = dict[SnapshotKey, GatheredSnapshot]
"""What a preview has assembled across nodes, for the restore that follows it."""


class _Failure(NamedTuple):
    """Why a load has failed. It is the same on every rank."""

    reason: str
    may_be_transient: bool


class SnapshotRestorer:
    """One restore from memory. All ranks must create it and call its methods.

    `_candidates` yields the snapshots that all ranks agree to try, and `_try_load` loads one. A snapshot's *key* is its
    (attempt, step). Wherever the type is `Snapshot | str`, the string says why the snapshot is incomplete.
    """

    def __init__(self, consensus: Consensus, job: str, warn: Callable[[str], None], gathered: Gathered) -> None:
        self._consensus = consensus
        self._job = job
        self._warn = warn
        self._node = this_node(consensus.world_size)
        self._reports_for_node = consensus.rank == self._node.ranks.start
        """True on each node's first rank, which tells the other nodes what this node's memory holds."""
        self._gathered = gathered
        self._incomplete: list[str] = []
        """Why snapshots were incomplete. The first reason is shown if no snapshot can be restored."""
        self._has_checkpoint = False
        """Whether the job has a complete checkpoint on disk."""
        self.overwritten = False
        """Whether a load has begun to change the training state. The same on every rank."""

    def restore(
        self,
        directory: StoragePath,
        train_state: TrainState,
        fingerprint: dict[str, Any],
        allowed: Collection[str] = (),
    ) -> RestoreResult | None:
        """Load the newest usable snapshot. Return None if the caller must fall back to disk.

        Raises FrozenMissingError on every rank if omitted tensors cannot be found, unless that change is `allowed`.
        """
        for (key, is_local), snapshot in self._candidates(directory):
            # `_try_load` is collective, so a rank calls it even if its snapshot is incomplete. It then fails on all.
            failure = self._try_load(snapshot, train_state, fingerprint, allowed)
            if failure is not None and failure.may_be_transient:
                failure = self._try_load(snapshot, train_state, fingerprint, allowed)
            # A failing device ends the attempt, instead of causing a fall-back to an older step.
            if failure is not None and device_error_code(failure.reason) not in {None, ErrorCode.DEVICE_OOM}:
                raise LoadError(f"the snapshot of step {key.step} could not be loaded: {failure.reason}")

            if isinstance(snapshot, str):  # the normal result of a fault in the middle of a step or of a snapshot
                self._incomplete.append(f"step {key.step}: {snapshot}")
            elif failure is not None:
                self._warn(f"step {key.step} in memory skipped: {failure.reason}")
            else:
                with self._reader(snapshot) as source:
                    progress = finish_restore(source, train_state, self._warn)
                return RestoreResult(progress, None, tier="memory" if is_local else "peer", own=self._has_checkpoint)

        if self._incomplete:
            self._warn(f"the snapshots in memory cannot be used, {self._incomplete[0]}")
        return None

    def preview(self, directory: StoragePath) -> Progress | None:
        """The progress of the step that `restore` tries first."""
        for _, snapshot in self._candidates(directory):
            failures = self._gather_failures(_manifest_problem(snapshot))
            if failures is None and not isinstance(snapshot, str):
                with self._reader(snapshot) as source:
                    return read_progress(snapshot.manifest, source)
        return None

    def _candidates(self, directory: StoragePath) -> Iterator[tuple[Choice, Snapshot | str]]:
        """Yield the snapshots to try, newest first. One is local if every rank has it on its own node."""
        memory = SnapshotIndex()
        complete: dict[SnapshotKey, AssembledSnapshot] = {}
        incomplete: list[tuple[int, str]] = []
        try:
            memory = index.build_index(find_local_files(), self._job)
            for key in memory.newest_keys():
                if memory.worlds[key] != self._consensus.world_size:
                    continue  # taken with another world size; see `_to_assemble_across_nodes`
                snapshot = memory.assemble(key, self._node.ranks)
                if isinstance(snapshot, str):
                    incomplete.append((key.step, snapshot))
                else:
                    complete[key] = snapshot
        except Exception as error:  # perhaps written by another zrun version; the other ranks are waiting
            self._warn(f"the snapshots in memory cannot be read: {type(error).__name__}: {error}")

        report = RankReport(
            complete=list(complete),
            incomplete=incomplete[:1],  # only the newest is ever shown
            disk=self._survey_disk(directory),
            scattered=self._to_assemble_across_nodes(memory),
        )
        for choice in self._agree(report, directory):
            if choice.is_local:
                yield choice, complete[choice.key]
            else:
                yield choice, self._assemble_across_nodes(memory, choice.key)

    def _survey_disk(self, directory: StoragePath) -> DiskSurvey:
        """On rank 0, find the newest checkpoint, and from which steps the earlier attempts have resumed."""
        if self._consensus.rank != 0:
            return {}
        try:
            return reads.retry(partial(survey_disk, directory, self._job, self._node.nodes))
        except OSError as error:
            return {"error": str(error)}

    def _to_assemble_across_nodes(self, memory: SnapshotIndex) -> list[SnapshotKey]:
        """Return this node's snapshots that could be put together from the shards on all nodes.

        With several nodes, that is all of them. A single node needs that only for those of another world size.
        """
        keys = memory.newest_keys() if self._reports_for_node else []
        return [key for key in keys if self._node.nodes > 1 or memory.worlds[key] != self._consensus.world_size]

    def _agree(self, own_report: RankReport, directory: StoragePath) -> list[Choice]:
        """Exchange the ranks' reports, from which all make the same choice."""
        # `distinct` returns equal reports only once, and rank 0's first.
        reports = [RankReport.from_json(fields) for fields, _ in self._consensus.distinct(own_report)]
        disk = reports[0].disk
        if "error" in disk:
            # No snapshot can be trusted, because the storage may have something newer.
            if any(report.complete or report.scattered for report in reports):
                raise UnreadableError(f"{directory} could not be read: {disk['error']}")
            return []

        self._has_checkpoint = disk["newest"] is not None
        self._incomplete = describe_incomplete(reports, disk)
        return choose(reports, disk)

    def _assemble_across_nodes(self, memory: SnapshotIndex, key: SnapshotKey) -> Snapshot | str:
        """Assemble a snapshot from all nodes, or return why it is incomplete. All ranks must call this."""
        if key in self._gathered:
            return self._gathered[key]
        listing = None
        if self._reports_for_node:
            try:
                listing = merge.describe_node(memory, key, self._node.number)
            except Exception as error:  # the other ranks are waiting
                self._warn(f"the snapshots in memory cannot be listed: {type(error).__name__}: {error}")

        # Exchange the nodes' lists of shards, and work out from them where each shard can be read.
        listings = [node_listing for node_listing, _ in self._consensus.distinct(listing)]
        merged = merge.merge_nodes(key, listings, self._node.number, memory)
        snapshot = merge.gather_snapshot(self._consensus, key, merged)
        if not isinstance(snapshot, str):
            self._gathered[key] = snapshot
        return snapshot

    def _try_load(
        self, snapshot: Snapshot | str, train_state: TrainState, fingerprint: dict[str, Any], allowed: Collection[str]
    ) -> _Failure | None:
        """Load a snapshot, but only once every rank has found that it fits."""
        reason = self._gather_failures(_find_misfit(snapshot, train_state, fingerprint))
        if reason is not None:
            return _Failure(reason, may_be_transient=False)
        if isinstance(snapshot, str):
            return _Failure(snapshot, may_be_transient=False)

        own_failure = None
        may_be_transient = False
        self.overwritten = True
        # A snapshot may omit frozen tensors. The reader lists those that it cannot find in the base model's files.
        lacking: list[str] = []
        searched_places = ""
        try:
            with self._reader(snapshot) as source:
                source.lacking = lacking
                train_state.load(source)
                searched_places = describe_places(source.model_files.paths)
        except Exception as error:  # the other ranks are waiting, and all can fall back to disk
            own_failure = message_of(error) or type(error).__name__
            may_be_transient = not isinstance(error, CheckpointError | TimeoutError)

        reason = self._gather_failures(own_failure)
        if reason is not None:
            return _Failure(reason, self._consensus.on_any_rank(may_be_transient))

        # If any rank lacks frozen tensors, this raises on all, unless the user has allowed that.
        origin = Incomplete(f"the snapshot of step {snapshot.key.step}", snapshot.manifest, searched_places)
        check_frozen(self._consensus, allowed, self._warn, origin, lacking)
        return None

    def _reader(self, snapshot: Snapshot) -> SnapshotReader:
        return SnapshotReader(snapshot, self._consensus.rank, self._consensus.world_size)

    def _gather_failures(self, failure: str | None) -> str | None:
        """Exchange the ranks' failures. Return them as one text on every rank, or None if no rank has failed."""
        failed = self._consensus.problems(failure)
        return "; ".join(f"rank {rank}: {text}" for rank, text in failed.items()) or None


def _find_misfit(snapshot: Snapshot | str, train_state: TrainState, fingerprint: dict[str, Any]) -> str | None:
    """Return why the snapshot does not fit the model or the `fingerprint`, which has settings such as the seed."""
    if isinstance(snapshot, str):
        return snapshot
    if (problem := _manifest_problem(snapshot)) is not None:
        return problem
    try:
        mismatches = find_differences(train_state.layout(), fingerprint, snapshot.manifest, frozenset())
    except CheckpointError as error:
        return str(error)
    return "; ".join(mismatch.text for mismatch in mismatches) or None


def _manifest_problem(snapshot: Snapshot | str) -> str | None:
    """Build the snapshot's manifest, which is then cached. Return the reason if that is impossible, and else None."""
    if isinstance(snapshot, str):
        return snapshot
    try:
        _ = snapshot.manifest
    except Exception as error:  # perhaps written by another zrun version; the other ranks are waiting
        return f"{type(error).__name__}: {message_of(error)}"
    return None
