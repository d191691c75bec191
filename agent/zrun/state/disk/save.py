"""Saves a checkpoint: copies the state while training is paused, then writes and commits it in the background.

All ranks learn the outcome before any of them finishes. If one rank fails, the save fails on all and no committed
checkpoint changes.

Each rank writes one safetensors file. Rank 0 adds the *manifest*, with the state's JSON values and the *catalog*, which
says which rank's file holds which part of each tensor. A frozen shard may be *omitted*: only its checksum is stored.
"""

import platform
from collections.abc import Callable, Collection, Mapping
from dataclasses import astuple, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from zrun.core.errors import CheckpointError
from zrun.core.release import RELEASE
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.core.strings.formatting import current_timestamp
from zrun.formats.checkpoint.directory import parse_in_place_name
from zrun.formats.checkpoint.file_index import INDEX, encode_index
from zrun.formats.checkpoint.manifest import FORMAT, OMITTING_FORMAT, Manifest, Omitted, ShardFile
from zrun.restart.drill.kill_points import reached
from zrun.restart.script_saves.keeping.copies import copies_of
from zrun.state.components.comparison import collect_catalog
from zrun.state.components.merged_values import collect_values
from zrun.state.components.verified_state import CapturedState, HostCopy
from zrun.state.disk import commit, fencing
from zrun.state.disk.fencing import FencingToken
from zrun.state.disk.milestones import DefaultMilestones, RoomForSave
from zrun.state.disk.staged_state import StagedState, stage_state
from zrun.state.disk.write_errors import lacks_room
from zrun.state.disk.write_outcome import WriteOutcome, outcome_of, raise_failures
from zrun.state.parts import Parts
from zrun.state.tensors.safetensors_file import Span, write
from zrun.state.tensors.staging import StagingBuffers
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import current_rank


@dataclass(frozen=True, slots=True)
class JobIdentity:
    """The job identity recorded in a manifest."""

    job: str
    name: str
    fingerprint: dict[str, Any]
    finite_loss: bool | None = None
    """Whether the newest loss is finite, or None if no loss is known."""


