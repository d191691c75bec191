"""Recognizes a stream that declares that it has no position, so that a resume need not read it again.

Such a stream draws other samples at each start. Batches that differ after a restart are no proof of that: a stream
that reads its files in order through an unseeded shuffle buffer has them too, and would repeat its first files.
"""

import sys
from typing import Any, Final

from torch.utils.data import DataLoader

from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.data import loader_parts

_ATTRIBUTE: Final = "zrun_has_position"

SKIP_ADVICE: Final = (
    "If a stream draws all its samples at random, or finds its position by itself, give it the attribute "
    f"{_ATTRIBUTE} = False, and a resume skips the reading."
)
DIFFERS_HINT: Final = (
    "zrun has read the stream up to its position. Samples may be repeated or omitted only as far as its order has "
    f"changed, such as within a shuffle buffer. Seed its shuffles for an exact resume. {SKIP_ADVICE}"
)
NOT_READ_AGAIN: Final = FoundRisk(
    Risk.BATCH_DIFFERS,
    "the stream declares that it has no position, so the resume has not read it again",
    f"That is harmless if it draws its samples at random. Otherwise give it the attribute {_ATTRIBUTE} = True.",
)


def has_position(loader: Any) -> bool:
    """Return True unless every stream behind the loader declares that it has no position."""
    declared = getattr(loader, _ATTRIBUTE, None)
    if isinstance(declared, bool):
        return declared
    # These shards are drawn with replacement. Unless they are `deterministic`, the seed comes from os.urandom():
    # https://github.com/webdataset/webdataset/blob/main/src/webdataset/shardlists.py
    if _iterates_as(loader, "webdataset.shardlists", "ResampledShards"):
        return bool(getattr(loader, "deterministic", True))
    inputs = _inputs_of(loader)
    return not inputs or any(map(has_position, inputs))


def has_declared_end(loader: Any) -> bool:
    """Return whether the loader has a length, or a stream behind it has webdataset's `with_epoch` or `nshards`."""
    if loader_parts.length_of(loader) is not None:
        return True
    if _iterates_as(loader, "webdataset.shardlists", "ResampledShards"):
        return bool(loader.nshards != sys.maxsize)
    if _iterates_as(loader, "webdataset.pipeline", "DataPipeline") and loader.nsamples > 0:
        return True
    return any(map(has_declared_end, _inputs_of(loader)))


def _inputs_of(reader: Any) -> list[Any]:
    """Return what a loader or a stream reads from, or nothing if that is unknown, as for a stream of the script's."""
    if isinstance(reader, DataLoader) or _iterates_as(reader, "accelerate.data_loader", "IterableDatasetShard"):
        return [getattr(reader, "dataset", None)]
    if _iterates_as(reader, "webdataset.pipeline", "DataPipeline"):
        return list(reader.pipeline[:1])
    if _iterates_as(reader, "webdataset.mix", "RandomMix") or _iterates_as(reader, "webdataset.mix", "RoundRobin"):
        return list(reader.datasets)
    return loader_parts.wrapper_chain_of(reader)[1:2]


def _iterates_as(value: Any, module: str, name: str) -> bool:
    """Return whether the value has that class's `__iter__`. A subclass with its own may read anything."""
    known_class = getattr(sys.modules.get(module), name, None)
    return known_class is not None and getattr(type(value), "__iter__", None) is known_class.__iter__
