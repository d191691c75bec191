"""The storage backend for object stores: S3, Google Cloud Storage and others that fsspec supports.

It uses no renames or locks. fsspec and the client are imported on first use, so they are optional dependencies. Errors
are raised as FileNotFoundError, FileExistsError or a StoreError with a hint.
"""

import contextlib
import functools
import os
import random
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final

from zrun.core.errors import StoreError
from zrun.core.storage.errors import UNSUPPORTED, RefusedError, convert_error, make_missing_client_error
from zrun.core.storage.object_files import PART, NewObject, ObjectFolder
from zrun.core.storage.path import ObjectPath, StoragePath
from zrun.core.storage.protocol import MANIFEST, NewFile, OpenFolder, Result
from zrun.core.storage.s3_uploads import ParallelUpload, list_uploads

TRIES: Final = 5
FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 30.0
_OPTIONS: Final = {"use_listings_cache": False}
"""Cached listings would hide the writes of other processes."""
_GCS_OPTIONS: Final = {"requests_timeout": 300}
"""gcsfs sets no timeout of its own."""


@functools.cache
def _file_system(scheme: str, process: int) -> Any:  # noqa: ARG001 - a client does not outlive a fork
    """Return the client that all threads of a process share. Raises StoreError if it is not installed.

    `process` is the pid. It is only a part of the cache's key, so that a forked child makes its own client.
    """
    try:
        import fsspec
        from fsspec.registry import known_implementations
    except ImportError:
        raise make_missing_client_error(scheme, "fsspec") from None

    options = _OPTIONS | (_GCS_OPTIONS if scheme in ("gs", "gcs") else {})
    implementation = known_implementations.get(scheme)
    try:
        return fsspec.filesystem(scheme, skip_instance_cache=True, **options)
    except ImportError:
        package = str(implementation["class"]).partition(".")[0] if implementation else f"a client of {scheme}"
        raise make_missing_client_error(scheme, package) from None
    except Exception as error:  # exception types vary by client
        raise convert_error(error, ObjectPath(scheme, "")) from error


def forget_clients() -> None:
    """Discard the cached clients, so that the next use reads the current environment."""
    _file_system.cache_clear()


