"""Keeps a resume from skipping the batches that the script has already skipped itself.

Lightning begins a stream again after a checkpoint, so some scripts move their stream by the restored step. **A stream
begins where its first batch was read before:** at the start of the epoch, after Lightning's newest checkpoint, or after
the saved position. Lightning reads one batch ahead, so the comparison costs no read.

A stream that is unseeded, or has a length and so is not read ahead, shows nothing in that way. It is taken to begin at
the checkpoint if it is created with other integer attributes than before. If that is wrong, the job gets the samples
that it would get from Lightning's own resume.
"""

from collections.abc import Sequence
from typing import Any

from zrun.state.loaders.loader_workers import base_of
from zrun.watch.objects.digests import host_digest


class StreamOffsets:
    """Knows at which batch of the current epoch the streams begin, for each way in which they have been created.

    In all methods, `upcoming` is the batch that Lightning has read ahead, or None.
    """

    def __init__(self, loaders: Sequence[Any]) -> None:
        self._settings = repr([_integers_of(loader) for loader in loaders])
        self._offsets = {self._settings: 0}
        self._checkpoint_batch = 0
        """How many of the epoch's batches had been read at Lightning's newest checkpoint."""
        self._digests: dict[str, int | None] = {}
        """Of the batches that follow the epoch's "start" and that "checkpoint"."""

    def begin_epoch(self, upcoming: Any) -> None:
        self._offsets = {self._settings: 0}
        self._checkpoint_batch = 0
        self._digests = {"start": _digest_of(upcoming)}

    def note_checkpoint(self, batches: int, upcoming: Any) -> None:
        self._checkpoint_batch = batches
        self._digests["checkpoint"] = _digest_of(upcoming)

    def state_dict(self, upcoming: Any) -> dict[str, Any]:
        return {
            "offsets": dict(self._offsets),
            "checkpoint_batch": self._checkpoint_batch,
            "digests": self._digests | {"position": _digest_of(upcoming)},
        }

    def restore(self, state: dict[str, Any] | None, *, may_have_moved: bool) -> None:
        """Releases up to 0.7.0 have saved no `state`."""
        if state is not None:
            self._checkpoint_batch = state["checkpoint_batch"]
            self._offsets = {self._settings: self._checkpoint_batch if may_have_moved else 0} | state["offsets"]
            self._digests = dict(state.get("digests", {}))

    def find(self, saved_batches: int, upcoming: Any) -> int:
        """Return how many batches precede the restored streams, which have just begun."""
        digest = _digest_of(upcoming)
        # The earliest match counts, because several batches may have one digest. So the start must be known.
        if digest is not None and self._digests.get("start") is not None:
            for place, batches in (("start", 0), ("checkpoint", self._checkpoint_batch), ("position", saved_batches)):
                if self._digests.get(place) == digest:
                    return batches
        return self._offsets[self._settings]


def upcoming_batch(fetcher: Any) -> Any:
    """Return the batch that Lightning's fetcher has read ahead, without its indices, or None."""
    return fetcher.batches[0][0] if fetcher.batches else None


def _digest_of(batch: Any) -> int | None:
    return None if batch is None else host_digest(batch)


def _integers_of(loader: Any) -> dict[str, int]:
    stream = getattr(base_of(loader), "dataset", loader)
    return {name: value for name, value in getattr(stream, "__dict__", {}).items() if type(value) is int}
