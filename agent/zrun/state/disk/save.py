"""Saves a checkpoint: copies the state while training is paused, then writes and commits it in the background.

All ranks learn the outcome before any of them finishes. If one rank fails, the save fails on all and no committed
checkpoint changes.
"""

import json
import platform
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch

from zrun.core.checkpoint.manifest import HOLDERS, Chunk, Manifest, ShardFile, TensorEntry
from zrun.core.error_codes import ErrorCode
from zrun.core.errors import CheckpointError
from zrun.core.formatting import current_timestamp
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.state.capture.progress import Progress
from zrun.state.capture.replicas import sha
from zrun.state.capture.verified_state import Capture, HostCopy
from zrun.state.consensus import Consensus
from zrun.state.disk import commit, fencing
from zrun.state.disk.fencing import FencingToken
from zrun.state.disk.write_errors import DiskFullError, explain_error
from zrun.state.kill_points import reached
from zrun.state.tensors.byte_view import dense, dtype_name
from zrun.state.tensors.reader import RANKS
from zrun.state.tensors.safetensors_file import write
from zrun.state.tensors.shards import Shard
from zrun.state.tensors.staging import StagingBuffers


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
    """The copies, by their key in the file. Each has the name that it gets in the manifest."""
    values: dict[str, Any]
    progress: Progress
    problem: str | None
    digests: Callable[[], Mapping[str, str]] = dict
    """Waits for the digests that are already being computed, by key."""
    live: bool = False
    """There was no memory for a copy. `shards` are the script's tensors, so training must wait for the save."""


class Saver:
    """Saves one rank's shards into `directory`. `back` is used in the background."""

    def __init__(self, directory: StoragePath, back: Consensus, cores: int, warn: Callable[[str], None]) -> None:
        self.directory = directory
        self.back = back
        self.doing = ""
        """A description of the current stage of the background save."""
        self._buffers = StagingBuffers(cores)
        self._warn = warn

    def missing_bytes(self, state: Capture) -> int:
        """How much memory a copy of the shards that this rank writes would allocate."""
        return max(0, sum(state.shards[index].bytes for index in state.replicas.writes) - self._buffers.bytes)

    def release_buffers(self) -> None:
        """Free the copy of the previous save."""
        self._buffers.release()

    def stage(self, state: Capture, copy: HostCopy | None, *, fits: bool) -> StagedState:
        """Copy the shards that this rank writes, if a copy `fits` in memory and `copy` does not already hold them."""
        names = state.replicas.writes
        shards = {index: state.shards[index] for index in sorted(names)}
        staged = StagedState({}, state.values, state.progress, None)
        keys: dict[int, str] = {}
        tensors: Mapping[int, torch.Tensor]
        try:
            if copy is not None:
                self._buffers.release()
                tensors, digests = copy.tensors, copy.digests
                staged.digests = lambda: {keys[index]: one for index, one in digests().items() if index in keys}
            elif fits:
                tensors = self._buffers.copy(shards)
            else:
                tensors, staged.live = {index: dense(shard.local) for index, shard in shards.items()}, True
            for index, source in shards.items():
                shard = replace(source, name=names[index], local=tensors[index])
                keys[index] = shard.key if shard.name in staged.shards else shard.name
                staged.shards[keys[index]] = shard
        except CheckpointError as error:
            staged.problem = str(error)  # reported to the other ranks in the background
        reached("copy")
        return staged

    def commit(self, staged: StagedState, stamp: JobIdentity, claim: FencingToken) -> tuple[StoragePath, int]:
        """Write and commit a staged copy, and return (path, bytes). All ranks must call this in the background.

        Raises CheckpointError on every rank if any failed, or RuntimeError if a peer died.
        """
        self.doing = "is waiting for the other ranks"
        values = self._merged(staged)
        shards = staged.shards
        needed = sum(self.back.numbers(sum(shard.bytes for shard in shards.values())))
        step = staged.progress.step
        unfinished = self._run_on_rank_zero(lambda: self._begin(step, needed, claim))
        try:
            self.doing = "is being written"
            written = self._write(unfinished, staged)
            self.doing = "is being committed"
            final = self._run_on_rank_zero(
                lambda: self._publish(unfinished, written, values, staged.progress, stamp, claim)
            )
        except CheckpointError:
            self._drop(unfinished)
            raise
        return final, sum(file["bytes"] for file, _ in written if file)

    def _merged(self, staged: StagedState) -> dict[str, Any]:
        """Merge the values of all ranks."""
        seen = self.back.gather([staged.problem, sha(staged.values)])
        _raise_if({rank: ["", CheckpointError.code, entry[0], ""] for rank, entry in enumerate(seen) if entry[0]})
        if len({entry[1] for entry in seen}) == 1:
            return staged.values
        return merge(self.back.gather(staged.values), staged.progress.strategy)

    def _run_on_rank_zero(self, act: Callable[[], StoragePath]) -> StoragePath:
        """Run `act` on rank 0 and broadcast its result or its error."""
        answer = ["", "", "", ""]
        if self.back.rank == 0:
            answer = _outcome(act, self.directory)
        made, *failure = self.back.broadcast_from_rank_zero(answer)
        _raise_if({0: [made, *failure]} if failure[0] else {})
        return parse_location(made)

    def _begin(self, step: int, needed: int, claim: FencingToken) -> StoragePath:
        if fencing.renew(self.directory, claim):
            self._warn(f"{self.directory} was removed while the job ran; it has been recreated")
        return commit.begin(self.directory, step, claim.attempt, needed, self._warn)

    def _write(self, unfinished: StoragePath, staged: StagedState) -> list[Any]:
        """Wait until all shards are on disk, and return every rank's [file, chunks]. Only rank 0 gets the chunks."""
        rank = self.back.rank
        made: list[Any] = [None, []]

        def act() -> StoragePath:
            if staged.shards:
                store = get_storage(unfinished)
                made[:] = store.retry(lambda: _write_shard(unfinished, rank, staged))
            if staged.problem is not None:  # set while live tensors were being written
                raise CheckpointError(staged.problem)
            return unfinished

        outcome = _outcome(act, unfinished)
        reached("part")
        gathered = self.back.gather([outcome, made[0]])
        _raise_if({rank: entry[0] for rank, entry in enumerate(gathered) if entry[0][1]})
        chunks = self.back.gather_on_rank_zero(made[1])
        return [[file, own] for (_, file), own in zip(gathered, chunks, strict=True)]

    def _publish(
        self,
        unfinished: StoragePath,
        written: list[Any],
        values: dict[str, Any],
        progress: Progress,
        stamp: JobIdentity,
        claim: FencingToken,
    ) -> StoragePath:
        fencing.check_claim(self.directory, claim)
        manifest = Manifest(
            job=stamp.job,
            name=stamp.name,
            attempt=claim.attempt,
            step=progress.step,
            batch=progress.batch,
            world_size=self.back.world_size,
            strategy=progress.strategy,
            saved_at=current_timestamp(),
            files=[ShardFile(**shard) for shard, _ in written if shard],
            tensors=tensor_entries([chunk for _, chunks in written for chunk in chunks]),
            values=values,
            cursor=progress.cursor,
            fingerprint=stamp.fingerprint,
            finite_loss=stamp.finite_loss,
            versions={"torch": torch.__version__, "python": platform.python_version()},
        )
        return commit.publish(unfinished, manifest, self._warn)

    def _drop(self, unfinished: StoragePath) -> None:
        """Delete a failed save directly, because a full disk may have no space for the trash directory."""
        if self.back.rank == 0:
            store = get_storage(unfinished)
            try:
                if store.exists(unfinished):
                    store.remove_all(unfinished)
            except OSError as error:
                self._warn(f"{unfinished} could not be removed: {error}")