class ObjectStore:
    """Implements Storage for one URL scheme. Transient errors are retried with exponential backoff."""

    def __init__(self, scheme: str, *, sleep: Callable[[float], None] = time.sleep) -> None:
        self._scheme = scheme
        self._sleep = sleep

    @property
    def _client(self) -> Any:
        return _file_system(self._scheme, os.getpid())

    def _ask(self, place: StoragePath, act: Callable[[Any, str], Result]) -> Result:
        """Call `act(client, key)` with retries, converting its errors."""
        assert isinstance(place, ObjectPath), f"{place} is in no object store"

        def once() -> Result:
            try:
                return act(self._client, place.key)
            except Exception as error:  # exception types vary by client
                if isinstance(error, StoreError):
                    raise
                raise convert_error(error, place) from error

        return self.retry(once)

    def retry(self, act: Callable[[], Result]) -> Result:
        pause_s = FIRST_PAUSE_S
        for tries_left in reversed(range(TRIES)):
            try:
                return act()
            except RefusedError as error:
                # A `passing` error is a transient one, such as a timeout or throttling.
                if not error.passing or not tries_left:
                    raise
            # The jitter must not come from the global generator, whose numbers belong to the script.
            self._sleep(pause_s * random.SystemRandom().uniform(0.5, 1.0))
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        raise AssertionError("unreachable")

    def folders(self, place: StoragePath) -> list[str]:
        return sorted(name for name, entry in self._entries(place).items() if entry["type"] == "directory")

    def files(self, place: StoragePath) -> dict[str, int]:
        return {name: int(entry["size"]) for name, entry in self._entries(place).items() if entry["type"] == "file"}

    def _entries(self, place: StoragePath) -> dict[str, dict[str, Any]]:
        """Return the entries directly below `place` by name, without any entry for `place` itself."""
        try:
            entries = self._ask(place, lambda client, key: client.ls(key, detail=True))
        except FileNotFoundError:
            return {}
        # An entry looks like {"name": "bucket/runs/a/manifest.json", "type": "file", "size": 812}.
        by_name = {str(entry["name"]).rstrip("/").rpartition("/")[2]: entry for entry in entries}
        return {name: entry for name, entry in by_name.items() if name and entry["name"].strip("/") != _key(place)}

    def exists(self, place: StoragePath) -> bool:
        try:
            self._ask(place, lambda client, key: client.info(key))
        except FileNotFoundError:
            return False
        return True

    def read(self, place: StoragePath) -> bytes:
        return self._ask(place, lambda client, key: bytes(client.cat_file(key)))

    def write(self, place: StoragePath, data: bytes) -> None:
        self._ask(place, lambda client, key: client.pipe_file(key, data))

    def create(self, place: StoragePath, data: bytes) -> bool:
        """Create an object with a conditional PUT, or raise FileExistsError. `data` must be unique to the caller.

        Without conditional PUTs, the object is written and read back. The result is then False, because another process
        may have done the same.
        """
        if self.exists(place):
            raise FileExistsError(f"{place} already exists")

        is_exclusive = True
        try:
            self._ask(place, lambda client, key: client.pipe_file(key, data, mode="create"))
        except FileExistsError:
            if self.read(place) != data:  # otherwise an earlier try succeeded and its response was lost
                raise
        except RefusedError as error:
            # The store, or the client library, may not know conditional writes.
            if not error.codes & (UNSUPPORTED | {"TypeError", "ValueError", "NotImplementedError"}):
                raise
            is_exclusive = False
            self.write(place, data)

        if self.read(place) != data:
            raise FileExistsError(f"{place} was created by another process")
        return is_exclusive

    def remove(self, place: StoragePath) -> bool:
        if not self.exists(place):
            return False
        with contextlib.suppress(FileNotFoundError):
            self._ask(place, lambda client, key: client.rm_file(key))
        return True

    def remove_all(self, folder: StoragePath) -> None:
        # The manifest goes first, so that a half-deleted checkpoint never looks complete.
        self.remove(folder / MANIFEST)
        with contextlib.suppress(FileNotFoundError):
            self._ask(folder, lambda client, key: client.rm(key, recursive=True))
        # A bulk delete succeeds even if some of its keys are refused. Deleting them singly raises the reason.
        with contextlib.suppress(FileNotFoundError):
            for left in self._ask(folder, lambda client, key: client.find(key)):
                self._ask(folder, lambda client, _, left=left: client.rm_file(left))  # type: ignore[misc]

    def move(self, source: StoragePath, target: StoragePath) -> None:
        """Copy the objects within the store, then delete them. The manifest is copied last and deleted first."""
        files = self._ask(source, lambda client, key: client.find(key))
        assert isinstance(source, ObjectPath)
        assert isinstance(target, ObjectPath)
        for file in sorted(files, key=lambda name: name.endswith(f"/{MANIFEST}")):
            to = target.key + str(file).strip("/").removeprefix(source.key)
            self._ask(source, lambda client, _, file=file, to=to: client.cp_file(file, to))  # type: ignore[misc]
        self.remove_all(source)

    @contextlib.contextmanager
    def new_file(self, place: StoragePath, size: int) -> Iterator[NewFile]:
        """Start a multipart upload. Retrying is up to the caller, which has the data."""
        assert isinstance(place, ObjectPath)
        # Only S3's client has `call_s3`, through which several parts can be uploaded at once.
        parallel = size > PART and hasattr(self._client, "call_s3")
        file = ParallelUpload(self._s3_caller(place), place, size) if parallel else NewObject(self._client, place, size)
        try:
            yield file
        finally:
            file.discard()  # in case the caller has not completed the upload

    @contextlib.contextmanager
    def open_checkpoint(self, folder: StoragePath, sizes: Mapping[str, int] | None = None) -> Iterator[OpenFolder]:
        """Open a checkpoint. Object stores have no read locks, so this does not prevent deletion."""
        if sizes is None:
            sizes = self.files(folder)
            if MANIFEST not in sizes:
                raise FileNotFoundError(f"{folder} is gone")
        yield ObjectFolder(folder, sizes, self._range)

    def _s3_caller(self, place: ObjectPath) -> Callable[..., Any]:
        """Return a function that calls an operation of the S3 API on the bucket, with retries."""

        def call(operation: str, **parameters: Any) -> Any:
            return self._ask(place, lambda client, _: client.call_s3(operation, Bucket=place.bucket, **parameters))

        return call

    def _range(self, place: StoragePath, start: int, end: int) -> bytes:
        return self._ask(place, lambda client, key: bytes(client.cat_file(key, start=start, end=end)))

    def being_read(self, folder: StoragePath) -> bool:  # noqa: ARG002 - readers are not tracked
        return False

    def total_size_and_mtime(self, place: StoragePath) -> tuple[int, float]:
        """Return the total size and the latest modification time of everything under `place`."""
        try:
            listing = self._ask(place, lambda client, key: client.find(key, detail=True))
        except FileNotFoundError:
            return 0, 0.0
        entries = list(listing.values())
        size = sum(int(entry["size"]) for entry in entries)
        return size, max((_modified_at(entry) for entry in entries), default=0.0)

    def free_bytes(self, place: StoragePath) -> int:  # noqa: ARG002 - unlimited
        return -1

    def file_system_id(self, place: StoragePath) -> int:  # noqa: ARG002 - a bucket is not mounted
        """Return the id of the file system at `place`, by which callers notice a changed mount. It is constant here."""
        return 0

    def abort_uploads(self, directory: ObjectPath, stale: Callable[[str], bool]) -> int:
        """Abort unfinished uploads under the prefixes that `stale` accepts, and return their number.

        This applies to clients that can list uploads (S3). Other stores expire them automatically.
        """
        if not hasattr(self._client, "call_s3"):
            return 0
        call = self._s3_caller(directory)
        aborted_count = 0
        # An ObjectPath's key begins with the bucket, and the keys of S3's API do not.
        prefix = f"{directory.key}/".partition("/")[2]
        for key, upload in list_uploads(call, prefix):
            # `stale` gets the name of the folder directly below `directory`.
            if stale(key.removeprefix(prefix).partition("/")[0]):
                with contextlib.suppress(FileNotFoundError):
                    call("abort_multipart_upload", Key=key, UploadId=upload)
                aborted_count += 1
        return aborted_count


def _key(place: StoragePath) -> str:
    return place.key if isinstance(place, ObjectPath) else str(place)


def _modified_at(entry: dict[str, Any]) -> float:
    """Return the modification time, whose key varies by client."""
    for name in ("LastModified", "mtime", "updated", "last_modified", "created"):
        value: Any = entry.get(name)
        if isinstance(value, datetime):
            return value.timestamp()
        if isinstance(value, int | float):
            return float(value)
    return 0.0
