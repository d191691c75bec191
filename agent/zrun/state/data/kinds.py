"""Determines which dataset protocol a Loader uses, without reading a sample."""

from typing import Any, Final, Literal

from torch.utils.data import Dataset, IterableDataset

from zrun.core.errors import UsageError
from zrun.state.data.samplers import validate_sampler
from zrun.state.data.sharded import is_sharded

_STREAM_HINT: Final = (
    "implement stream(epoch, start), which yields an epoch's samples from a position; see docs/reference/loader.md"
)


def kind_of(dataset: Any, sampler: Any, shuffle: bool | None) -> Literal["samples", "shards", "sampler", "stream"]:
    """Return the value for DataFacts.kind. Raises UsageError if the data position cannot be restored exactly.

    The first kind that fits is taken:

        sampler   a map-style dataset, in the order of the script's sampler
        samples   a map-style dataset, in zrun's order
        shards    a dataset with the methods `shards` and `read`
        stream    a dataset with the method `stream`
    """
    _refuse_split(dataset)
    has_getitem = _has_own(dataset, "__getitem__") and not isinstance(dataset, IterableDataset)
    is_map_style = has_getitem and hasattr(dataset, "__len__")

    if sampler is not None:
        if shuffle:
            raise UsageError(
                "shuffle and sampler are mutually exclusive", "remove shuffle: the sampler defines the order"
            )
        if not is_map_style:
            raise UsageError("a sampler needs a dataset with __len__ and __getitem__", _STREAM_HINT)
        validate_sampler(sampler)
        return "sampler"

    if is_map_style:
        return "samples"
    if is_sharded(dataset):
        return "shards"

    if not callable(getattr(dataset, "stream", None)):
        reason = "has no __len__" if has_getitem else "can only be read from its beginning"
        raise UsageError(
            f"{type(dataset).__qualname__} {reason}, so its position cannot be restored after a restart", _STREAM_HINT
        )
    if shuffle:
        raise UsageError(
            "shuffle is not supported for a streaming dataset",
            "shuffle inside stream(epoch, start), seeded by the epoch",
        )
    return "stream"


def _refuse_split(dataset: Any) -> None:
    """Reject the result of Hugging Face's split_dataset_by_node(), because splitting it again would lose samples."""
    # The script's dataset may wrap the split one, so look at its attributes too.
    for candidate in (dataset, *getattr(dataset, "__dict__", {}).values()):
        split = getattr(getattr(candidate, "_distributed", None), "world_size", 1)
        if isinstance(split, int) and split > 1:
            raise UsageError(
                f"{type(dataset).__qualname__} is already split across ranks (split_dataset_by_node)",
                "remove that call: Loader distributes the samples across ranks",
            )


def _has_own(dataset: Any, method: str) -> bool:
    """torch's Dataset has a __getitem__ that only raises."""
    return getattr(type(dataset), method, None) not in {None, getattr(Dataset, method, None)}
