"""Checks an object store from a subprocess that has the job's Python and environment.

The caller has a different environment and must not adopt the job's credentials. Usage is `python -m
zrun.formats.checkpoint.probe ACTION URL [ARGS]`, with these actions:
    scan: list the jobs that have checkpoints there, and test write access.
    leave NAME: write a marker and remove older ones.
    seen NAME SECONDS: wait for a marker to appear.

The first node leaves a marker and the others wait for it, which shows that all nodes see the same store. Markers
are small files in CONTROL, zrun's own folder within the checkpoint directory.

The output is one JSON line. From `scan`, it has "made": the job, name and time of each checkpoint. From the other
actions, it has the boolean "seen". After a failure, it has "error" and "hint".
"""

import json
import secrets
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from zrun.core.errors import StoreError
from zrun.core.lenient_json import parse_objects
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.formats.checkpoint.directory import CONTROL, scan

SIGN: Final = "nonce-"
"""The prefix of a marker's name."""
_POLL_S: Final = 0.3


def _scan(place: StoragePath) -> dict[str, Any]:
    store = get_storage(place)
    test_file = place / CONTROL / f"looked-{secrets.token_hex(6)}"
    manifests = [checkpoint.manifest for checkpoint in scan(place, tensors=False) if checkpoint.manifest]
    store.write(test_file, b"here\n")
    store.remove(test_file)
    return {
        "made": [{"job": manifest.job, "name": manifest.name, "saved_at": manifest.saved_at} for manifest in manifests]
    }


def _leave(place: StoragePath, name: str) -> dict[str, Any]:
    store = get_storage(place)
    for old in store.files(place / CONTROL):
        if old.startswith(SIGN):
            store.remove(place / CONTROL / old)
    store.write(place / CONTROL / name, b"here\n")
    return {"seen": True}


def _seen(place: StoragePath, name: str, within: str) -> dict[str, Any]:
    until = time.monotonic() + float(within)
    while True:
        if get_storage(place).exists(place / CONTROL / name):
            return {"seen": True}
        if time.monotonic() >= until:
            return {"seen": False}
        time.sleep(_POLL_S)


_ACTIONS: Final[dict[str, Callable[..., dict[str, Any]]]] = {"scan": _scan, "leave": _leave, "seen": _seen}


def main() -> None:
    action, url, *rest = sys.argv[1:]
    try:
        answer = _ACTIONS[action](parse_location(url), *rest)
    except StoreError as error:
        answer = {"error": str(error), "hint": error.hint}
    except OSError as error:
        answer = {"error": f"{url}: {error.strerror or error}", "hint": ""}
    print(json.dumps(answer))


def parse_result(text: str, stderr: str) -> dict[str, Any]:
    """Parse the probe's output. If it has no result, return an error with the last line of its stderr."""
    if answer := next(parse_objects(reversed(text.splitlines())), None):
        return answer
    lines = stderr.strip().splitlines() or ["no output"]
    return {"error": f"the storage check failed: {lines[-1][:300]}", "hint": ""}


if __name__ == "__main__":
    main()
