"""Periodic snapshots of one rank in host memory, the same for CPU and accelerator state.

A *slot* is a file in memory that holds one snapshot. It is valid once it is *sealed* with its header and digests. Two
slots alternate. The older one is overwritten only after every rank has sealed the newer one, so a complete snapshot
survives a fault at any moment.
"""

import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

import torch

from zrun.core.ipc.snapshots import SlotHeader
from zrun.restart.models.checksums import pack_checksums
from zrun.state.components.verified_state import CapturedState, HostCopy
from zrun.state.disk.background import BackgroundTask
from zrun.state.node import this_node
from zrun.state.snapshot import slot as snapshot_slot
from zrun.state.snapshot.sealing import Deferred, Snapshot, seal_snapshot
from zrun.state.snapshot.share import SnapshotShare, find_share
from zrun.state.snapshot.slot import CopyOrigin, Slot
from zrun.state.tensors.collector import collector_paused
from zrun.state.tensors.device_digests import is_device_digest
from zrun.state.tensors.side_copy import SideCopy, SideStream
from zrun.watch.objects.shards import Shard

_SEALED_INLINE: Final = 1 << 20
"""Up to this size, computing the digests is cheaper than starting a thread."""


@dataclass(frozen=True, slots=True)
class Overlap:
    """How to copy shards while the next step runs.

    `can_copy_later(name)` is true for a shard that stays unchanged until the next update. It is copied on `stream`.
    """

    stream: SideStream
    can_copy_later: Callable[[str], bool]


