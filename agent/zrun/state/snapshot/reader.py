"""Loads tensors from a snapshot.

An *old rank* is one of the attempt that took the snapshot, which may have had another world size. The manifest's
*catalog* says which old rank has which piece of each tensor. Each rank corresponds to one old rank: if the job has
grown from 4 ranks to 8, ranks 1 and 5 both correspond to old rank 1.
"""

from functools import cached_property
from pathlib import Path

from zrun.core.storage.protocol import OpenFile
from zrun.formats.checkpoint.catalog import Piece
from zrun.formats.checkpoint.manifest import Chunk, without_rank
from zrun.state.snapshot.gather import GatheredSnapshot
from zrun.state.snapshot.index import AssembledSnapshot
from zrun.state.snapshot.open_files import SnapshotFiles
from zrun.state.tensors.frozen_sources import ModelFiles
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import Shard


class SnapshotReader(CheckpointReader):
    """Reads a snapshot from local and remote memory for one rank.

    The base class does the reading. These overrides tell it where the files and the *chunks*, or byte ranges, are.
    An AssembledSnapshot is wholly on this node, and a GatheredSnapshot is spread over several.
    """

    def __init__(self, snapshot: AssembledSnapshot | GatheredSnapshot, rank: int, world_size: int) -> None:
        super().__init__(Path("memory"), snapshot.manifest, rank, world_size)
        self._snapshot = snapshot
        self._snapshot_files = self._open.enter_context(SnapshotFiles(snapshot.files))

    @cached_property
    def model_files(self) -> ModelFiles:
        """The base model's files, in which to look for the frozen tensors that the snapshot omits."""
        old_rank = self._rank % self.manifest.world_size
        snapshot = self._snapshot
        part = snapshot.part(old_rank) if isinstance(snapshot, GatheredSnapshot) else snapshot.by_rank[old_rank]
        frozen_record = part.header.get("frozen")
        return ModelFiles(frozen_record["files"] if frozen_record else ())

    def _hold(self) -> None:
        """No lock is needed: the shim keeps the files open."""

    def _opened(self, name: str) -> OpenFile:
        return self._snapshot_files.open(name)

    def _chunks(self, name: str, shard: Shard) -> list[Chunk]:
        """Return the byte ranges from which to fill `shard`.

        If the corresponding old rank has exactly this shard, read that copy, whichever holder the catalog names. It is
        usually local, and no node then has to serve all ranks.
        """
        catalog = self.manifest.catalog
        old_rank = self._rank % self.manifest.world_size
        if isinstance(self._snapshot, GatheredSnapshot) and catalog is not None:
            stored = self._snapshot.part(old_rank).by_place.get((shard.name, shard.offsets, tuple(shard.local.shape)))
            # An old rank has an own copy if its values differed from its peers', as batch-norm statistics do. That
            # copy is used only if the world size is unchanged. Otherwise all ranks get the common one.
            if stored is not None and (self.same_world or not catalog.own_copy_pieces(shard.name, old_rank)):
                return [stored.chunk]
        return super()._chunks(name, shard)

    def _locate(self, name: str, piece: Piece) -> Chunk:
        """Return the chunk for a piece that the base class has found in the catalog."""
        assert isinstance(self._snapshot, GatheredSnapshot)
        catalog = self.manifest.catalog
        # The catalog may say `running_mean#rank-3`, where that rank's own file says just `running_mean`.
        tensor_name = name if catalog is not None and name in catalog.shared else without_rank(name)
        return self._snapshot.part(piece.rank).by_place[tensor_name, piece.offsets, piece.shape].chunk
