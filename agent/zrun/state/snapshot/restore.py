"""Restores the newest snapshot that is complete for every rank.

Ranks read their own node's memory, or that of all nodes if a node was lost or ranks have moved. A snapshot is used only
if it is at least as new as the newest checkpoint and no later attempt resumed from an earlier step. On any problem the
job falls back to the checkpoints on disk, unless the base model was replaced, which they would not fit either.
An error of the storage or of a device says nothing against a snapshot, and ends the attempt.
"""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Any, Final

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, LoadError, UnreadableError, message_of
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.drafts import is_written_snapshot
from zrun.formats.checkpoint.manifest import claims, newest_complete, overtaken_by, scan
from zrun.state.components.compatibility import find_differences
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.disk.restore import Incomplete, check_frozen, finish_restore, read_progress
from zrun.state.snapshot import index, merge
from zrun.state.snapshot.files import find_local_files, this_node
from zrun.state.snapshot.index import AssembledSnapshot, SnapshotIndex, SnapshotKey
from zrun.state.snapshot.merge import GatheredSnapshot, SnapshotReader
from zrun.state.tensors.reader import describe_places
from zrun.watch.rank.consensus import Consensus

_MAX_ASSEMBLED: Final = 6
"""How many snapshots to try to assemble across nodes. Each costs several exchanges."""
Snapshot = AssembledSnapshot | GatheredSnapshot
Gathered = dict[SnapshotKey, GatheredSnapshot]
"""What a preview has assembled across nodes, for the restore that follows it."""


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
        """Whether this rank reports for its node."""
        self._gathered = gathered
        self._incomplete: list[str] = []
        """Why snapshots were incomplete. The first reason is shown if no snapshot can be restored."""
        self._has_checkpoint = False
        """Whether the job has a complete checkpoint on disk. It is set by `_choices`."""
        self._may_retry_load = False
        """The last load has ended with an error that proves no damage. The same on every rank."""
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
        for key, is_local, snapshot in self._candidates(directory):
            reason = self._try_load(snapshot, train_state, fingerprint, allowed)
            # An error that proves no damage may be transient, so the snapshot gets a second try.
            if reason is not None and self._may_retry_load:
                reason = self._try_load(snapshot, train_state, fingerprint, allowed)
            # A failing device ends the attempt, instead of causing a fall-back to an older step.
            if reason is not None and device_error_code(reason) not in {None, ErrorCode.DEVICE_OOM}:
                raise LoadError(f"the snapshot of step {key.step} could not be loaded: {reason}")
            if reason is None and not isinstance(snapshot, str):
                with self._reader(snapshot) as source:
                    progress = finish_restore(source, train_state, self._warn)
                return RestoreResult(progress, None, tier="memory" if is_local else "peer", own=self._has_checkpoint)
            if not isinstance(snapshot, str):
                self._warn(f"step {key.step} in memory skipped: {reason}")
            else:  # the normal result of a fault in the middle of a step or of a snapshot
                self._incomplete.append(f"step {key.step}: {snapshot}")
        if self._incomplete:
            self._warn(f"the snapshots in memory cannot be used, {self._incomplete[0]}")
        return None

    def preview(self, directory: StoragePath) -> Progress | None:
        """The progress of the step that `restore` tries first."""
        for _, _, snapshot in self._candidates(directory):
            if self._gather_failures(_manifest_problem(snapshot)) is None and not isinstance(snapshot, str):
                with self._reader(snapshot) as source:
                    return read_progress(snapshot.manifest, source)
        return None

    def _candidates(self, directory: StoragePath) -> Iterator[tuple[SnapshotKey, bool, Snapshot | str]]:
        """Yield (key, is local, snapshot), newest first. A snapshot is local if every rank has it on its own node."""
        memory = SnapshotIndex()
        offered: dict[SnapshotKey, AssembledSnapshot] = {}
        refused: list[tuple[int, str]] = []
        try:
            memory = index.build_index(find_local_files(), self._job)
            for key in (key for key in memory.newest_keys() if memory.worlds[key] == self._consensus.world_size):
                if isinstance(snapshot := memory.assemble(key, self._node.ranks), str):
                    refused.append((key.step, snapshot))
                else:
                    offered[key] = snapshot
        except Exception as error:  # perhaps written by another zrun version; the other ranks are waiting
            self._warn(f"the snapshots in memory cannot be read: {type(error).__name__}: {error}")

        for key, is_local in self._choices(directory, memory, list(offered), refused):
            yield key, is_local, offered[key] if is_local else self._assemble_across_nodes(memory, key)

    def _scattered(self, memory: SnapshotIndex) -> list[SnapshotKey]:
        """Return the snapshots that may need other nodes, or that have another world size."""
        keys = memory.newest_keys() if self._reports_for_node else []
        return [key for key in keys if self._node.nodes > 1 or memory.worlds[key] != self._consensus.world_size]

    def _choices(
        self, directory: StoragePath, memory: SnapshotIndex, offered: list[SnapshotKey], refused: list[tuple[int, str]]
    ) -> list[tuple[SnapshotKey, bool]]:
        """Return the eligible snapshots, newest first, each with whether it is local for every rank.

        Every rank reports a list of four things to all others, so that all make the same choice:

            offered      the keys of the snapshots that are complete for its node, in that node's own memory
            refused      the step and the reason of the newest one that is not
            disk         from rank 0 only: the result of `_survey_disk`, or an "error"
            scattered    the keys of the snapshots that might be assembled from all nodes

        The reports travel as JSON, so a key arrives as a list. With a checkpoint of step 100, a snapshot is eligible:

            if every rank offers it    from step 100 on
            if it is only scattered    from step 101 on, or if that checkpoint was written from this very snapshot

        It never is once a later attempt has resumed from an earlier step (`overtaken_by`).
        """
        disk: dict[str, Any] = {}
        if self._consensus.rank == 0:
            try:
                disk = reads.retry(partial(self._survey_disk, directory))
            except OSError as error:  # the storage may have a newer checkpoint or a superseding claim
                disk = {"error": str(error)}

        own_report = [offered, refused[:1], disk, self._scattered(memory)]
        # `distinct` exchanges the reports, and returns each different one once, with the lowest rank that sent it.
        reports = [report for report, _ in self._consensus.distinct(own_report)]
        _, _, disk, _ = reports[0]  # rank 0's
        if "error" in disk:
            if any(offered_keys or scattered_keys for offered_keys, _, _, scattered_keys in reports):
                raise UnreadableError(f"{directory} could not be read: {disk['error']}")
            return []
        self._has_checkpoint = disk["newest"] is not None
        checkpoint_step = disk["newest"] or 0
        resumed_steps = {int(attempt): step for attempt, step in disk["claims"]}

        local_everywhere = [key for key in offered if all(list(key) in keys for keys, _, _, _ in reports)]
        # At an equal step the checkpoint may be newer, because the script may have saved again after its loop.
        scattered = {SnapshotKey(*key) for *_, keys in reports for key in keys}
        ahead_of_disk = {key for key in scattered if key.step > checkpoint_step or list(key) == disk["written"]}
        to_assemble = sorted(ahead_of_disk.difference(local_everywhere), key=lambda key: key.age)[:_MAX_ASSEMBLED]

        chosen = [
            (key, key in local_everywhere)
            for key in (*local_everywhere, *to_assemble)
            if key.step >= checkpoint_step and overtaken_by(key.attempt, key.step, resumed_steps) is None
        ]
        self._incomplete = [
            f"step {step}: {reason}"
            for _, reasons, _, _ in reports
            for step, reason in reasons
            if step > checkpoint_step
        ]
        # The newest step first. Within a step, a local snapshot comes first, and then the latest attempt's.
        return sorted(chosen, key=lambda choice: (-choice[0].step, not choice[1], choice[0].age))

    def _survey_disk(self, directory: StoragePath) -> dict[str, Any]:
        """Return what the snapshots have to compete with.

        "newest" is the newest checkpoint's step, and "written" the key of the snapshot that it was made from, if any.
        "claims" pairs each attempt with the step from which it has resumed.
        """
        newest = newest_complete(directory, self._job)
        written = None
        if self._node.nodes > 1 and newest is not None:
            written = _find_written_snapshot(directory, newest)
        return {"newest": newest, "claims": list(claims(directory).items()), "written": written}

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

        merged = merge.merge_nodes(
            key, [node for node, _ in self._consensus.distinct(listing)], self._node.number, memory
        )
        snapshot = merge.gather_snapshot(self._consensus, key, merged)
        if not isinstance(snapshot, str):
            self._gathered[key] = snapshot
        return snapshot

    def _try_load(
        self, snapshot: Snapshot | str, train_state: TrainState, fingerprint: dict[str, Any], allowed: Collection[str]
    ) -> str | None:
        """Load a snapshot. Return None, or the same failure reason on every rank.

        The ranks exchange their failures twice: after checking that the snapshot fits the model, when nothing has been
        changed yet, and after loading it.
        """
        self._may_retry_load = False
        own_failure = _manifest_problem(snapshot)
        try:
            if own_failure is None and not isinstance(snapshot, str):
                mismatches = find_differences(train_state.layout(), fingerprint, snapshot.manifest, frozenset())
                own_failure = "; ".join(mismatch.text for mismatch in mismatches) or None
        except CheckpointError as error:
            own_failure = str(error)
        if (all_failures := self._gather_failures(own_failure)) is not None or isinstance(snapshot, str):
            return all_failures

        self.overwritten = True
        # The reader adds to this list the omitted frozen tensors that it cannot find, instead of raising.
        lacking: list[str] = []
        searched_places = ""
        try:
            with self._reader(snapshot) as source:
                source.lacking = lacking
                train_state.load(source)
                searched_places = describe_places(source.model_files.paths)
        except Exception as error:  # the other ranks are waiting, and all can fall back to disk
            own_failure = message_of(error) or type(error).__name__
            self._may_retry_load = not isinstance(error, CheckpointError | TimeoutError)

        if (all_failures := self._gather_failures(own_failure)) is None:
            origin = Incomplete(f"the snapshot of step {snapshot.key.step}", snapshot.manifest, searched_places)
            check_frozen(self._consensus, allowed, self._warn, origin, lacking)
        else:
            self._may_retry_load = self._consensus.on_any_rank(self._may_retry_load)
        return all_failures

    def _reader(self, snapshot: Snapshot) -> SnapshotReader:
        return SnapshotReader(snapshot, self._consensus.rank, self._consensus.world_size)

    def _gather_failures(self, failure: str | None) -> str | None:
        """Exchange the ranks' failures. Return them as one text on every rank, or None if no rank has failed."""
        failed = self._consensus.problems(failure)
        return "; ".join(f"rank {rank}: {text}" for rank, text in failed.items()) or None


def _find_written_snapshot(directory: StoragePath, step: int) -> list[int] | None:
    """Return the key of the snapshot from which the checkpoint of `step` was written, if it was. Raises OSError."""
    for checkpoint in scan(directory, tensors=False):
        manifest = checkpoint.manifest
        if checkpoint.step == step and checkpoint.state == "complete" and manifest is not None:
            return [manifest.attempt, step] if is_written_snapshot(manifest) else None
    return None


def _manifest_problem(snapshot: Snapshot | str) -> str | None:
    """Build the snapshot's manifest, which is then cached. Return the reason if that is impossible, and else None."""
    if isinstance(snapshot, str):
        return snapshot
    try:
        _ = snapshot.manifest
    except Exception as error:  # perhaps written by another zrun version; the other ranks are waiting
        return f"{type(error).__name__}: {message_of(error)}"
    return None
