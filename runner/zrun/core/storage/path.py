"""Parses checkpoint locations: a file system directory or an object store prefix. Does no I/O.

`ObjectPath` supports `/`, `name`, `parent` and `str()` like `Path`, so most code accepts either. The operations on them
are in zrun.core.storage.protocol.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import unquote

_URL: Final = re.compile(r"(?P<scheme>[a-z][a-z0-9+.-]*)://(?P<rest>.*)", re.DOTALL)
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
# The schemes that cannot hold checkpoints, each with the reason.
_NO_STORES: Final = {
    "memory": "this store is not shared between processes",
    "http": "this scheme is read-only",
    "https": "this scheme is read-only",
    "local": "omit the scheme for a local path",
    "dir": "omit the scheme for a local path",
}
_EXAMPLES: Final = "for example s3://bucket/runs/a, gs://bucket/runs/a, or a path of a file system that all nodes share"


@dataclass(frozen=True, slots=True, order=True)
class ObjectPath:
    """`s3://bucket/a/b`: scheme `s3`, key `bucket/a/b`. Objects have no folders; a `parent` is the prefix."""

    scheme: str
    key: str

    def __str__(self) -> str:
        return f"{self.scheme}://{self.key}"

    def __truediv__(self, part: str) -> "ObjectPath":
        return ObjectPath(self.scheme, f"{self.key}/{part}")

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    @property
    def parent(self) -> "ObjectPath":
        # A bucket is its own parent, as `/` is for a Path.
        return ObjectPath(self.scheme, self.key.rpartition("/")[0] or self.key)

    @property
    def bucket(self) -> str:
        return self.key.partition("/")[0]


StoragePath = Path | ObjectPath


def is_url(text: str) -> bool:
    """Whether `text` is an object store URL. `file://` counts as a path."""
    url = _URL.match(text)
    return url is not None and url["scheme"] != "file"


def parse_location(text: str, under: Path | None = None) -> StoragePath:
    """Parse a URL or a path, which is relative to `under`. Raises ValueError for an invalid URL."""
    url = _URL.match(text)
    if url is None:
        path = Path(text)
    elif url["scheme"] == "file":
        path = Path(unquote("/" + url["rest"].lstrip("/")))
    else:
        if reason := find_url_problem(text):
            raise ValueError(f"{text}: {reason}")
        return ObjectPath(url["scheme"], re.sub("/+", "/", url["rest"]).rstrip("/"))
    return under / path if under is not None else path


def path_relative_to(place: StoragePath, directory: StoragePath) -> str:
    """The path of `place` below `directory`, with slashes; ValueError if it is not there."""
    if isinstance(place, Path) and isinstance(directory, Path):
        return str(place.relative_to(directory))
    relative_path = str(place).removeprefix(f"{directory}/")
    if relative_path == str(place):
        raise ValueError(f"{place} is not in {directory}")
    return relative_path


def find_url_problem(text: str) -> str:
    """Return why a URL is not a valid checkpoint location, or "" for a valid URL or a path."""
    url = _URL.match(text)
    if url is None:
        return ""

    scheme, rest = url.groups()
    if scheme == "file":
        return "" if rest.startswith("/") else f"a file URL needs three slashes: file:///{rest.lstrip('/')}"
    if scheme in _NO_STORES:
        return f"{_NO_STORES[scheme]}; {_EXAMPLES}"

    bucket = rest.partition("/")[0]
    # A colon and an @ mean KEY:SECRET@BUCKET. An @ alone is allowed, as in Azure's CONTAINER@ACCOUNT.
    if "@" in bucket and ":" in bucket:
        return "credentials in a URL would be stored and displayed; use an environment variable or `secrets`"
    if not _BUCKET.fullmatch(bucket.rpartition("@")[2]):
        return f"the URL has no bucket; {_EXAMPLES}"
    if any(letter in rest for letter in "*?[]\n#"):
        return "a prefix cannot contain wildcards, `?` or `#`"
    if any(part in {".", ".."} for part in rest.split("/")):
        return "object stores do not support `.` or `..`"
    return ""