class DiskSaver:
    """Saves one rank's shards into `directory`.

    `stage` makes the copy on the training thread, and `commit` writes it on a background thread. Only that thread uses
    `background_consensus`, its connection to the other ranks.
    """

    def __init__(
        self, directory: StoragePath, background_consensus: Consensus, cores: int, warn: Callable[[str], None]
    ) -> None:
        self.directory = directory
        self.collect: Callable[[Consensus, StoragePath], Callable[[], None]] | None = None
        """Set if some ranks cannot reach `directory`; see zrun.state.first_node.

        It sends their files to rank 0, and returns a function with which rank 0 writes them.
        """
        self.milestones: DefaultMilestones | None = None
        """Set on all ranks if milestones may make room for a save."""
        self.background_consensus = background_consensus
        self.save_stage_text = ""
        """What the background save is doing, in words such as "is being written"."""
        self._buffers = StagingBuffers(cores)
        self._warn = warn

    def missing_bytes(self, state: CapturedState, omitted: Collection[int] = ()) -> int:
        """How much memory a copy of the shards that this rank writes would allocate."""
        size = sum(
            state.shards[index].bytes for index in state.replica_comparison.shards_to_write if index not in omitted
        )
        return max(0, size - self._buffers.bytes)

    def release_buffers(self) -> None:
        """Free the copy of the previous save."""
        self._buffers.release()

    def stage(
        self, state: CapturedState, copy: HostCopy | None, *, fits: bool, omitted: Mapping[int, str] | None = None
    ) -> StagedState:
        """Copy the shards that this rank writes, into buffers that later saves reuse. See `stage_state`."""
        staged = stage_state(state, copy, self._buffers, fits=fits, omitted=omitted or {})
        reached("copy")  # a test of the recovery may kill the rank at this point
        return staged

    def commit(self, staged: StagedState, identity: JobIdentity, claim: FencingToken) -> tuple[StoragePath, int]:
        """Write and commit a staged copy, and return (path, bytes). All ranks must call this in the background.

        1. The ranks check that all have their copy, and send rank 0 their values and the lists of their shards.
        2. Rank 0 checks that no later attempt has claimed the directory, and creates the unfinished folder.
        3. Each rank writes its file.
        4. Rank 0 checks the claim again, and publishes the folder with its manifest.

        If the disk lacks room and rank 0 can make some, all ranks go back to step 2.

        Raises CheckpointError on every rank if any failed, or RuntimeError if a peer died.
        """
        self.save_stage_text = "is waiting for the other ranks"
        staging_errors = self.background_consensus.gather_errors(staged.problem)
        raise_failures({rank: WriteOutcome(None, CheckpointError.code, text) for rank, text in staging_errors.items()})

        # Send the metadata to rank 0. Each rank passes a list with one item, its own. The results mean something only
        # on rank 0, where `publish` calls the two `merge_*` functions to combine what has arrived.
        parts = Parts(self.background_consensus)
        progress = staged.progress
        merge_values = collect_values(parts, [staged.values], progress.strategy)
        merge_catalog = collect_catalog(parts, [staged.catalog_shards])
        needed_bytes = sum(filter(None, parts.collect([sum(shard.bytes for shard in staged.shards.values())])))
        omitted_bytes = sum(filter(None, parts.collect([sum(shard.bytes for shard, _ in staged.omitted_shards)])))

        def publish(unfinished: StoragePath, fields_by_rank: list[Any]) -> list[Any]:
            """On rank 0, commit the files that the ranks have written. Return the path and the size."""
            files = [ShardFile(*fields) for fields in fields_by_rank if fields]
            manifest = Manifest(
                job=identity.job,
                name=identity.name,
                attempt=claim.attempt,
                step=progress.step,
                batch=progress.batch,
                world_size=self.background_consensus.world_size,
                strategy=progress.strategy,
                saved_at=current_timestamp(),
                files=files,
                tensors={},  # the catalog lists them instead
                catalog=merge_catalog(),
                format=OMITTING_FORMAT if omitted_bytes else FORMAT,
                omitted=Omitted(omitted_bytes, staged.model_files) if omitted_bytes else None,
                values=merge_values(),
                cursor=progress.cursor,
                fingerprint=identity.fingerprint,
                finite_loss=identity.finite_loss,
                versions={"zrun": RELEASE, "torch": torch.__version__, "python": platform.python_version()},
            )

            fencing.check_claim(self.directory, claim)
            return [str(commit.publish(unfinished, manifest, self._warn)), sum(file.bytes for file in files)]

        room = None
        if self.background_consensus.rank == 0 and isinstance(self.directory, Path):
            room = RoomForSave(self.directory, needed_bytes, self.milestones, copies_of(current_rank()))
        while True:
            try:
                return self._try_once(staged, needed_bytes, claim, publish)
            except CheckpointError as error:
                # All ranks have the same error, so they agree on whether to ask.
                if not isinstance(self.directory, Path) or not lacks_room(error):
                    raise
                if not self._run_on_rank_zero(partial(self._make_room, room, claim)):
                    raise

    def _make_room(self, room: RoomForSave | None, claim: FencingToken) -> bool:
        """On rank 0, make room for a refused save, and return whether to try again."""
        try:
            fencing.check_claim(self.directory, claim)
            return room is not None and room.make()
        except OSError as error:
            self._warn(f"old checkpoints in {self.directory} could not be removed: {error}")
            return False

    def _try_once(
        self,
        staged: StagedState,
        needed_bytes: int,
        claim: FencingToken,
        publish: Callable[[StoragePath, list[Any]], list[Any]],
    ) -> tuple[StoragePath, int]:
        """Carry out steps 2 to 4 of `commit`. A failure leaves no files."""
        step = staged.progress.step
        unfinished = parse_location(self._run_on_rank_zero(lambda: str(self._begin(step, needed_bytes, claim))))
        try:
            self.save_stage_text = "is being written"
            fields_by_rank = self._write(unfinished, staged)
            self.save_stage_text = "is being committed"
            final, size = self._run_on_rank_zero(partial(publish, unfinished, fields_by_rank))
        except CheckpointError:
            self._drop(unfinished)
            raise
        return parse_location(final), size

    def _run_on_rank_zero(self, act: Callable[[], Any]) -> Any:
        """Run `act` on rank 0 and broadcast its result or its error."""
        own_outcome = outcome_of(act, self.directory) if self.background_consensus.rank == 0 else None
        outcome = WriteOutcome(*self.background_consensus.broadcast_from_rank_zero(own_outcome))
        if outcome.error_code:
            raise_failures({0: outcome})
        return outcome.returned

    def _begin(self, step: int, needed_bytes: int, claim: FencingToken) -> StoragePath:
        """On rank 0, check the claim, and return the unfinished folder for the checkpoint."""
        if fencing.renew(self.directory, claim):
            self._warn(f"{self.directory} was removed while the job ran; it has been recreated")
        return commit.begin(self.directory, step, claim.attempt, needed_bytes, self._warn)

    def _write(self, unfinished: StoragePath, staged: StagedState) -> list[Any]:
        """Wait until all shards are on disk. Rank 0 gets the fields of every rank's ShardFile, where it has one."""
        outcome = outcome_of(partial(self._write_own_file, unfinished, staged), unfinished)
        reached("part")
        failures = self.background_consensus.gather(outcome if outcome.error_code else None)
        raise_failures({rank: WriteOutcome(*failure) for rank, failure in enumerate(failures) if failure})
        if self.collect is not None:
            # All ranks call `collect` to send their files. Rank 0 then writes them, with the function that it returns.
            self._run_on_rank_zero(self.collect(self.background_consensus, unfinished))
        return self.background_consensus.gather_on_rank_zero(outcome.returned)

    def _write_own_file(self, unfinished: StoragePath, staged: StagedState) -> Any:
        """Write this rank's file, and return the fields of its ShardFile, or None if it has no shards."""
        # A mounted bucket cannot rename folders, so the checkpoint is written in place, in `step-N.attempt-A`. There,
        # only its creator may see an empty folder. So each rank creates it, unless rank 0 collects the files.
        if isinstance(unfinished, Path) and parse_in_place_name(unfinished.name) and self.collect is None:
            unfinished.mkdir(exist_ok=True)

        file_fields = None
        if staged.shards or staged.omitted_shards:
            file_fields = get_storage(unfinished).retry(
                lambda: astuple(_write_shard(unfinished, self.background_consensus.rank, staged))
            )
        # If the script's own tensors were being written, a signal handler may have interrupted the training thread's
        # wait. That thread then sets `problem`, because the script may have changed the tensors during the write.
        if staged.problem is not None:
            raise CheckpointError(staged.problem)
        return file_fields

    def _drop(self, unfinished: StoragePath) -> None:
        """Delete a failed save directly, because a full disk may have no space for the trash directory."""
        if self.background_consensus.rank == 0:
            store = get_storage(unfinished)
            try:
                if store.exists(unfinished):
                    store.remove_all(unfinished)
            except OSError as error:
                self._warn(f"{unfinished} could not be removed: {error}")


def _write_shard(folder: StoragePath, rank: int, staged: StagedState) -> ShardFile:
    def index(spans: Mapping[str, Span]) -> bytes:
        """Encode each shard's name and (start byte, end byte, offsets in the tensor, shape, checksum)."""
        written = [
            (shard.name, (spans[key].start, spans[key].end, shard.offsets, shard.local.shape, spans[key].digest))
            for key, shard in staged.shards.items()
        ]
        # An omitted shard has no bytes. It is only metadata, whose `local` is a shape and not a tensor.
        omitted = [
            (shard.name, (0, 0, shard.offsets, shard.local, checksum)) for shard, checksum in staged.omitted_shards
        ]
        return encode_index([*written, *omitted])

    path = folder / f"rank-{rank}.safetensors"
    metadata = {"format": "pt", "step": str(staged.progress.step)}
    file = write(
        path, {key: shard.local for key, shard in staged.shards.items()}, metadata, staged.wait_for_digests(), index
    )
    return ShardFile(path.name, file.bytes, file.digest, rank, file.spans[INDEX].start, file.spans[INDEX].digest)
