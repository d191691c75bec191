"""Recognizes an error that the script has also raised after it had trained.

A restart may reach the same bug before its first step, as when the bug follows the training loop. Such an error says
nothing against the resume option or the output folder, so zrun tries no other value and renames nothing.

The errors are kept in the *ledger*, the job's log of saves, which later attempts get as `entries`.
"""

import hashlib
import traceback
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing, suppress
from typing import Final

from zrun.core.host.storage_thread import StorageThread
from zrun.formats.script_saves.ledger import Entry, Ledger

RAISED: Final = "raised"
"""A ledger event: the script has got past its set-up, and has then ended with the error that has this `digest`."""


def record(ledger: Ledger, error: BaseException, untracked: Callable[[], AbstractContextManager[None]]) -> None:
    """Note the error in the ledger.

    Wait for the write only while the storage answers, because the error is not reported yet.
    """
    digest = digest_of(error)

    def write() -> None:
        with untracked():
            ledger.append(RAISED, digest=digest)

    # The script's error may be that no thread can be started.
    with suppress(RuntimeError), closing(StorageThread()) as storage:
        storage.post(write)


def is_recorded(entries: Sequence[Entry], error: BaseException) -> bool:
    digests = {entry["digest"] for entry in entries if entry["event"] == RAISED}
    return bool(digests) and digest_of(error) in digests


def digest_of(error: BaseException) -> str:
    """Identify the message and the calls. The text of a line stays the same when an edit moves it."""
    calls = [(frame.name, frame.line) for frame in traceback.extract_tb(error.__traceback__)]
    return hashlib.sha256(ascii((traceback.format_exception_only(error), calls)).encode()).hexdigest()[:16]
