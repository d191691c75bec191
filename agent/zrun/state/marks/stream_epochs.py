"""Notices when a loaded state has taken a Hugging Face stream out of its epoch.

Until its first sample of a pass, such a stream's state_dict() describes an earlier pass. A loader's state includes
those of workers that have not yielded yet. `datasets` up to 5.2 ignores a state of another epoch. From 5.3, loading it
sets the epoch, in memory that the rank shares with all workers, whose own states are then ignored instead.

The digests of a seek's few batches may miss that, because two epochs can begin alike.
"""

import sys
from typing import Any

from zrun.state.marks.stream_state import nested_streams


def is_hub_stream(value: Any) -> bool:
    return isinstance(value, getattr(sys.modules.get("datasets.iterable_dataset"), "IterableDataset", ()))


def find_hub_streams(owner: Any) -> list[Any]:
    """Return the Hugging Face streams in a loader or a stream."""
    return list(filter(is_hub_stream, nested_streams(owner).values()))


class StreamEpochs:
    """The epochs that the Hugging Face streams in `owner`, a loader or a stream, have before a load."""

    def __init__(self, owner: Any) -> None:
        self._epochs = [(stream, getattr(stream, "epoch", 0)) for stream in find_hub_streams(owner)]
        self._unwrapped = (owner, getattr(owner, "dataset", None))

    def _changed(self) -> list[tuple[Any, int]]:
        return [(stream, epoch) for stream, epoch in self._epochs if getattr(stream, "epoch", 0) != epoch]

    def has_gone_back(self) -> bool:
        return any(stream.epoch < epoch for stream, epoch in self._changed())

    def has_overridden_script(self) -> bool:
        """Whether an epoch that the script has set has changed. A stream's wrapper may advance the epoch by itself."""
        return any(epoch and any(stream is outer for outer in self._unwrapped) for stream, epoch in self._changed())

    def restore(self) -> None:
        for stream, epoch in self._changed():
            stream.set_epoch(epoch)
