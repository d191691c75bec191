"""Uploads a large object in parallel through the S3 API, because s3fs's files send only one part at a time."""

import contextlib
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any, Final

from zrun.core.storage.object_files import part_size
from zrun.core.storage.path import ObjectPath

PARTS_IN_FLIGHT: Final = 8


class ParallelUpload:
    """A NewFile that collects the written bytes into parts, and has a pool of threads upload them.

    `write` waits while PARTS_IN_FLIGHT parts are under way, which bounds the memory. All parts but the last have the
    same size, which Cloudflare R2 requires.

    `call(operation, **parameters)` makes a request to the bucket, and raises OSError.
    """

    def __init__(self, call: Callable[..., Any], place: ObjectPath, size: int) -> None:
        # `place.key` is BUCKET/KEY, and `call` knows the bucket already.
        key = place.key.partition("/")[2]
        self._call = partial(call, Key=key, UploadId=call("create_multipart_upload", Key=key)["UploadId"])
        self._part_size = part_size(size)
        self._buffer = bytearray()
        self._pool = ThreadPoolExecutor(PARTS_IN_FLIGHT, "zrun-upload")
        self._parts: list[Future[Any]] = []
        self._in_flight: set[Future[Any]] = set()
        self._finished = False

    def write(self, view: memoryview) -> None:
        while len(view):
            space = self._part_size - len(self._buffer)
            self._buffer += view[:space]
            view = view[space:]
            if len(self._buffer) == self._part_size:
                self._send()

    def _send(self) -> None:
        if len(self._in_flight) >= PARTS_IN_FLIGHT:
            done, self._in_flight = wait(self._in_flight, return_when=FIRST_COMPLETED)
            for part in done:
                part.result()  # raises if the part's upload has failed

        body = bytes(self._buffer)
        self._buffer = bytearray()
        part = self._pool.submit(self._call, "upload_part", PartNumber=len(self._parts) + 1, Body=body)
        self._parts.append(part)
        self._in_flight.add(part)

    def finish(self) -> None:
        if self._buffer:
            self._send()
        parts = [{"PartNumber": number, "ETag": part.result()["ETag"]} for number, part in enumerate(self._parts, 1)]
        self._call("complete_multipart_upload", MultipartUpload={"Parts": parts})
        self._finished = True

    def discard(self) -> None:
        """Abort the upload unless it has finished."""
        self._pool.shutdown(cancel_futures=True)  # a part that arrived after the abort would be kept
        if not self._finished:
            with contextlib.suppress(OSError):  # the next attempt removes any remaining parts
                self._call("abort_multipart_upload")


def list_uploads(call: Callable[..., Any], prefix: str) -> list[tuple[str, str]]:
    """Return the key and id of every unfinished upload below `prefix`."""
    uploads: list[tuple[str, str]] = []
    markers: dict[str, str] = {}
    while True:
        page = call("list_multipart_uploads", Prefix=prefix, **markers)
        entries = page.get("Uploads", ())
        uploads += [(entry["Key"], entry["UploadId"]) for entry in entries if entry["Key"].startswith(prefix)]

        next_markers = {
            name: page[f"Next{name}"] for name in ("KeyMarker", "UploadIdMarker") if page.get(f"Next{name}")
        }
        # Stop at the last page. Also stop if the store gives no new markers, because the same page would repeat.
        if not page.get("IsTruncated") or not next_markers or next_markers == markers:
            return uploads
        markers = next_markers
