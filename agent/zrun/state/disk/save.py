"""Saves a checkpoint: copies the state while training is paused, then writes and commits it in the background.

All ranks learn the outcome before any of them finishes. If one rank fails, the save fails on all and no committed
checkpoint changes.

Each rank writes one safetensors file. Rank 0 adds the *manifest*, with the state's JSON values and the *catalog*, which
says which rank's file holds which part of each tensor. A frozen shard may be *omitted*: only its checksum, the *content
id*, is stored.
"""

import platform
from collections.abc import Callable, Collection, Mapping
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.core.strings.formatting import current_timestamp
from zrun.formats.checkpoint.directory import parse_prefix
from zrun.formats.checkpoint.file_index import INDEX, encode_index
from zrun.formats.checkpoint.manifest import FORMAT, OMITTING_FORMAT, Manifest, Omitted, ShardFile
from zrun.restart.drill.kill_points import reached
from zrun.restart.models.byte_view import dense
from zrun.state.components.comparison import collect_catalog, stored_as
from zrun.state.components.merged_values import collect_values
from zrun.state.components.progress import Progress
from zrun.state.components.verified_state import CapturedState, HostCopy
from zrun.state.disk import commit, fencing
from zrun.state.disk.fencing import FencingToken
from zrun.state.disk.write_outcome import WriteOutcome, outcome_of, raise_failures
from zrun.state.parts import Parts
from zrun.state.tensors.families import ShardMetadata, describe_shard
from zrun.state.tensors.safetensors_file import Span, write
from zrun.state.tensors.staging import StagingBuffers
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus


@dataclass(frozen=True, slots=True)
class JobIdentity:
    """The job identity recorded in a manifest."""

    job: str
    name: str
    fingerprint: dict[str, Any]
    finite_loss: bool | None = None


@dataclass(slots=True)
class StagedState:
    """A copy of the state, ready to be written. `problem` says why this rank could not make the copy."""

    shards: dict[str, Shard]
    """The copies, by their key in the file. A shard's `name` is the one that it gets in the manifest."""
    values: dict[str, Any]
    progress: Progress
    problem: str | None
    digests: Callable[[], Mapping[str, str]] = dict
    """Waits for the digests that are already being computed, by key."""
    live: bool = False
    """There was no memory for a copy. `shards` are the script's tensors, so training must wait for the save."""
    listed: list[ShardMetadata] = field(default_factory=list)
    """The shards as the catalog lists them."""
    omitted: list[tuple[ShardMetadata, str]] = field(default_factory=list)
    """The frozen shards that are listed but not written, each with its name in the manifest and its content id."""
    model_files: list[str] = field(default_factory=list)


