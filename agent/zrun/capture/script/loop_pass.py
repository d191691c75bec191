"""The record of one pass over a DataLoader, which passes.py attaches to torch's iterator.

A resume skips the earlier batches without loading them, and loads only the last few again. But a loop's header may wrap
the loader in `enumerate`, tqdm or a prefetcher, which must count the skipped batches too. So a restored pass first
*serves* as many batches as had been read, with one batch standing in for all that were skipped.

For example, a pass that was saved after 40 batches keeps up to three reloaded ones. With batches 38 to 40, it serves
batch 38 for the first 38 reads, and then 39 and 40. It is then *in place*, and once the resume has ended the serving,
it reads batch 41. The script trains on none of the served batches, because the loop skips its body meanwhile.
"""

from collections import deque
from types import CodeType
from typing import Any

from zrun.capture.script.loader_settings import stream_integers_of
from zrun.state.loaders.reading import EpochReader
from zrun.watch.objects.global_states import GlobalStates


class StandIns:
    """Serves `count` batches, of which it has only the `recent` ones. Any further read gets the last again."""

    def __init__(self, count: int, recent: deque[Any]) -> None:
        self.unserved_count = count
        self.recent_batches = recent

    def serve(self) -> Any:
        batch = self.recent_batches[0]
        self.unserved_count = max(0, self.unserved_count - 1)
        later_batches = len(self.recent_batches) - 1
        # Repeat the oldest batch until the later ones suffice for the remaining reads. Never drop the last.
        if later_batches > 0 and later_batches >= self.unserved_count:
            self.recent_batches.popleft()
        return batch


class LoopPass:
    """One pass over a loader, from `iter(loader)` on."""

    def __init__(self, reader: EpochReader, loader: Any) -> None:
        self.loader = loader
        self.reader: EpochReader | None = reader
        """The pass's reader, or None once the pass has ended."""
        self.rng_before_first_read: dict[str, Any] | GlobalStates | None = None
        """The random generators' states before the first batch. Without workers, that is when the sampler shuffles."""
        self.initial_stream_integers = stream_integers_of(loader)
        """An IterableDataset's integer attributes before the pass, such as an `epoch` by which it shuffles."""
        self.fixed_loader_settings: dict[str, Any] | None = None
        """The loader's settings after the first batch, which must not change during the pass."""
        self.last_read_stack: list[tuple[CodeType, int]] = []
        """The lines on the stack at its latest read. They show which of the script's loops reads this pass."""

        self.saved_pass_index: int | None = None
        """The index of the saved pass that it continues, or None for a new pass."""
        self.replacement_iterator: Any = None
        """The iterator that does the reading, if a resume has had to create another."""
        self.stand_ins: StandIns | None = None
        """What a restored pass serves instead of reading, until `Passes.stop_serving_stand_ins`."""

    @property
    def has_ended(self) -> bool:
        return self.reader is None

    @property
    def is_in_place(self) -> bool:
        return self.stand_ins is None or not self.stand_ins.unserved_count

    def is_read_at(self, code: CodeType, lines: range) -> bool:
        return any(caller is code and line in lines for caller, line in self.last_read_stack)
