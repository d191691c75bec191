"""Decides which frozen shards a checkpoint or a snapshot omits, so that under LoRA they cost only the trained state.

A *content id* is a shard's checksum, and its *head* is its first few elements. *The files* are the safetensors files
that `from_pretrained` has loaded, and *the store* is a folder beside the checkpoints.

A shard is omitted only if its checksum is still the one from the start of the training, and a resume can get it back:

    in the files    It equals a tensor in the base model's files. At first only its head is compared, and a background
                    thread compares the rest. Weights that `from_pretrained` has quantized count without a comparison.
    in the store    Any other shard is written once to `.zrun/frozen`, during the first steps.
    on its way      A stop has come before the comparison is complete. Or it has come before the store is, and the model
                    has no files that tell which shards are random. The small checkpoint goes first, and the exit
                    waits for the rest until half of the stop's time is gone.

Everything else is saved as usual. The checkpoint has the content id of each omitted shard. A load keeps the value that
the script has built if that has the same id, takes it from the store or the files if not, and otherwise is refused.

A snapshot omits less, so that a restart depends on nothing that may pass: only what was read back whole from files that
the script has not written itself.

Of the ranks that hold a shard, one is its *owner*. It does the above, and tells the others what must not be omitted.

`requires_grad=False` alone does not show that a restarted script builds the same tensor: it may be unseeded, or change
through `.data`. Always storing the base model would be simpler, but puts 14 GB for a 7B model into a home directory. At
a stop the small checkpoint goes first, because waiting for the store could lose both.
"""

import atexit
import threading
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import torch

from zrun.core.errors import CheckpointError
from zrun.core.ipc.snapshots import FrozenNote
from zrun.core.storage.factory import get_storage
from zrun.core.strings.formatting import format_size
from zrun.state.components.base_models import find_model_files, is_quantized, may_be_rewritten
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import CapturedState
from zrun.state.disk.background import BackgroundTask
from zrun.state.disk.frozen_writer import FrozenWriter
from zrun.state.tensors.frozen_sources import FrozenShard, ModelFiles, StoredShards, content_ids, stamp_files
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus

_SMALLEST_SHARD: Final = 4 << 10
"""A smaller one is cheaper to save than to look up."""
_ROOM_IN_STORES: Final = 3
"""Nothing is stored unless the disk has this multiple free, so that the script's own saves still fit."""
_COMPARING_S: Final = 0.5
"""How long a save waits for the comparison with the files. This is enough for a small model's to finish."""
_CLOSING_S: Final = 10.0


class SavePlan(NamedTuple):
    """Whether a save may omit frozen tensors. For `stop_by`, see `FrozenTensors.omitted`."""

    omit_frozen: bool
    stop_by: float | None = None


COMPLETE: Final = SavePlan(omit_frozen=False)