def merge(values: list[dict[str, Any]], strategy: str) -> dict[str, Any]:
    """Merge all ranks' values. The first holder's value is shared; differing ones are stored by rank."""
    shared: dict[str, Any] = {}
    own: dict[str, dict[str, Any]] = {}
    holders: dict[str, list[int]] = {}
    for rank, mine in enumerate(values):
        for key, value in mine.items():
            holders.setdefault(key, []).append(rank)
            # As text: equal numbers of different types (1 and 1.0, 0.0 and -0.0) are not the same value.
            if json.dumps(shared.setdefault(key, value)) != json.dumps(value):
                own.setdefault(str(rank), {})[key] = value
    # These partition one logical optimizer state, of which any rank may need any part after a change of strategy.
    partitioned = ("optimizer",) if strategy in ("zero1", "fsdp1", "") else ()
    partial = {k: ranks for k, ranks in holders.items() if len(ranks) < len(values) and not k.startswith(partitioned)}
    return shared | ({RANKS: own} if own else {}) | ({HOLDERS: partial} if partial else {})


def _write_shard(folder: StoragePath, rank: int, staged: StagedState) -> list[Any]:
    path = folder / f"rank-{rank}.safetensors"
    # An empty shard of a non-empty tensor need not be stored.
    filled = {name: b for name, b in staged.shards.items() if b.bytes or not all(b.shape)}
    metadata = {"format": "pt", "step": str(staged.progress.step)}
    done = write(path, {name: b.local for name, b in filled.items()}, metadata, staged.digests())
    shard = ShardFile(path.name, done.bytes, done.digest, rank)
    chunks: list[Any] = []
    for name, b in filled.items():
        span = done.spans[name]
        chunk = Chunk(path.name, span.start, span.end, list(b.offsets), list(b.local.shape), span.digest)
        chunks.append([b.name, dtype_name(b.local.dtype, name), list(b.shape), asdict(chunk)])
    return [asdict(shard), chunks]


def tensor_entries(chunks: list[Any]) -> dict[str, TensorEntry]:
    """Group the [name, dtype, shape, chunk] of all ranks by tensor."""
    found: dict[str, TensorEntry] = {}
    for name, dtype, shape, chunk in sorted(chunks, key=lambda c: str(c[0])):
        entry = found.setdefault(name, TensorEntry(dtype, shape, []))
        if (entry.dtype, entry.shape) != (dtype, shape):
            raise CheckpointError(f"{name} has a different dtype or shape on another rank")
        entry.chunks.append(Chunk(**chunk))
    return found


def _outcome(act: Callable[[], StoragePath], path: StoragePath) -> list[str]:
    """Run `act` and return [result, error code, message, hint], which can be sent to other ranks."""
    try:
        return [str(act()), "", "", ""]
    except OSError as error:
        failure = explain_error(error, path)
        return ["", failure.code, str(failure), failure.hint]
    except CheckpointError as error:
        return ["", error.code, str(error), error.hint]
    except Exception as error:  # the other ranks are waiting
        return ["", CheckpointError.code, f"{type(error).__name__}: {error}", ""]


def _raise_if(failed: dict[int, list[str]]) -> None:
    if not failed:
        return
    kind = DiskFullError if any(f[1] == ErrorCode.DISK_FULL for f in failed.values()) else CheckpointError
    # List ranks with a full disk first: the other failures may be secondary.
    order = sorted(failed, key=lambda rank: (failed[rank][1] != ErrorCode.DISK_FULL, rank))
    _, code, _, hint = failed[order[0]]
    raise kind("; ".join(f"rank {rank}: {failed[rank][2]}" for rank in order), hint, code=code, failed_ranks=failed)
