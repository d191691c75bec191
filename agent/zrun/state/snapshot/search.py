"""Finds the snapshots from which a restart may resume, and has all ranks agree on them.

Ranks read their own node's memory, or that of all nodes if a node was lost or ranks have moved. A snapshot is used only
if it is at least as new as the newest checkpoint and no later attempt resumed from an earlier step.
"""

from collections.abc import Callable, Iterator
from functools import partial

from zrun.core.errors import UnreadableError
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.state.node import this_node
from zrun.state.snapshot import index, merge
from zrun.state.snapshot.choice import Choice, DiskSurvey, RankReport, choose, describe_incomplete, survey_disk
from zrun.state.snapshot.contents import SnapshotKey
from zrun.state.snapshot.files import find_local_files
from zrun.state.snapshot.gather import GatheredSnapshot, gather_snapshot
from zrun.state.snapshot.index import AssembledSnapshot, SnapshotIndex
from zrun.watch.rank.consensus import Consensus

Snapshot = AssembledSnapshot | GatheredSnapshot
Gathered = dict[SnapshotKey, GatheredSnapshot]
"""The snapshots assembled across nodes so far. A search that only looks at the state leaves them for the restore."""


class SnapshotSearch:
    """Each rank lists its node's snapshots, and rank 0 the checkpoints. All exchange those lists, and choose alike.

    A snapshot's *key* is its (attempt, step). In a `Snapshot | str`, the string says why the snapshot is incomplete.
    """

    def __init__(self, consensus: Consensus, job: str, warn: Callable[[str], None], gathered: Gathered) -> None:
        self._consensus = consensus
        self._job = job
        self._warn = warn
        self._node = this_node(consensus.world_size)
        self._reports_for_node = consensus.rank == self._node.ranks.start
        """True on each node's first rank, which tells the other nodes what this node's memory holds."""
        self._gathered = gathered
        self.incomplete_reasons: list[str] = []
        """Why snapshots were incomplete. The first reason is shown if no snapshot can be restored."""
        self.has_checkpoint = False
        """Whether the job has a complete checkpoint on disk."""

    def candidates(self, directory: StoragePath) -> Iterator[tuple[Choice, Snapshot | str]]:
        """Yield the snapshots to try, newest first. One is local if every rank has it on its own node."""
        memory = SnapshotIndex()
        complete: dict[SnapshotKey, AssembledSnapshot] = {}
        incomplete: list[tuple[int, str]] = []
        try:
            memory = index.build_index(find_local_files(), self._job)
            for key in memory.newest_keys():
                if memory.world_sizes[key] != self._consensus.world_size:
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
        return [key for key in keys if self._node.nodes > 1 or memory.world_sizes[key] != self._consensus.world_size]

    def _agree(self, own_report: RankReport, directory: StoragePath) -> list[Choice]:
        """Exchange the ranks' reports, from which all make the same choice."""
        # `gather_distinct` returns equal reports only once, and rank 0's first.
        reports = [RankReport.from_json(fields) for fields, _ in self._consensus.gather_distinct(own_report)]
        disk = reports[0].disk
        if "error" in disk:
            # No snapshot can be trusted, because the storage may have something newer.
            if any(report.complete or report.scattered for report in reports):
                raise UnreadableError(f"{directory} could not be read: {disk['error']}")
            return []  # there is no snapshot, so the disk makes no difference to this search

        self.has_checkpoint = disk["newest"] is not None
        self.incomplete_reasons = describe_incomplete(reports, disk)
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
        listings = [node_listing for node_listing, _ in self._consensus.gather_distinct(listing)]
        merged = merge.merge_nodes(key, listings, self._node.number, memory)
        snapshot = gather_snapshot(self._consensus, key, merged)
        if not isinstance(snapshot, str):
            self._gathered[key] = snapshot
        return snapshot