class FrozenTensors:
    """The frozen shards of one training on one rank. Call the methods on the training thread, in this order:

        (constructor)                   once the script has set up, before any restore
        begin                           before the first step
        step_done, omitted              between steps
        is_settled, omitted_in_memory   likewise
        close

    `store` is None if nothing may be stored. `writers` are the ranks that can reach it, if not all can. Errors never
    reach the script: the shards are then saved with each checkpoint.

    The sets below hold the state of each owned shard, which decides who may omit it:

        state               meaning                                           omitted by
        `_uncompared`       its head is in the files; the rest is unknown     a stop's checkpoint
        `_read_back`        the comparing thread has found all of it there    checkpoints and snapshots
        `_not_in_files`     its head or its rest differs from the files, and
          `_unstored()`     ... `step_done` has yet to store it               a stop's checkpoint, if `_may_be_rebuilt`
          `_writer.stored`  ... it is in the store                            checkpoints
          `_changed`        ... it was modified before it could be stored     nothing
        in no set           `from_pretrained` has quantized it                checkpoints
    """

    def __init__(
        self,
        train_state: TrainState,
        consensus: Consensus,
        store: Path | None,
        warn: Callable[[str], None],
        writers: range | None = None,
    ) -> None:
        self._train_state = train_state
        self._consensus = consensus
        self._store = store
        self._warn = warn
        self._writers = writers

        self.files = ModelFiles(())
        self.bytes = 0
        """The size of what all ranks together expect to omit."""
        self._names: list[str] = []
        self._stamps: dict[str, list[int]] = {}
        """The size and modification time of each file, before the comparison."""

        self._initial_shards: dict[str, FrozenShard] = {}
        """This rank's frozen shards at the start of the training. Here and below, a shard's key is `Shard.key`."""
        self._owned: dict[str, FrozenShard] = {}
        self._replicated: set[str] = set()
        """The shards that other ranks hold too."""
        self._uncompared: set[str] = set()
        self._not_in_files: set[str] = set()
        """The owned shards that the files lack. The comparing thread adds to it."""
        self._read_back: set[str] = set()
        """The owned shards that the comparing thread has found in the files."""
        self._omittable_in_memory: set[str] | None = None
        """What a snapshot may omit, of all this rank's shards. None until every rank has ended its comparison."""
        self._changed: set[FrozenShard] = set()

        self._writer: FrozenWriter | None = None
        self._comparing = BackgroundTask("zrun-base-model")
        self._closed = threading.Event()
        self._may_be_rebuilt: set[str] = set()
        """For a model without files: the shards that come from the script's set-up, and that it may build again."""
        self._stop_by: float | None = None
        """Set once a checkpoint has omitted shards that are on their way: until when the exit waits for them."""
        self._built_shards = self._identify()[1]
        """The frozen shards as the script has built them, before any restore."""

    def begin(self, *, restored: bool, from_scratch: bool) -> None:
        """Find the owners, and start comparing with the files. Collective.

        Args:
            restored: zrun has loaded a state since the constructor.
            from_scratch: Nothing was loaded before the constructor that a restarted script would not load.

        """
        shards, initial_shards = self._identify(None if restored else self._built_shards)
        try:
            # The ranks find their equal shards. `writes` has the indices of those that this rank would write, and so
            # owns. `equal` has the holders of each shard. No weights are named, so no divergence is reported.
            replicas = Replicas(self._consensus, lambda _: None, self._writers).compare(shards, ())
        except CheckpointError:  # on every rank
            return

        self._owned = {shards[index].key: initial_shards[shards[index].key] for index in replicas.writes}
        self._replicated = {shard.key for shard, equal in zip(shards, replicas.equal, strict=True) if len(equal) > 1}
        untouched_by_restore = {key for key, shard in initial_shards.items() if self._built_shards.get(key) == shard}
        self._not_in_files = set(self._owned)
        try:
            self._search_files([shard for shard in shards if shard.key in untouched_by_restore])
        except Exception as error:  # the other ranks are waiting
            self._warn(
                f"the base model's files could not be compared with its weights: {type(error).__name__}: {error}"
            )
            self._not_in_files = set(self._owned)
        if from_scratch and not self.files.paths:
            self._may_be_rebuilt = untouched_by_restore

        self._open_store()
        owned_bytes = sum(self._consensus.numbers(sum(shard.bytes for shard in self._owned.values())))
        unstored_bytes = sum(self._consensus.numbers(self._size_of(self._unstored())))
        self.bytes = owned_bytes if self._check_room(unstored_bytes) else owned_bytes - unstored_bytes
        self._initial_shards = initial_shards
        self._names = sorted({shard.name for shard in shards})
        atexit.register(self._at_exit)

    def step_done(self) -> None:
        """Start storing the next batch, if the previous one is written."""
        writer = self._writer
        if writer is None or not writer.is_idle or not (keys := self._unstored()):
            return
        try:
            live = self._pair_with_tensors(keys)
            # A shard that is no longer among the frozen ones counts as changed too.
            self._changed |= {self._owned[key] for key in keys} - {shard for shard, _ in live}
            self._changed.update(writer.write_batch(live))
        except (CheckpointError, MemoryError, RuntimeError) as error:
            writer.failed = f"{type(error).__name__}: {error}"

    def omitted(self, state: CapturedState, stop_by: float | None) -> dict[int, str]:
        """Return the content ids of the shards that this rank need not write, by index. Collective.

        `stop_by` is given for a stop's save: the Unix time until which the store may be completed after it.
        """
        writer = self._writer
        if writer is not None:
            writer.forget_deleted()
        self._comparing.wait(_COMPARING_S)
        uncompared = set(self._uncompared)  # first, because the comparison moves keys from here to the unstored ones
        unstored = self._unstored()
        on_their_way = set() if stop_by is None else uncompared - unstored
        if stop_by is not None and writer is not None and not writer.failed:
            on_their_way |= unstored & self._may_be_rebuilt
        must_save = (uncompared | unstored) - on_their_way
        must_save |= {key for key, shard in self._owned.items() if shard in self._changed}
        # Only the owner knows a shard's state, but another holder may be the one to write it. So the ranks pool their
        # keys. `distinct` returns each different list once, as the first item of a pair.
        needs_of_ranks = self._consensus.distinct(sorted(must_save & self._replicated))
        must_save.update(key for keys, _ in needs_of_ranks for key in keys)
        if on_their_way and writer is not None:
            self._stop_by = stop_by

        assigned_to_rank = {index: state.shards[index] for index in state.replicas.writes}
        omittable = {
            index: shard
            for index, shard in assigned_to_rank.items()
            if shard.key in self._initial_shards and shard.key not in must_save
        }
        return self._unchanged(omittable)

    def is_settled(self) -> bool:
        """Return whether the ranks know what a snapshot may omit. Collective until they do."""
        if self._omittable_in_memory is not None:
            return True
        if self._consensus.on_any_rank(self._comparing.busy):
            return False
        self._omittable_in_memory = set()
        if not self._consensus.on_any_rank(any(map(may_be_rewritten, self.files.paths))):
            must_save = self._owned.keys() - self._read_back
            needs_of_ranks = self._consensus.distinct(sorted(must_save & self._replicated))
            self._omittable_in_memory = (
                self._initial_shards.keys() - must_save - {key for keys, _ in needs_of_ranks for key in keys}
            )
        return True

    def omitted_in_memory(self, shards: Mapping[int, Shard]) -> dict[int, str]:
        """Return the content ids of those `shards` that a snapshot need not hold. There are none until `is_settled`."""
        if self._omittable_in_memory is None:
            return {}
        chosen = {index: shard for index, shard in shards.items() if shard.key in self._omittable_in_memory}
        omitted = self._unchanged(chosen)
        self._omittable_in_memory -= {shard.key for index, shard in chosen.items() if index not in omitted}
        return omitted

    def _unchanged(self, chosen: Mapping[int, Shard]) -> dict[int, str]:
        """Return the content ids of those `chosen` shards that have not changed since the training began."""
        try:
            now = _describe(chosen.values())
        except (CheckpointError, MemoryError, RuntimeError):
            return {}
        return {
            index: now[shard.key].content_id
            for index, shard in chosen.items()
            if now[shard.key] == self._initial_shards[shard.key]
        }

    def note(self) -> FrozenNote:
        """Return the findings so far, for zrun.state.snapshot.omission. Any thread may call it."""
        unsure = set(self._uncompared)  # first, because the comparison moves keys from here to `_not_in_files`
        unsure |= self._not_in_files
        in_files = [shard.content_id for key, shard in self._owned.items() if key not in unsure]
        return {"names": self._names, "found": in_files, "files": self._stamps}

    def save_ended(self) -> None:
        """After a stop's checkpoint is committed, start storing what it has omitted."""
        if self._stop_by is None or self._writer is None:
            return

        def unstored() -> list[tuple[FrozenShard, torch.Tensor]]:
            self._comparing.wait()
            wanted = {self._owned[key] for key in self._unstored()}
            return [pair for pair in live if pair[0] in wanted]

        try:
            live = self._pair_with_tensors(set(self._uncompared) | self._unstored())
            self._writer.write_rest(unstored)
        except (CheckpointError, RuntimeError) as error:
            self._writer.failed = f"{type(error).__name__}: {error}"

    def wait(self) -> None:
        """Wait for the comparison with the files, and for the writes that were started."""
        self._comparing.wait()
        if self._writer is not None:
            self._writer.wait()

    def close(self) -> None:
        """Stop comparing and storing, unless a stop's checkpoint still needs the store."""
        if self._stop_by is not None:
            return
        atexit.unregister(self._at_exit)
        self._closed.set()
        if self._writer is not None:
            self._writer.cancel()
        self._comparing.wait(_CLOSING_S)

    def _at_exit(self) -> None:
        writer = self._writer
        if self._stop_by is not None and writer is not None:
            writer.wait(max(0.0, self._stop_by - time.time()))
            if size := self._size_of(self._unstored()):
                self._warn(
                    f"{format_size(size)} of frozen weights could not be stored "
                    f"{f'({writer.failed})' if writer.failed else 'in time'}, so the checkpoint has only their "
                    "checksums. The resume checks that the script builds the same ones"
                )
        self._stop_by = None
        self.close()

    def _identify(self, known: dict[str, FrozenShard] | None = None) -> tuple[list[Shard], dict[str, FrozenShard]]:
        """Return the frozen shards that are large enough, and their descriptions by key, unless those are `known`."""
        try:
            shards = [shard for shard in self._train_state.frozen_shards() if shard.bytes >= _SMALLEST_SHARD]
            if known is None:
                return shards, _describe(shards)
            return [shard for shard in shards if shard.key in known], known
        except Exception:  # a capture meets the same error, and reports it
            return [], {}

    def _search_files(self, as_set_up: Collection[Shard]) -> None:
        """Find the shards that the base model's files may have, and start comparing them in the background."""
        models = self._train_state.indexes()
        self.files = ModelFiles(find_model_files(models.values()))
        self._stamps = stamp_files(self.files.paths)
        quantized = {name for name, model in models.items() if is_quantized(model) and find_model_files([model])}
        parameters = self._train_state.parameters()
        # Quantized weights cannot be compared with the files, so they count as found there.
        for shard in as_set_up:
            component = shard.name.removeprefix("custom/").partition("/")[0]
            if component in quantized and _is_packed(shard, parameters):
                self._not_in_files.discard(shard.key)
        same_head = {key for key in self._not_in_files if self.files.may_have(self._owned[key])}
        self._not_in_files -= same_head
        self._uncompared = same_head
        largest_first = sorted(same_head, key=lambda key: -self._owned[key].bytes)  # embeddings are changed most often
        if same_head:
            self._comparing.start(lambda: self._compare(largest_first))

    def _compare(self, keys: list[str]) -> None:
        """Compare whole shards, in the background. A script may have changed a part, such as the rows of new tokens."""
        for key in keys:
            if self._closed.is_set():
                return
            try:
                is_equal = self.files.read(self._owned[key]) is not None
            except (MemoryError, RuntimeError):
                is_equal = False
            if is_equal:
                self._read_back.add(key)
            else:
                self._not_in_files.add(key)
            self._uncompared.discard(key)

    def _open_store(self) -> None:
        """Adopt what earlier attempts have stored."""
        if self._store is None:
            return
        self._writer = FrozenWriter(self._store, self._consensus.rank)
        earlier = StoredShards(self._store, self._consensus.rank)
        for key in list(self._not_in_files):
            if (path := earlier.locate(self._owned[key])) is not None:
                self._writer.stored[self._owned[key].content_id] = path

    def _check_room(self, needed: int) -> bool:
        """Return whether `needed` bytes may be stored, and fail the writer if not."""
        if self._writer is None or self._store is None:
            return False
        if 0 <= get_storage(self._store).free_bytes(self._store) < _ROOM_IN_STORES * needed:
            self._writer.failed = "the disk has too little room"
        return not self._writer.failed

    def _size_of(self, keys: Collection[str]) -> int:
        return sum(self._owned[key].bytes for key in keys)

    def _unstored(self) -> set[str]:
        """The owned shards that are unchanged as far as is known, and neither in the files nor in the store."""
        stored = self._writer.stored if self._writer is not None else {}
        shards = {key: self._owned[key] for key in list(self._not_in_files)}
        return {key for key, shard in shards.items() if shard.content_id not in stored and shard not in self._changed}

    def _pair_with_tensors(self, keys: Collection[str]) -> list[tuple[FrozenShard, torch.Tensor]]:
        """Pair the description of each owned shard in `keys` with the script's tensor, if that is still frozen."""
        return [
            (self._owned[shard.key], shard.local) for shard in self._train_state.frozen_shards() if shard.key in keys
        ]


