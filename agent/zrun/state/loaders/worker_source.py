"""Takes and loads the state of a stream (an IterableDataset) that is read in a DataLoader's workers.

A *mark* is the stream's state before one batch, with a *part* from each worker. The `Track` counts the batches of a
pass, says when a mark is due, and keeps the marks, or else the *obstacle*, the reason why there can be none.
"""

# ruff: noqa: SLF001 - torch's iterators have no public attributes

from collections.abc import Callable, Iterator
from typing import Any

from zrun.state.loaders.sources import Source
from zrun.state.loaders.worker_pools import PoolFollower, stop_workers
from zrun.state.marks.track import Mark, Track


class InWorkers(Source):
    """A stream of which each loader worker has a copy.

    The request for a mark goes through the workers' queues of indices, so each takes its state before its batch of the
    same round, and sends it along with that batch. A worker that has no turn in that round has ended.

    With two workers, the parts may thus arrive with batches 10 and 11. Batch 12 comes without a part, which completes
    the mark for position 10. `follower` gives access to the *pool*, the worker processes of torch's iterator.
    """

    def __init__(self, loader: Any, follower: PoolFollower) -> None:
        super().__init__(loader)
        self._follower = follower
        self._followed = follower.follow(loader)
        self._is_requested = False
        self._mark: Mark | None = None
        """The parts that have arrived."""
        self._cost_s = 0.0

    def before_read(self, track: Track, iterator: Any) -> None:
        if not self._is_requested and track.wants_mark():
            if (pool := self._follower.pool_of(iterator)) is None:
                track.give_up("the loader's workers were started before the training")
            else:
                pool.request_stream_states(iterator)
                self._is_requested = True

    def after_read(self, track: Track, iterator: Any, digest: int | None) -> None:
        if not self._is_requested or (pool := self._follower.pool_of(iterator)) is None:
            return
        pool.collect()
        # `_rcvd_idx` is the number of the next batch that torch will return.
        taken = pool.stream_states.pop(iterator._rcvd_idx - 1, None)
        if taken is None:
            self._complete(track)
        elif taken.part is None:
            self._mark = None
            track.give_up(taken.obstacle)
        elif not track.obstacle:
            self._mark = self._mark or Mark(track.position, [], digest, track.read_s)
            self._mark.parts.append(taken.part | {"seed": pool.seed})
            self._cost_s = max(self._cost_s, taken.cost_s)

    def _complete(self, track: Track) -> None:
        if self._mark is not None:
            track.add(self._mark, self._cost_s)
            self._clear_request()

    def open(self, mark: Mark, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        stop_workers(self.loader)
        # The follower hands these to the new workers that `iterate` starts.
        self._followed.next_pass.seed = mark.parts[0]["seed"]
        self._followed.next_pass.stream_parts = mark.parts
        try:
            return iterate()
        finally:
            self._followed.next_pass.seed = None
            self._followed.next_pass.stream_parts = None

    def undo(self) -> None:
        stop_workers(self.loader)
        self._clear_request()

    def end_pass(self) -> None:
        self._clear_request()

    def _clear_request(self) -> None:
        self._is_requested = False
        self._mark = None
        self._cost_s = 0.0