class DiskSaver:
    """Saves one rank's shards into `directory`.

    `stage` makes the copy on the training thread, and `commit` writes it on a background thread. `back` is the
    connection among the ranks that only the background thread uses.
    """

    def __init__(self, directory: StoragePath, back: Consensus, cores: int, warn: Callable[[str], None]) -> None:
        self.directory = directory
        self.collect: Callable[[Consensus, StoragePath], Callable[[], None]] | None = None
        """Set if some ranks cannot reach `directory`; see zrun.state.first_node.

        It sends their files to rank 0, and returns a function with which rank 0 writes them.
        """
        self.back = back
        self.doing = ""
        """A description of the current stage of the background save."""
        self._buffers = StagingBuffers(cores)
        self._warn = warn

    def missing_bytes(self, state: CapturedState, omitted: Collection[int] = ()) -> int:
        """How much memory a copy of the shards that this rank writes would allocate."""
        size = sum(state.shards[index].bytes for index in state.replicas.writes if index not in omitted)
        return max(0, size - self._buffers.bytes)

    def release_buffers(self) -> None:
        """Free the copy of the previous save."""
        self._buffers.release()

    def stage(
        self, state: CapturedState, copy: HostCopy | None, *, fits: bool, omitted: Mapping[int, str] | None = None
    ) -> StagedState:
        """Prepare the shards that this rank writes, so that the background thread can read them.

        If they already have a `copy` in host memory, that is used. Otherwise they are copied now, provided that a copy
        `fits` in memory. As a last resort, the script's own tensors are written.

        `omitted` has the content ids of the shards that are only listed, by index.
        """
        # The shards that this rank writes: each one's name in the manifest, by its index in `state.shards`.
        names = state.replicas.writes
        omitted = omitted or {}
        shards = {index: state.shards[index] for index in sorted(names) if index not in omitted}
        staged = StagedState(shards={}, values=state.values, progress=state.progress, problem=None)
        for index, content_id in omitted.items():
            # `stored_as` gives the catalog's entry, or None for an empty part of a tensor.
            if (listed := stored_as(describe_shard(state.shards[index]), names[index])) is not None:
                staged.listed.append(listed)
                staged.omitted.append((listed._replace(name=names[index]), content_id))

        keys: dict[int, str] = {}
        tensors: Mapping[int, torch.Tensor]
        try:
            if copy is not None:
                self._buffers.release()
                tensors = copy.tensors
            elif fits:
                tensors = self._buffers.copy(shards)
            else:
                tensors = {index: dense(shard.local) for index, shard in shards.items()}
                staged.live = True

            for index, source in shards.items():
                if (listed := stored_as(describe_shard(source), names[index])) is None:
                    continue
                staged.listed.append(listed)
                shard = replace(source, name=names[index], local=tensors[index])
                # A further shard of the same tensor needs a key of its own in the file.
                keys[index] = shard.key if shard.name in staged.shards else shard.name
                staged.shards[keys[index]] = shard
            if copy is not None:
                staged.digests = partial(_digests_by_key, copy.digests, keys)
        except CheckpointError as error:
            staged.problem = str(error)  # reported to the other ranks in the background
        reached("copy")  # a test of the recovery may kill the rank at this point
        return staged

    def commit(self, staged: StagedState, identity: JobIdentity, claim: FencingToken) -> tuple[StoragePath, int]:
        """Write and commit a staged copy, and return (path, bytes). All ranks must call this in the background.

        1. The ranks check that all have their copy, and send rank 0 their values and the lists of their shards.
        2. Rank 0 checks that no later attempt has claimed the directory, and creates the unfinished folder.
        3. Each rank writes its file.
        4. Rank 0 checks the claim again, and publishes the folder with its manifest.

        Raises CheckpointError on every rank if any failed, or RuntimeError if a peer died.
        """
        self.doing = "is waiting for the other ranks"
        failed = self.back.problems(staged.problem)
        raise_failures({rank: WriteOutcome(None, CheckpointError.code, text) for rank, text in failed.items()})

        # Send the metadata to rank 0. Each rank passes a list with one item, its own. The results mean something only
        # on rank 0, where `publish` calls the two `merge_*` functions to combine what has arrived.
        parts = Parts(self.back)
        progress = staged.progress
        merge_values = collect_values(parts, [staged.values], progress.strategy)
        merge_catalog = collect_catalog(parts, [staged.listed])
        sizes = parts.collect([sum(shard.bytes for shard in staged.shards.values())])
        omitted_bytes = sum(filter(None, parts.collect([sum(shard.bytes for shard, _ in staged.omitted)])))

        unfinished = parse_location(self._run_on_rank_zero(lambda: str(self._begin(progress.step, sum(sizes), claim))))

        def publish(written: list[Any]) -> list[Any]:
            """On rank 0, commit the files that the ranks have `written`. Return the path and the size."""
            files = [ShardFile(*fields) for fields in written if fields]
            manifest = Manifest(
                job=identity.job,
                name=identity.name,
                attempt=claim.attempt,
                step=progress.step,
                batch=progress.batch,
                world_size=self.back.world_size,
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
                versions={"torch": torch.__version__, "python": platform.python_version()},
            )

            fencing.check_claim(self.directory, claim)
            return [str(commit.publish(unfinished, manifest, self._warn)), sum(file.bytes for file in files)]

        try:
            self.doing = "is being written"
            written = self._write(unfinished, staged)
            self.doing = "is being committed"
            final, size = self._run_on_rank_zero(partial(publish, written))
        except CheckpointError:
            self._drop(unfinished)
            raise
        return parse_location(final), size

    def _run_on_rank_zero(self, act: Callable[[], Any]) -> Any:
        """Run `act` on rank 0 and broadcast its result or its error."""
        own_outcome = outcome_of(act, self.directory) if self.back.rank == 0 else None
        outcome = WriteOutcome(*self.back.broadcast_from_rank_zero(own_outcome))
        if outcome.error_code:
            raise_failures({0: outcome})
        return outcome.returned

    def _begin(self, step: int, needed: int, claim: FencingToken) -> StoragePath:
        if fencing.renew(self.directory, claim):
            self._warn(f"{self.directory} was removed while the job ran; it has been recreated")
        return commit.begin(self.directory, step, claim.attempt, needed, self._warn)

    def _write(self, unfinished: StoragePath, staged: StagedState) -> list[Any]:
        """Wait until all shards are on disk. Rank 0 gets the fields of every rank's ShardFile, where it has one."""
        outcome = outcome_of(partial(self._write_own_file, unfinished, staged), unfinished)
        reached("part")
        failures = self.back.gather(outcome if outcome.error_code else None)
        raise_failures({rank: WriteOutcome(*failure) for rank, failure in enumerate(failures) if failure})
        if self.collect is not None:
            # All ranks call `collect` to send their files. Rank 0 then writes them, with the function that it returns.
            self._run_on_rank_zero(self.collect(self.back, unfinished))
        return self.back.gather_on_rank_zero(outcome.returned)

    def _write_own_file(self, unfinished: StoragePath, staged: StagedState) -> Any:
        """Write this rank's file, and return the fields of its ShardFile, or None if it has no shards."""
        # A name like `step-N.attempt-A`, without `.tmp`, means that the checkpoint is written in place.
        if isinstance(unfinished, Path) and parse_prefix(unfinished.name) and self.collect is None:
            unfinished.mkdir(exist_ok=True)  # in a mounted bucket, only its creator may see an empty folder
        file_fields = None
        if staged.shards or staged.omitted:
            file_fields = get_storage(unfinished).retry(
                lambda: astuple(_write_shard(unfinished, self.back.rank, staged))
            )
        # If the script's own tensors were being written, a signal handler may have interrupted the training thread's
        # wait. That thread then sets `problem`, because the script may have changed the tensors during the write.
        if staged.problem is not None:
            raise CheckpointError(staged.problem)
        return file_fields

    def _drop(self, unfinished: StoragePath) -> None:
        """Delete a failed save directly, because a full disk may have no space for the trash directory."""
        if self.back.rank == 0:
            store = get_storage(unfinished)
            try:
                if store.exists(unfinished):
                    store.remove_all(unfinished)
            except OSError as error:
                self._warn(f"{unfinished} could not be removed: {error}")


def _digests_by_key(await_digests: Callable[[], Mapping[int, str]], keys: Mapping[int, str]) -> dict[str, str]:
    return {keys[index]: digest for index, digest in await_digests().items() if index in keys}


def _write_shard(folder: StoragePath, rank: int, staged: StagedState) -> ShardFile:
    def index(spans: Mapping[str, Span]) -> bytes:
        """Encode the file's index of byte ranges. An omitted shard has the empty range from 0 to 0."""
        written = [
            (shard.name, (spans[key].start, spans[key].end, shard.offsets, shard.local.shape, spans[key].digest))
            for key, shard in staged.shards.items()
        ]
        omitted = [(shard.name, (0, 0, shard.offsets, shard.local, content_id)) for shard, content_id in staged.omitted]
        return encode_index([*written, *omitted])

    path = folder / f"rank-{rank}.safetensors"
    metadata = {"format": "pt", "step": str(staged.progress.step)}
    file = write(path, {key: shard.local for key, shard in staged.shards.items()}, metadata, staged.digests(), index)
    return ShardFile(path.name, file.bytes, file.digest, rank, file.spans[INDEX].start, file.spans[INDEX].digest)