def frozen_bytes(train_state: TrainState) -> int:
    """Return the size of the whole parameters that are frozen, or 0 if they are the smaller part of the models."""
    trained = 0
    frozen = 0
    for model in train_state.indexes().values():
        for tensor in (*model.parameters.values(), *model.buffers.values()):
            if not torch.nn.parameter.is_lazy(tensor):
                shape, dtype = model.describe(tensor)
                size = torch.Size(shape).numel() * dtype.itemsize
                if tensor.requires_grad:
                    trained += size
                else:
                    frozen += size
    return frozen if frozen >= trained else 0


def _describe(shards: Collection[Shard]) -> dict[str, FrozenShard]:
    ids = content_ids([shard.local for shard in shards])
    return {
        shard.key: FrozenShard(content_id, shard.local.dtype, shard.shape, shard.offsets, tuple(shard.local.shape))
        for shard, content_id in zip(shards, ids, strict=True)
    }


def _is_packed(shard: Shard, parameters: Collection[str]) -> bool:
    """Whether it is a quantized weight, or one of its scales. These have no equal in an unquantized file."""
    is_inner = "/" in shard.name.rpartition(".")[2]
    is_integer_weight = shard.name in parameters and not shard.local.is_floating_point()
    return shard.name.startswith("custom/") or is_inner or is_integer_weight
