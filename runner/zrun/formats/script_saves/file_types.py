"""Recognizes checkpoint files by name and content, and detects truncated ones. Unpickles nothing.

zrun records the script's file operations in the ledger, so that a restart can find the script's own checkpoints. This
module tells how likely such a file is to hold training state (`Kind`), and whether it was written to its end
(`is_complete`). Which state it holds (`Holds`) is recorded by the rank that writes it.
"""

import re
from collections.abc import Mapping
from enum import IntEnum, IntFlag
from pathlib import Path
from typing import Final

from zrun.core.errors import CheckpointError
from zrun.core.storage import reads
from zrun.formats.checkpoint.safetensors import parse_header

_STATE_SUFFIXES: Final = {".pt", ".pth", ".ckpt", ".safetensors", ".distcp"}
_DATA_SUFFIXES: Final = {"", ".bin", ".pkl", ".pickle", ".npz", ".npy", ".msgpack", ".joblib", ".tar", ".gz", ".json"}
"""Files with these suffixes may hold anything, so the rest of their name decides."""
_CHECKPOINT: Final = re.compile(r"ckpt|checkpoint|snapshot|resume|(?<![a-z])(last|latest)(?![a-z])", re.IGNORECASE)
_MODEL: Final = re.compile(r"model|weights|state|optim", re.IGNORECASE)
_TEMPORARY: Final = re.compile(
    r"^\.?tmp|[._-](tmp|incomplete)(?![a-z])|\.(temp|part|partial|new)(?![a-z])|[_-](temp|partial)(\.[a-z]+)*$",
    re.IGNORECASE,
)
"""Matches names such as `tmpab12`, `last.pt.tmp`, `last.pt.part` and `last_temp.pt`."""
_CACHE: Final = re.compile(r"/__pycache__/|/\.cache/|/torchinductor_|/\.triton/|^/(dev|proc|sys)/")
_TABLE: Final = re.compile(r"\.(csv|tsv|jsonl)$")
_METRICS: Final = re.compile(rf"{_TABLE.pattern}|tfevents[^/]*$|(log|metric)[^/]*\.(txt|json)$")


class Kind(IntEnum):
    """How likely a file is to hold training state. The values are stored in the ledger."""

    OTHER = 0
    AUXILIARY = 1
    """A bare tensor, or a file that accompanies a checkpoint."""
    STATE = 2


class Holds(IntFlag):
    """What a saved value has of the training. The values are stored in the ledger."""

    WEIGHTS = 1
    OPTIMIZER = 2


def kind_of_name(path: Path) -> Kind:
    """Classify a file by its name alone."""
    if path.suffix in _STATE_SUFFIXES:
        return Kind.STATE
    if path.suffix not in _DATA_SUFFIXES:
        return Kind.OTHER
    # `model.bin` is state, whereas `model_config.json` or a file named `latest` usually only describes it.
    if path.suffix not in {"", ".json"} and (_CHECKPOINT.search(path.name) or _MODEL.search(path.name)):
        return Kind.STATE
    if path.name in {"checkpoint.json", "ckpt.json", "state.json"}:
        return Kind.STATE
    # `.metadata` is the index of a checkpoint of torch.distributed.checkpoint.
    accompanies = path.name == ".metadata" or _CHECKPOINT.search(f"{path.parent.name}/{path.name}")
    return Kind.AUXILIARY if accompanies else Kind.OTHER


def kind_of_value(value: object, path: Path) -> Kind:
    """Classify a `torch.save(value, path)`. A dict or a module is state; a bare tensor only if its name says so."""
    parts = value if isinstance(value, list | tuple) else [value]
    structured = any(isinstance(part, Mapping) or hasattr(type(part), "state_dict") for part in parts)
    return Kind.STATE if structured or is_named_checkpoint(path) or _MODEL.search(path.name) else Kind.AUXILIARY


def may_accompany(path: Path) -> bool:
    """Whether the file counts as part of a save, if it is written next to a file with training state."""
    return path.suffix in _DATA_SUFFIXES


def is_table(name: str) -> bool:
    """Whether the suffix names a format with one record in each line."""
    return _TABLE.search(name) is not None


def is_metrics(name: str) -> bool:
    """Whether the name is that of a table or log of metrics, such as `loss.csv` or a TensorBoard file."""
    return _METRICS.search(name) is not None


def is_cache(path: str) -> bool:
    """Whether the file belongs to a cache, or to the system."""
    return _CACHE.search(path) is not None


def is_named_checkpoint(path: Path) -> bool:
    return _CHECKPOINT.search(path.name) is not None


def is_temporary(path: Path) -> bool:
    return _TEMPORARY.search(path.name) is not None


def is_complete(path: Path) -> bool:
    """Return False for a missing or truncated file. A file of unknown format only has to be non-empty.

    A file that cannot be read counts as complete. The script's own load then fails, and no older save is used.
    """
    try:
        return reads.retry(lambda: _has_its_end(path))
    except OSError as error:
        # ABSENT has the errors which say that there is no such file.
        return not isinstance(error, reads.ABSENT)


def _has_its_end(path: Path) -> bool:
    if path.suffix == ".safetensors":
        return is_complete_safetensors(path)
    if path.suffix == ".distcp":
        # torch.distributed.checkpoint writes this index after all shards.
        return reads.exists(path.with_name(".metadata"))
    with path.open("rb") as file:
        magic = file.read(2)
    if magic != b"PK":  # torch.save writes a zip archive, which starts with these bytes
        return bool(magic)

    from zrun.formats.script_saves.torch_archive import lacks_records  # imports zipfile, which slows a rank's start

    # A well-formed archive may still lack members without which torch cannot load it.
    return reads.is_complete_zip(path) and not lacks_records(path)


def is_complete_safetensors(path: Path) -> bool:
    """Check that the file ends where its header says that the last tensor ends. Raises OSError."""
    try:
        return parse_header(path).complete
    except CheckpointError:
        return False
