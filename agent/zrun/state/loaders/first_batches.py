"""Tells from a stream's first batches that reading it again cannot lead to the saved position.

A stream that cannot seek is read again from its start, which may take long. If it shuffles without a seed, that time is
wasted. So a resume compares the first few batches with the earlier ones, and may then give up.
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final

from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.loaders.loader_workers import base_of
from zrun.state.loaders.sources import is_stream
from zrun.watch.guard import Guard
from zrun.watch.objects import digests
from zrun.watch.rank.context import current_rank

COMPARED_BATCHES: Final = 8
_MAX_FIELDS: Final = 16
"""Only so many of a batch's fields are compared. A field is a leaf of the batch, such as the tensor of labels."""

OTHER_ORDER: Final = FoundRisk(
    Risk.BATCH_DIFFERS,
    "after the resume, the stream begins with other batches than before, so zrun did not read up to the saved "
    "position, and the training continues near the stream's start",
    "That is harmless if the stream draws its samples at random. Otherwise samples are repeated: seed its shuffles "
    "and its augmentation, or give it a state_dict().",
)


class FirstBatches:
    """The digests of each field of a pass's first batches, such as the inputs and the labels.

    A pass over the data calls `add` for each batch. A resumed pass loads the earlier attempt's digests, reads the first
    COMPARED_BATCHES again, and then asks `have_other_order`.

    Nothing is recorded unless one of the `loaders` is over a stream, and all deliver their batches in order.
    """

    def __init__(self, loaders: Sequence[Any]) -> None:
        # `base_of` gives the DataLoader inside any wrappers.
        bases = [loader if (base := base_of(loader)) is None else base for loader in loaders]
        self.is_used = any(map(is_stream, bases)) and all(getattr(base, "in_order", True) for base in bases)
        self._guard = Guard("the record of a stream's first batches", current_rank().warn)
        self._workers = [base.num_workers for base in map(base_of, loaders) if base is not None]
        self._batches: list[list[Any]] = []
        """For each batch of this pass, each field's digest, or a small copy that is still on its device."""
        self._earlier: list[list[int]] = []
        """The digests from the earlier attempt, in the same form."""

    def add(self, position: int, batch: Any) -> None:
        """Record the batch at `position`, counted from 0, if it is among the first and the next one to be recorded."""
        if self.is_used and position == len(self._batches) and position < COMPARED_BATCHES:
            with self._guard:
                self._batches.append([_begin_digest(field) for field in islice(digests.leaves(batch), _MAX_FIELDS)])

    def clear(self) -> None:
        self._batches = []
        self._earlier = []

    def state_dict(self) -> dict[str, Any] | None:
        if not self.is_used:
            return None
        # After a resume, save the earlier digests again, because the position still counts from those batches.
        return {"layout": self._layout(), "digests": self._earlier or self._digests()}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Take the earlier digests, if they are complete and from the same numbers of ranks and workers."""
        if state and state["layout"] == self._layout() and len(state["digests"]) == COMPARED_BATCHES:
            self._earlier = state["digests"]

    def have_other_order(self) -> bool:
        """Return whether this pass has begun with other samples than the earlier attempt's."""
        if not self._earlier or len(self._batches) < COMPARED_BATCHES:
            return False  # without evidence, the resume reads on to the saved position
        return not _show_same_order(self._earlier, self._digests())

    def _layout(self) -> list[int]:
        """Return the numbers of ranks and workers. If they change, the batches differ even with the same order."""
        return [current_rank().world_size, *self._workers]

    def _digests(self) -> list[list[int]]:
        self._batches = [[_finish_digest(field) for field in batch] for batch in self._batches]
        return list(self._batches)


def _begin_digest(field: Any) -> Any:
    """Return the field's digest. A tensor on a device only gets a small copy, so that no step waits for the device."""
    if digests.is_dense(field) and not field.is_cpu:
        return digests.sample_of(field).clone()
    return digests.sampled_digest(field)


def _finish_digest(digest_or_copy: Any) -> int:
    return digest_or_copy if isinstance(digest_or_copy, int) else digests.sampled_digest(digest_or_copy.cpu())


def _show_same_order(earlier: list[list[int]], current: list[list[int]]) -> bool:
    """Return whether the batches may hold the same samples as before, with another random augmentation."""
    # An equal first batch is enough. Later ones may differ just because the training steps drew random numbers between
    # them, while a resume reads them without those steps.
    if earlier[0] == current[0]:
        return True

    # Regroup the digests by field: [[x1, y1], [x2, y2]] becomes (x1, x2) and (y1, y2). Augmentation changes the inputs
    # x, but if the labels y repeat their sequence, the samples are the same. A constant field proves nothing.
    earlier_fields = zip(*earlier, strict=False)
    current_fields = set(zip(*current, strict=False))
    return any(len(set(field)) > 1 and field in current_fields for field in earlier_fields)
