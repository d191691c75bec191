"""Decides which frozen shards a checkpoint or a snapshot omits, so that under LoRA they cost only the trained state.

A shard is omitted only if its checksum, or *content id*, is still the one from the start of the training, and a resume
can get it back. Usually it is in the files that `from_pretrained` has loaded, which FileComparison checks in the
background. Otherwise FrozenStorage writes it once to the *store*, `.zrun/frozen`, during the first steps.

`requires_grad=False` alone does not show that a restarted script builds the same tensor: it may be unseeded, or change
through `.data`. Always storing the base model would be simpler, but puts 14 GB for a 7B model into a home directory.
"""

import atexit
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import torch

from zrun.core.errors import CheckpointError
from zrun.core.ipc.snapshots import FrozenNote
from zrun.core.strings.formatting import format_size
from zrun.state.components.base_models import may_be_rewritten
from zrun.state.components.replicas import Replicas
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import CapturedState
from zrun.state.disk.frozen_comparison import FileComparison
from zrun.state.disk.frozen_storage import FrozenStorage
from zrun.state.tensors.frozen_sources import FrozenShard, ModelFiles, content_ids
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus

_SMALLEST_SHARD: Final = 4 << 10
"""A smaller one is cheaper to save than to look up."""
_COMPARING_S: Final = 0.5
"""How long a save waits for the comparison with the files. This is enough for a small model's to finish."""
_CLOSING_S: Final = 10.0


class SavePlan(NamedTuple):
    """Whether a save may omit frozen tensors. In a stop, the exit waits for the store until the Unix time `stop_by`."""

    omit_frozen: bool
    stop_by: float | None = None


COMPLETE: Final = SavePlan(omit_frozen=False)


