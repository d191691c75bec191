"""The notes that a rank writes about exceptions."""

from typing import Any

from tests.worker.stage import Stage

REPORTED = {"last-words", "leaving", "caught", "handled", "thread-ended"}
WAIT_FOR_TWO_CHECKS = """
import threading
from zrun.watch.rank.context import current_rank

def wait_for_two_checks():
    polls = threading.Semaphore(0)
    current_rank().pollers.append(lambda at_boundary: polls.release())
    for _ in range(3):  # each check follows a poll
        polls.acquire()
"""
"""The start of a script that waits for the watcher, which reports what two checks in a row have seen."""


def reported(stage: Stage, text: str) -> list[str]:
    """The kinds of notes about exceptions, in order; `last-words!` for final ones."""
    stage.script("import time\n" + text)
    stage.run("train.py")
    return [note["kind"] + ("!" if note.get("final") else "") for note in of_exceptions(stage)]


def of_exceptions(stage: Stage) -> list[dict[str, Any]]:
    return [note for note in stage.notes() if note["kind"] in REPORTED]
