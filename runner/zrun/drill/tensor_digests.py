"""Digests the tensors in a file of `torch.save`, safetensors or NumPy. It needs no torch, and runs no pickled code."""

import hashlib
import zipfile
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from zrun.drill.pickle_outline import Outline, Reference, read_outline
from zrun.formats.checkpoint.safetensors import parse_header

_CHUNK_BYTES: Final = 1 << 20
_NUMPY_MAGIC: Final = b"\x93NUMPY"
_BYTE_STORAGES: Final = ("ByteStorage", "UntypedStorage")
"""Tensors of these storage types are left out. Most are states of random generators, which may differ harmlessly."""


def digest_tensors(path: Path) -> dict[str, str] | None:
    """Return a digest for each tensor by its name, or None for a damaged file or one of another format."""
    try:
        with path.open("rb") as file:
            magic = file.read(len(_NUMPY_MAGIC))
            file.seek(0)

            if path.suffix == ".safetensors":
                entries = parse_header(path).tensors.items()
                return {name: _digest(file, entry.start, entry.end - entry.start) for name, entry in entries}
            if magic == _NUMPY_MAGIC:
                # A .npy file has one array, which has no name.
                return dict(_digest_array("", file, path.stat().st_size))
            if magic.startswith(b"PK"):  # a zip archive
                with zipfile.ZipFile(file) as archive:
                    # A .distcp file is a series of archives, of which only the last would be read.
                    is_single_archive = any(entry.header_offset == 0 for entry in archive.infolist())
                    return dict(_digest_archive(archive)) if is_single_archive else None
    except Exception:  # malformed input can raise nearly anything
        return None
    return None


def _digest(file: IO[bytes], start: int, size: int) -> str:
    file.seek(start)
    digest = hashlib.sha256()
    while size > 0:
        if not (chunk := file.read(min(size, _CHUNK_BYTES))):
            raise EOFError
        digest.update(chunk)
        size -= len(chunk)
    return digest.hexdigest()[:16]


def _digest_array(name: str, file: IO[bytes], size: int) -> Iterator[tuple[str, str]]:
    """Yield the name and digest of a NumPy array, unless its header says that it holds Python objects."""
    # The header is the first line, and `|O` is its dtype for objects.
    if b"'|O'" not in file.readline():  # equal objects may be pickled differently
        yield name, _digest(file, 0, size)


def _digest_archive(archive: zipfile.ZipFile) -> Iterator[tuple[str, str]]:
    """Yield the name and digest of each tensor in an archive of NumPy or of `torch.save`.

    The latter has the structure in `data.pkl`, and the bytes of each storage in `data/KEY`.
    """
    for entry in archive.infolist():
        folder, _, name = entry.filename.partition("/")
        if entry.filename.endswith(".npy"):
            with archive.open(entry) as file:
                yield from _digest_array(entry.filename.removesuffix(".npy"), file, entry.file_size)
        elif name == "data.pkl":
            with archive.open(entry) as file:
                root = read_outline(file)
            for key, tensor in _find_tensors(root):
                yield key, _digest_tensor(archive, f"{folder}/data/{tensor.storage.key}", tensor)


class _Storage(NamedTuple):
    key: str
    elements: int


class _Tensor(NamedTuple):
    """A view of a storage. The offset and the strides count elements."""

    storage: _Storage
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


def _digest_tensor(archive: zipfile.ZipFile, member: str, tensor: _Tensor) -> str:
    """Digest the storage from the tensor's first element to its last."""
    item_bytes = archive.getinfo(member).file_size // max(1, tensor.storage.elements)
    # With the shape (2, 3) and the strides (3, 1), the last element lies 1 * 3 + 2 * 1 = 5 after the first.
    last_index = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.strides, strict=True))
    with archive.open(member) as file:
        # A tensor with an axis of size 0 has no bytes.
        return _digest(file, tensor.offset * item_bytes, (last_index + 1) * item_bytes if all(tensor.shape) else 0)


def _find_tensors(root: Any) -> Iterator[tuple[str, _Tensor]]:
    """Yield each tensor with its path of keys, such as `model/fc.weight`. Only string and integer keys are followed.

    `root` was read without unpickling: an Outline stands for each object, and a Reference for each storage.
    """
    seen: set[int] = set()
    queue = deque([("", root)])
    while queue:
        path, value = queue.popleft()
        arguments: tuple[Any, ...] = value.arguments if isinstance(value, Outline) else ()
        if arguments and isinstance(arguments[0], Reference):
            # torch pickles a tensor as a call whose arguments begin with its storage, offset, shape and strides.
            # The reference is ("storage", its type, its key in the archive, its device, its number of elements).
            _, storage_type, key, _, elements = arguments[0].value
            if storage_type.name not in _BYTE_STORAGES and len(arguments) >= len(_Tensor._fields):
                _, offset, shape, strides, *_ = arguments
                yield path.lstrip("/"), _Tensor(_Storage(key, elements), offset, shape, strides)
        elif isinstance(value, (dict, list, tuple, Outline)) and id(value) not in seen:
            seen.add(id(value))
            queue += _children(path, value)


def _children(path: str, container: Any) -> Iterator[tuple[str, Any]]:
    """Yield what a container or an object holds, each with its own path."""
    contents = container.contents if isinstance(container, Outline) else container
    pairs = contents.items() if isinstance(contents, dict) else enumerate(contents)
    for key, child in pairs:
        if isinstance(key, (str, int)):
            yield f"{path}/{key}", child

    if isinstance(container, Outline):
        for index, argument in enumerate(container.arguments):
            # The first argument is the value itself, such as a parameter's tensor.
            argument_path = f"{path}/({index})" if index else path
            yield argument_path, argument
