"""Reads `torch.save` data without running code from it, and checks the CRCs that `torch.load` ignores."""

import contextlib
import io
import pickle
import re
import warnings
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError, DamagedError, ZrunError

_OLD_FORMAT_MAGIC: Final = (0x1950A86A20F9469CFC6C).to_bytes(10, "little")
"""The number that `torch.save` pickles first if it writes no zip archive."""


@contextlib.contextmanager
def reporting_parse_errors(path: Path) -> Iterator[None]:
    """Report any failure of a parser as damage to `path`."""
    try:
        yield
    except (ZrunError, PermissionError, FileNotFoundError, MemoryError):
        raise  # zrun's errors explain themselves, and the others say nothing about the file's content
    except Exception as error:  # malformed input can raise nearly anything
        detail = re.split(r"\n|\. ", str(error))[0][:200]
        raise DamagedError(
            f"{path} is damaged or is not a checkpoint ({type(error).__name__}: {detail})",
            "pass a complete DCP directory, safetensors file or torch.save file",
        ) from error


def make_unsafe_error(path: Path, name: str) -> CheckpointError:
    return CheckpointError(
        f"{path} contains a pickled {name}, which zrun does not load because that could run code",
        "if you trust the file, load it yourself and save only its state dicts",
    )


def load(path: Path, data: bytes | None = None) -> Any:
    """Load the file `path`, or the part of it given as `data`. Raises CheckpointError or OSError."""

    def source() -> Path | io.BytesIO:
        return path if data is None else io.BytesIO(data)

    with reporting_parse_errors(path), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if zipped := zipfile.is_zipfile(source()):
            with zipfile.ZipFile(source()) as archive:
                # torch can be told to write no CRCs. All are then 0, and the file is loaded unchecked.
                if any(entry.CRC for entry in archive.infolist()) and (bad := archive.testzip()):
                    raise ValueError(f"checksum mismatch in {bad}")
        try:
            return torch.load(source(), map_location="cpu", weights_only=True, mmap=zipped and data is None)
        except pickle.UnpicklingError as error:
            # torch names the class that it has refused, as in "GLOBAL argparse.Namespace".
            if name := re.search(r"GLOBAL ([\w.]+)", str(error)):
                raise make_unsafe_error(path, name[1]) from None
            # Newer versions of torch refuse the old format, and say the same of any file that is no zip archive.
            if "not in the zipfile format" in str(error) and _has_old_format(path, data):
                raise CheckpointError(
                    f"{path} has the format from before PyTorch 1.6, which this torch cannot load safely",
                    "if you trust the file, load it with weights_only=False, and save it again with torch.save",
                ) from None
            raise


def _has_old_format(path: Path, data: bytes | None) -> bool:
    with path.open("rb") if data is None else io.BytesIO(data) as file:
        return _OLD_FORMAT_MAGIC in file.read(32)