class FrozenTensors:
    """The frozen shards of one training on one rank. Call the methods on the training thread, in this order:

        (constructor)                   once the script has set up, before any restore
        begin                           before the first step
        step_done, omitted_content_ids  between steps
        is_settled, omitted_in_memory   likewise
        close

    `store` is None if nothing may be stored. `writers` are the ranks that can reach it, if not all can. Errors never
    reach the script: the shards are then saved with each checkpoint.

    Of the ranks that hold a shard, one is its *owner*. Only that one compares it with the files, and stores it.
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
        self._warn = warn
        self._ranks_reaching_store = writers

        self._file_comparison = FileComparison(warn)
        self._storage = FrozenStorage(train_state, self._file_comparison, store)
        self.step_done = self._storage.store_next_batch

        self.bytes = 0
        """The size of what all ranks together expect to omit."""
        self._names: list[str] = []
        """The names of the frozen tensors."""
        self._initial_shards: dict[str, FrozenShard] = {}
        """This rank's frozen shards at the start of the training. Here and below, a shard's key is `Shard.key`."""
        self._replicated_keys: set[str] = set()
        """The shards that other ranks hold too."""
        _, self._built_shards = self._identify()
        """The frozen shards as the script has built them, before any restore."""
        self._omittable_in_memory: set[str] | None = None
        """What a snapshot may omit, of all this rank's shards. None until every rank has ended its comparison."""

        # These two matter only if the job stops before the comparison or the store is complete.
        self._may_be_rebuilt: set[str] = set()
        """For a model without files: the shards that come from the script's set-up, and that it may build again."""
        self._stop_by: float | None = None
        """The Unix time until which the exit waits for the store, if a checkpoint counts on that."""

    @property
    def files(self) -> ModelFiles:
        return self._file_comparison.files

    # Before the first step

    def _identify(self, known: dict[str, FrozenShard] | None = None) -> tuple[list[Shard], dict[str, FrozenShard]]:
        """Return the frozen shards that are large enough, and by key the content id, dtype and shape of each.

        Computing the ids reads all the data. To avoid that, pass an earlier result that is still valid as `known`.
        """
        try:
            shards = [shard for shard in self._train_state.frozen_shards() if shard.bytes >= _SMALLEST_SHARD]
            if known is None:
                return shards, _describe(shards)
            return [shard for shard in shards if shard.key in known], known
        except Exception:  # nothing is omitted then; the next save meets the same error, and reports it
            return [], {}

    def begin(self, *, restored: bool, from_scratch: bool) -> None:
        """Find the owners, and start comparing with the files. Collective.

        Args:
            restored: zrun has loaded a state since the constructor.
            from_scratch: The tensors that the constructor saw came only from code that a restarted script runs again.

        """
        # Without a restore, the constructor's checksums are still valid.
        shards, initial_shards = self._identify(None if restored else self._built_shards)
        try:
            # The ranks find out which of their shards are equal. The callback would report weights that have diverged,
            # but `()` names no weights to check.
            replicas = Replicas(self._consensus, lambda _: None, self._ranks_reaching_store).compare(shards, ())
        except CheckpointError:  # on every rank
            return  # `_initial_shards` stays empty, so nothing is ever omitted

        # A shard's owner is the rank that would write it to a checkpoint.
        owned = {shards[index].key: initial_shards[shards[index].key] for index in replicas.shards_to_write}
        self._replicated_keys = {
            shard.key for shard, equal in zip(shards, replicas.equal_ranks, strict=True) if len(equal) > 1
        }

        untouched_by_restore = {key for key, shard in initial_shards.items() if self._built_shards.get(key) == shard}
        as_set_up = [shard for shard in shards if shard.key in untouched_by_restore]
        self._file_comparison.start(self._train_state, owned, as_set_up)
        if from_scratch and not self.files.paths:
            self._may_be_rebuilt = untouched_by_restore

        self._storage.open(self._consensus.rank)
        self.bytes = self._expected_savings(owned.values())
        self._initial_shards = initial_shards
        self._names = sorted({shard.name for shard in shards})
        atexit.register(self._at_exit)

    def _expected_savings(self, owned: Collection[FrozenShard]) -> int:
        """Return how many bytes all ranks together can omit. Collective."""
        owned_bytes = sum(self._consensus.gather_integers(sum(shard.bytes for shard in owned)))
        unstored_bytes = sum(self._consensus.gather_integers(self._storage.unstored_bytes()))
        # If the store has no room, what it lacks must go into each checkpoint.
        return owned_bytes if self._storage.check_room(unstored_bytes) else owned_bytes - unstored_bytes

    # Checkpoints

    def omitted_content_ids(self, state: CapturedState, stop_by: float | None) -> dict[int, str]:
        """Return the content ids of the shards that this rank need not write, by index. Collective.

        The checkpoint holds these ids instead of the data. A load keeps the value that the script has built if that has
        the same id, takes it from the store or the files if not, and otherwise is refused.

        `stop_by` is given for a stop's save: the Unix time until which the store may be completed after it.
        """
        must_save = self._keys_to_save(stop_by)
        assigned_to_rank = {index: state.shards[index] for index in state.replica_comparison.shards_to_write}
        omittable = {
            index: shard
            for index, shard in assigned_to_rank.items()
            if shard.key in self._initial_shards and shard.key not in must_save
        }
        return self._unchanged(omittable)

    def _keys_to_save(self, stop_by: float | None) -> set[str]:
        """Return the frozen shards that a resume cannot count on getting from elsewhere. Collective."""
        writer = self._storage.writer
        if writer is not None:
            writer.forget_deleted()
        self._file_comparison.thread.wait(_COMPARING_S)

        # `uncompared` shards begin like a tensor in the files, but the rest is still unchecked. `unstored` ones are in
        # neither the files nor the store. The comparison's thread may move a key from the first set to the second, so
        # reading them in this order misses none.
        uncompared = set(self._file_comparison.uncompared_keys)
        unstored = self._storage.unstored_keys()

        # Both kinds must normally be saved. Only a stop, which is short of time, counts on getting some of them later.
        expected_later = set() if stop_by is None else self._expected_later(uncompared, unstored)
        unrecoverable = (uncompared | unstored) - expected_later
        must_save = self._add_keys_of_other_owners(unrecoverable | self._storage.changed_keys())
        if expected_later and writer is not None:
            self._stop_by = stop_by
        return must_save

    def _add_keys_of_other_owners(self, must_save: set[str]) -> set[str]:
        """Pool the ranks' keys. Only its owner knows that a shard must be saved, but another holder may write it."""
        lists_of_ranks = self._consensus.gather_distinct(sorted(must_save & self._replicated_keys))
        return must_save | {key for keys, _rank in lists_of_ranks for key in keys}

    def _unchanged(self, chosen: Mapping[int, Shard]) -> dict[int, str]:
        """Return the content ids of those `chosen` shards that have not changed since the training began."""
        try:
            current_shards = _describe(chosen.values())
        except (CheckpointError, MemoryError, RuntimeError):
            return {}  # without checksums, all of them are saved
        return {
            index: current_shards[shard.key].content_id
            for index, shard in chosen.items()
            if current_shards[shard.key] == self._initial_shards[shard.key]
        }

    # Snapshots

    def is_settled(self) -> bool:
        """Work out what a snapshot may omit, and return False if a rank is still comparing. Collective until then.

        A snapshot omits less than a checkpoint: only shards that were read back whole from the model's files. It omits
        nothing if the script may have written those files itself, because a restart could write other weights there.
        """
        if self._omittable_in_memory is not None:
            return True
        if self._consensus.on_any_rank(self._file_comparison.thread.busy):
            return False

        self._omittable_in_memory = set()
        if not self._consensus.on_any_rank(any(map(may_be_rewritten, self.files.paths))):
            must_save = self._add_keys_of_other_owners(
                self._file_comparison.shards.keys() - self._file_comparison.keys_in_files
            )
            self._omittable_in_memory = self._initial_shards.keys() - must_save
        return True

    def omitted_in_memory(self, shards: Mapping[int, Shard]) -> dict[int, str]:
        """Return the content ids of those `shards` that a snapshot need not hold. There are none until `is_settled`."""
        if self._omittable_in_memory is None:
            return {}
        chosen = {index: shard for index, shard in shards.items() if shard.key in self._omittable_in_memory}
        omitted = self._unchanged(chosen)
        # A shard that has changed is saved from now on, without another checksum.
        self._omittable_in_memory -= {shard.key for index, shard in chosen.items() if index not in omitted}
        return omitted

    def note(self) -> FrozenNote:
        """Return the findings so far, for zrun.state.snapshot.omission. Any thread may call it.

        They are the frozen tensors' names, the content ids found in the files, and the files' sizes and mtimes.
        """
        in_files = self._file_comparison.ids_in_files()
        return {"names": self._names, "found": in_files, "files": self._file_comparison.file_sizes_and_mtimes}

    # A stop before the comparison or the store is complete
    #
    # Say that a job is preempted in its first minute. Writing the base model might take longer than the grace period.
    # So the small checkpoint is written first, then the store is completed, and the exit waits for that if it can.

    def _expected_later(self, uncompared: set[str], unstored: set[str]) -> set[str]:
        """Return the shards that a stop's checkpoint omits, because a resume is likely to have them in any case."""
        probably_in_files = uncompared - unstored
        writer = self._storage.writer
        if writer is None or writer.failure_reason:
            return probably_in_files
        # The store may still get these before the exit. If it does not, the restarted script may build the same values.
        return probably_in_files | (unstored & self._may_be_rebuilt)

    def save_ended(self) -> None:
        """After a stop's checkpoint is committed, start storing what it has omitted."""
        if self._stop_by is not None:
            self._storage.store_rest()

    def _at_exit(self) -> None:
        """Give the store the time that the stop allows, warn if that was not enough, and close."""
        writer = self._storage.writer
        if self._stop_by is not None and writer is not None:
            writer.wait(max(0.0, self._stop_by - time.time()))
            if size := self._storage.unstored_bytes():
                self._warn(
                    f"{format_size(size)} of frozen weights could not be stored "
                    f"{f'({writer.failure_reason})' if writer.failure_reason else 'in time'}, so the checkpoint has "
                    "only their checksums. The resume checks that the script builds the same ones"
                )
        self._stop_by = None
        self.close()

    # The end of the training

    def wait(self) -> None:
        """Wait for the comparison with the files, and for the writes that were started."""
        self._file_comparison.thread.wait()
        if self._storage.writer is not None:
            self._storage.writer.wait()

    def close(self) -> None:
        """Stop comparing and storing, unless a stop's checkpoint still needs the store."""
        if self._stop_by is not None:
            return
        atexit.unregister(self._at_exit)
        self._file_comparison.cancel()
        if self._storage.writer is not None:
            self._storage.writer.cancel()
        self._file_comparison.thread.wait(_CLOSING_S)


def frozen_bytes(train_state: TrainState) -> int:
    """Return the size of the whole parameters that are frozen, or 0 if they are the smaller part of the models."""
    trained = 0
    frozen = 0
    for model in train_state.module_indexes().values():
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