class Snapshots:
    """One rank's two slots: the *target*, which `take` overwrites, and the *kept* one, with the previous snapshot.

    A new snapshot is `pending` until every rank has sealed it. The caller then calls `confirm`, which swaps the slots.
    Otherwise the next `take` overwrites the same slot again. Before a `take`, the caller checks with `slots_being_read`
    that no save is still reading the target.

    `paths` has the slots of each rank on this node. `origin` names this job, attempt and rank, for the slots' headers.
    `resumed` is the step that this attempt resumed from.
    """

    def __init__(self, paths: Mapping[int, Sequence[str]], origin: CopyOrigin, threads: int, resumed: int) -> None:
        self._origin = origin
        self._neighbours = frozenset(paths)
        """The ranks on this node, including this one."""
        self._threads = threads
        self._host_ranks = self._neighbours.union(this_node(origin.world_size).sibling_ranks)
        """The neighbours, and the ranks of other nodes that run on the same host."""

        # The slots may hold an earlier attempt's snapshots. The less useful one becomes the first target.
        ordered = sorted(paths[origin.rank], key=lambda path: _usefulness(path, origin.job, resumed))
        node_paths = [path for rank_paths in paths.values() for path in rank_paths]
        self._target, self._kept = (Slot(path, node_paths) for path in ordered)
        self._sealing = BackgroundTask("zrun-snapshot")
        self._share: SnapshotShare | None = None
        self.pending: Snapshot | None = None
        """The newest snapshot, until `confirm`."""
        self.kept_step = 0
        """The step of the snapshot that was confirmed last, or 0."""
        self._side_copy: SideCopy | None = None
        """The copy of the newest snapshot, if it overlapped with training."""
        self._lent_slot: Slot | None = None
        """The slot from which a save is writing a checkpoint."""
        self._is_lent_slot_in_use: Callable[[], bool] | None = None

    # Ranks on one node split the shards that they have in common. Those that this rank copies are its *share*.

    def own_shards(self, state: CapturedState) -> dict[int, Shard]:
        """This rank's share, by index into the captured shards."""
        return {index: state.shards[index] for index in self._share_of(state).indices}

    def size_of(self, state: CapturedState, omitted: Iterable[int] = ()) -> int:
        """The bytes of this rank's share, without the `omitted` shards."""
        return self._share_of(state).bytes - sum(state.shards[index].bytes for index in omitted)

    def _share_of(self, state: CapturedState) -> SnapshotShare:
        """Return this rank's share, which is reused until the ranks compare their replicas again."""
        if self._share is None or self._share.replica_comparison is not state.replica_comparison:
            self._share = find_share(state, self._origin.rank, self._neighbours, self._host_ranks)
        return self._share

    # Writing a slot. `omitted` has the indices of frozen shards to leave out, such as the base model's under LoRA.

    def prepare(self, state: CapturedState, omitted: Container[int]) -> Slot:
        """Map the slot that `take` would write now, and return it. Raises CheckpointError or OSError."""
        slot = self._target
        slot.prepare(self._tensors(state, omitted), keep_content=False)
        return slot

    def prepare_other(self, state: CapturedState, omitted: Container[int]) -> Slot:
        """Map the kept slot and return it, without destroying the snapshot that it holds."""
        slot = self._kept
        # `copies` are the tensors in a mapped slot. Do not map it again, because a save may be reading them.
        if not slot.copies:
            slot.prepare(self._tensors(state, omitted), keep_content=True)
        return slot

    def _tensors(self, state: CapturedState, omitted: Container[int]) -> list[torch.Tensor]:
        """Return the share's tensors in order. An empty tensor holds the place of each omitted shard."""
        nothing = torch.empty(0, device="cpu")
        return [nothing if index in omitted else state.shards[index].local for index in self._share_of(state).indices]

    @collector_paused()
    def take(
        self, state: CapturedState, overlap: Overlap | None = None, omitted: Mapping[int, str] | None = None
    ) -> Snapshot:
        """Copy this rank's share. Large snapshots are sealed in the background. Raises CheckpointError or OSError.

        `omitted` gives a checksum (*content id*) to store in place of each omitted shard.
        With `overlap`, the shards that can wait are copied during the next step.
        """
        omitted = omitted or {}
        self.wait()
        self.pending = None

        share = self._share_of(state)
        share_shards = [state.shards[index] for index in share.indices]
        header = cast("SlotHeader", {**self._origin.header(state.progress, state.values), **share.header_fields})
        # The slot numbers only its own shards: with the share [0, 3, 5], the shard with index 3 is at *position* 1.
        content_ids = {position: omitted[index] for position, index in enumerate(share.indices) if index in omitted}
        shards_to_copy = {position: shard for position, shard in enumerate(share_shards) if position not in content_ids}
        tensors = self._tensors(state, omitted)

        slot = self._target
        started = time.perf_counter()
        slot.reserve(tensors)
        setup_s = time.perf_counter() - started
        snapshot = Snapshot(state.progress.step, self.size_of(state, omitted), setup_s, share.indices, bool(omitted))

        # A frozen tensor is not copied again if the slot already has it with the same fingerprint.
        frozen = {
            position: shard.local for position, shard in shards_to_copy.items() if shard.name in state.frozen_names
        }
        deferrable = {
            position
            for position, shard in shards_to_copy.items()
            if overlap and overlap.can_copy_later(shard.name) and overlap.stream.accepts(shard.local)
        }

        # `fill` copies the tensors now, except for the deferrable ones, which it returns with their destinations.
        deferred_pairs = slot.fill(tensors, self._threads, _fingerprints(frozen), deferrable)
        slot.omit(content_ids)

        # Seal the slot: after the deferred copies if there are any, at once if it is small, and else on a thread.
        self._side_copy = None
        # The sealing thread competes with training if the rank has only one thread, or trains on the CPU.
        sealing_slows_training = self._threads == 1 or all(tensor.is_cpu for tensor in tensors)
        seal = partial(seal_snapshot, slot, header, snapshot, 0 if sealing_slows_training else self._threads)
        if overlap and deferred_pairs:
            self._copy_during_next_step(overlap.stream, deferred_pairs, share_shards, seal)
        elif snapshot.bytes <= _SEALED_INLINE:
            slot.seal(header)
            snapshot.sealed = True
            snapshot.finished.set()
        else:
            self._sealing.start(seal)
        self.pending = snapshot
        return snapshot

    def _copy_during_next_step(
        self,
        stream: SideStream,
        deferred_pairs: Mapping[int, tuple[torch.Tensor, torch.Tensor]],
        share_shards: Sequence[Shard],
        seal: Callable[..., None],
    ) -> None:
        """Start to copy the deferred tensors on `stream`. A thread completes that copy, and then seals the target."""
        positions = list(deferred_pairs)

        def finish_on_thread(copy: SideCopy) -> None:
            self._sealing.start(lambda: seal(Deferred(copy, positions)))

        try:
            names = [share_shards[position].name for position in deferred_pairs]
            self._side_copy = stream.start([*deferred_pairs.values()], names, finish_on_thread)
        except BaseException:
            # The deferred tensors were not copied, so the next `fill` must not skip any as unchanged.
            self._target.force_full_copy()
            raise

    # Lending a slot to a save

    def lend_to_checkpoint(self, step: int, in_use: Callable[[], bool]) -> HostCopy | None:
        """Let a checkpoint of `step` be written from the pending snapshot, which spares it a copy of its own.

        A rank's share includes every shard that it would write to a checkpoint.

        Return None unless that snapshot is of `step` and omits nothing. `in_use` says whether the save still reads it.
        """
        snapshot = self.pending
        slot = self._target
        if snapshot is None or snapshot.step != step or snapshot.omits_frozen_shards:
            return None
        # An overlapped copy is awaited before training continues, so that no update can change its sources.
        if self._side_copy is not None and not self._side_copy.wait():
            return None

        def digests() -> dict[int, str]:
            snapshot.finished.wait()
            return {
                snapshot.indices[position]: digest
                for position, digest in slot.digests.items()
                if not is_device_digest(digest)
            }

        self._lent_slot = slot
        self._is_lent_slot_in_use = in_use
        return HostCopy(dict(zip(snapshot.indices, slot.copies, strict=True)), digests)

    def slots_being_read(self) -> tuple[bool, bool]:
        """Return (whether a save is still reading the target, whether one is still reading the kept slot)."""
        if self._lent_slot is not None and self._is_lent_slot_in_use is not None and not self._is_lent_slot_in_use():
            self._lent_slot = None
        return self._lent_slot is self._target, self._lent_slot is self._kept

    # Completing and dropping snapshots

    @property
    def is_sealing(self) -> bool:
        return self._sealing.busy

    def wait(self) -> None:
        """Wait until the pending snapshot is sealed or has failed."""
        self._sealing.wait()

    def confirm(self) -> None:
        """Make the kept slot the next target. Call it once every rank has sealed the pending snapshot."""
        self.kept_step = self.pending.step if self.pending is not None else 0
        self.pending = None
        self._target, self._kept = self._kept, self._target

    def release(self) -> None:
        """Unmap and unpin the slots, whose content stays. Call it only while no slot is lent."""
        self.wait()
        for slot in (self._target, self._kept):
            slot.release()

    def free(self) -> None:
        """Drop both snapshots and free their memory. Call it only while no slot is lent."""
        self.wait()
        self.kept_step = 0
        self.pending = None
        for slot in (self._target, self._kept):
            with suppress(OSError):  # the shim is gone, and the snapshot with it
                slot.clear()

    def discard(self, step: int) -> None:
        """Drop the snapshots of `step`. Call it only while no slot is lent."""
        self.wait()
        for slot in (self._target, self._kept):
            header = snapshot_slot.read(slot.path)
            if header is not None and header["step"] == step:
                with suppress(OSError):  # the shim is gone, and the snapshot with it
                    slot.clear()


def _fingerprints(tensors: dict[int, torch.Tensor]) -> dict[int, str]:
    """Identify each tensor's content. Its version counter alone would miss a moving average updated through `.data`."""
    return {
        position: f"{0 if tensor.is_inference() else tensor._version}:{checksum}"  # noqa: SLF001 - no public name
        for (position, tensor), checksum in zip(tensors.items(), pack_checksums([*tensors.values()]), strict=True)
    }


def _usefulness(path: str, job: str, resumed: int) -> tuple[int, int]:
    """Return a sort key for a slot left by an earlier attempt. The least useful slot is overwritten first.

    A later step is more useful, but one after `resumed` is useless, because some rank never sealed it. Of two snapshots
    of one step, the earlier attempt's is the one known to be complete.
    """
    header = snapshot_slot.read(path)
    if header is None or header["job"] != job or header["step"] > resumed:
        return -1, 0
    return int(header["step"]), -int(header["attempt"])
