"""Recognizes the file of a `torch.save` that has raised midway. Unpickles nothing.

torch closes its zip archive even after an error, so the file's end proves nothing. The archive is incomplete if it
lacks its pickle, or a tensor that the pickle refers to. Its records are in one folder, and are written in this order:

    data.pkl                          the saved value, with a reference in place of each tensor's storage
    data/0, data/1, ...               the storages, each named by its *key*
    version, .data/serialization_id   added when the archive is closed
"""

import pickletools
import zipfile
from collections import deque
from itertools import count
from pathlib import Path
from typing import Final

_SERIALIZATION_ID: Final = ".data/serialization_id"
_CLOSING_RECORDS: Final = {"version", "byteorder", _SERIALIZATION_ID}
_MAX_PICKLE_BYTES: Final = 4 << 20
"""Enough for tens of thousands of tensors. A larger pickle takes too long to check, and passes as complete."""


def lacks_records(path: Path) -> bool:
    """Return True if torch has written this archive and certainly cannot load it. Raises OSError."""
    try:
        with zipfile.ZipFile(path) as archive:
            return _lacks_records(archive)
    except OSError:
        raise
    except Exception:  # torch loads some archives that Python refuses, such as those without checksums
        return False


def read_storage_sizes(path: Path) -> set[int]:
    """Return the sizes in bytes that the storages have, or none if the file is no readable archive of torch."""
    try:
        with zipfile.ZipFile(path) as archive:
            return {record.file_size for record in archive.infolist() if record.filename.split("/")[1:2] == ["data"]}
    except Exception:
        return set()


def _lacks_records(archive: zipfile.ZipFile) -> bool:
    records = {record.filename.partition("/")[2]: record for record in archive.infolist()}
    if _SERIALIZATION_ID not in records:
        return False  # another kind of zip archive, such as NumPy's .npz
    if "data.pkl" not in records:
        # With only the closing records, pickling has failed. torch.export and torch.package write further ones.
        return records.keys() <= _CLOSING_RECORDS
    if records["data.pkl"].file_size > _MAX_PICKLE_BYTES:
        return False

    # Keys count up from 0. If data/0 and data/1 exist, the archive is incomplete only if the pickle refers to "2".
    absent_key = next(str(number) for number in count() if f"data/{number}" not in records)
    return _refers_to(archive.read(records["data.pkl"]), absent_key)


def _refers_to(pickled: bytes, key: str) -> bool:
    """Whether a pickle of torch's default protocol has the reference `("storage", type, key, device, size)`."""
    # Parsing is slow, and the pickle of a complete archive rarely has this string at all.
    if len(key).to_bytes(4, "little") + key.encode() not in pickled:
        return False

    # A reference ends with five opcodes: the key, the device, the size, TUPLE and BINPERSID. So at BINPERSID, the key
    # is the oldest of the last four arguments.
    arguments: deque[object] = deque(maxlen=4)
    for opcode, argument, _ in pickletools.genops(pickled):
        if opcode.name == "BINPERSID" and arguments[0] == key:
            return True
        if opcode.name not in {"BINPUT", "LONG_BINPUT"}:  # these only remember the preceding value
            arguments.append(argument)
    return False
