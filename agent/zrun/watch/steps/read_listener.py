"""What a feature implements and receives in order to follow a DataLoader. It then registers with `reads.listen`.

For each batch, torch first takes the indices from the sampler (a *request*), and later hands the batch to the script (a
*read*). The listeners nest like wrappers, with the first in ORDER outermost.

One read without workers calls the listeners' functions like this:

    serve                        in order; it may return a batch itself, and so skip all below
      observe, up to its yield   in order
        prepare                  in order; then torch takes the indices from the sampler
        request                  in reverse; then torch loads the batch
      failed                     in reverse, if the read has raised
      observe, after its yield   in reverse

With workers, `prepare` and `request` are for a later batch than the one that is being read.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation


class OwnRequests(list[Any]):
    """The sampler of a loader that zrun reads for itself. No listener hears of its reads."""


@dataclass(slots=True, eq=False)
class PassRecord:
    """The current pass of one iterator. It must not refer to the iterator, which would keep the workers alive."""

    is_stream: bool
    is_ignored: bool
    """zrun reads this loader for itself (OwnRequests), so no listener is called."""
    in_training_thread: bool = False
    is_evaluation: bool = True
    """Gradients are off, or the rank is in the phase `eval`. Only the other reads can be training data."""
    is_being_read: bool = False
    indices: Any = None
    """The indices of the batch that is being read, or was just read. None for a stream, and while they are unknown."""
    indices_in_workers: dict[int, Any] = field(default_factory=dict)
    """The indices of the batches that the script has yet to receive from workers, by torch's number for them."""
    batches_to_skip: int = 0
    """Set by `prepare`: the number of batches to drop from the sampler before this request."""
    is_empty: bool = False
    """Set by `prepare`: the pass ends without asking the sampler."""
    listener_data: dict[type, Any] = field(default_factory=dict)
    """A listener may keep its own data about the pass here, as one object under that object's class."""

    def note_request(self, iterator: Any, indices: Any) -> None:
        """Record the indices that the iterator is about to load. A listener that replaces them calls this again."""
        kept = list(indices) if type(indices) is list else indices  # a sampler may reuse its list
        # Only an iterator with workers numbers its requests. `_send_idx` is the number that this one will get.
        if hasattr(iterator, "_send_idx"):
            self.indices_in_workers[iterator._send_idx] = kept  # noqa: SLF001 - no public name
        else:
            self.indices = kept


@dataclass(frozen=True, slots=True, eq=False)
class ReadListener:
    """The functions of one feature. They get torch's iterator and its record, and `guard` takes their exceptions."""

    guard: Guard
    prepare: Callable[[Any, PassRecord], None] | None = None
    """Called before a request."""
    request: Callable[[Any, PassRecord, Any], Any] | None = None
    """Called with the indices of a request. It returns those to load."""
    observe: Callable[[Any, PassRecord], Observation] | None = None
    """A generator that yields once. The read happens at the `yield`, which then returns (batch, exception)."""
    serve: Callable[[Callable[[Any], Any], Any], Any] | None = None
    """Called as `serve(read, iterator)`. It returns `read(iterator)` or its own batch, and must guard itself."""
    failed: Callable[[Any, PassRecord, BaseException], None] | None = None
    """Called with the exception of a read, before the observers get it."""


# The features that listen, by their names in the hook table.
ORDER: Final = (
    # Continues the saved pass of a captured loop (capture/script/passes.py). It comes first, because after a resume it
    # serves batches without reading them, and the other listeners must not count those.
    "loop-passes",
    # Seeds each batch (state/loaders/batch_seeding.py). It wraps the indices in an object that carries the seed, so its
    # `request` must run after those below, which need the plain indices.
    "batch-seeding",
    # Saves and restores the workers' generators (state/loaders/worker_pools.py).
    "loader-workers",
    # Names each batch (watch/pytorch/batch_ids.py).
    "batch-ids",
    # Times each read (watch/pytorch/progress.py).
    "read-times",
    # Replaces the indices of known bad samples (restart/bad_samples.py). Its `request` runs before those above, so
    # that they record the samples that are really read.
    "bad-samples",
    # Shows the watchdog that the rank waits for data (watch/pytorch/progress.py).
    "data-loader",
    # Finds the sample that has made a read fail, which "bad-samples" then reports.
    "failing-sample",
)
