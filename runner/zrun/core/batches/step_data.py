"""What a rank reports about its training data with an error. Journals store it, as part of a Failure."""

from typing import Any, TypedDict


class BatchContents(TypedDict):
    """The training batch that the rank had received."""

    samples: str
    """`samples 4, 5` or `batch 7 of the stream`."""
    indices: list[Any]
    """Empty for a stream, and for a batch that is too large to report."""
    usual_size: int | None
    """The size of the epoch's other batches, if this one is shorter."""


class EpochPlace(TypedDict):
    """Where in its epoch the rank's latest training batch was."""

    place: int | None
    """The number of its step within the epoch. None if the process may have resumed in the middle of that epoch."""
    since: int
    """The first step of the epoch before, or the first step of the process if that is later."""
