"""Finds out which frozen shards a resume could read back from the files that `from_pretrained` has loaded.

A save need not hold those. Reading a whole base model takes long, so at first only each shard's *head*, its first few
elements, is compared. A background thread compares the rest.
"""

import threading
from collections.abc import Callable, Collection

from zrun.state.components.base_models import find_model_files, is_quantized
from zrun.state.components.train_state import TrainState
from zrun.state.disk.background import BackgroundTask
from zrun.state.tensors.frozen_sources import FrozenShard, ModelFiles, stamp_files
from zrun.watch.objects.shards import Shard


class FileComparison:
    """Sorts the keys of some shards into three sets. The thread moves them from `uncompared_keys` to one of the others.

    Weights that `from_pretrained` has quantized cannot be compared. They count as found, and are in none of the sets.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.shards: dict[str, FrozenShard] = {}
        """The checksum and the shape of each shard, by its key."""
        self.uncompared_keys: set[str] = set()
        """The head is in the files, and the rest is unknown."""
        self.keys_in_files: set[str] = set()
        """The whole shard is in the files."""
        self.not_in_files: set[str] = set()
        """The shard differs from the files, or could not be compared with them. A save must hold it."""

        self.files = ModelFiles(())
        self.file_sizes_and_mtimes: dict[str, list[int]] = {}
        """They are taken before the comparison, so that any later change of a file shows."""
        self.thread = BackgroundTask("zrun-base-model")
        self._cancelled = threading.Event()
        self._warn = warn

    def start(self, train_state: TrainState, shards: dict[str, FrozenShard], as_set_up: Collection[Shard]) -> None:
        """Begin to look for `shards` in the files.

        `as_set_up` lists the shards that are still as the script has built them, unchanged by any restore.
        """
        self.shards = shards
        self.not_in_files = set(shards)
        try:
            self._search_files(train_state, as_set_up)
        except Exception as error:  # raising here would leave the other ranks waiting for this one
            self._warn(
                f"the base model's files could not be compared with its weights: {type(error).__name__}: {error}"
            )
            self.not_in_files = set(shards)

    def _search_files(self, train_state: TrainState, as_set_up: Collection[Shard]) -> None:
        """Find the shards that the base model's files may have, and start comparing them in the background."""
        models = train_state.module_indexes()
        self.files = ModelFiles(find_model_files(models.values()))
        self.file_sizes_and_mtimes = stamp_files(self.files.paths)

        # A restarted script quantizes the same files again, so those weights count as found without a comparison.
        quantized = {name for name, model in models.items() if is_quantized(model) and find_model_files([model])}
        parameters = train_state.parameters()
        for shard in as_set_up:
            # The names `model/fc.weight` and `custom/model/...` both belong to the component `model`.
            component = shard.name.removeprefix("custom/").partition("/")[0]
            if component in quantized and _is_from_quantization(shard, parameters):
                self.not_in_files.discard(shard.key)

        same_head = {key for key in self.not_in_files if self.files.may_have(self.shards[key])}
        self.not_in_files -= same_head
        self.uncompared_keys = same_head
        # The largest shards are usually embeddings, which scripts change most often. So a difference is found early.
        largest_first = sorted(same_head, key=lambda key: -self.shards[key].bytes)
        if same_head:
            self.thread.start(lambda: self._compare(largest_first))

    def _compare(self, keys: list[str]) -> None:
        """Compare whole shards, in the background. A script may have changed a part, such as the rows of new tokens."""
        for key in keys:
            if self._cancelled.is_set():
                return
            try:
                # `read` returns a tensor only if its checksum equals the shard's.
                is_equal = self.files.read(self.shards[key]) is not None
            except (MemoryError, RuntimeError):
                is_equal = False
            if is_equal:
                self.keys_in_files.add(key)
            else:
                self.not_in_files.add(key)
            self.uncompared_keys.discard(key)

    def ids_in_files(self) -> list[str]:
        """Return the checksums of the shards that were found so far. Any thread may call it."""
        # Read `uncompared_keys` first. Otherwise a key that the thread moves meanwhile could be missed in both sets.
        not_found = set(self.uncompared_keys)
        not_found |= self.not_in_files
        return [shard.content_id for key, shard in self.shards.items() if key not in not_found]

    def cancel(self) -> None:
        self._cancelled.set()


def _is_from_quantization(shard: Shard, parameters: Collection[str]) -> bool:
    """Whether it is a quantized weight, or one of its scales. These have no equal in an unquantized file."""
    # A tensor subclass is saved as its inner tensors, with names like `model/fc.weight/scale`.
    is_inner_tensor = "/" in shard.name.rpartition(".")[2]
    is_integer_weight = shard.name in parameters and not shard.local.is_floating_point()
    # A quantized layer may also override `state_dict` to add its scales, which are then saved under `custom/`.
    is_added_by_layer = shard.name.startswith("custom/")
    return is_added_by_layer or is_inner_tensor or is_integer_weight
