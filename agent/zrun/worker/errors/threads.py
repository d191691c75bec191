"""Reports an uncaught exception in one of the script's threads before Python prints it."""

import threading
from collections.abc import Callable

from zrun.core.hooks.patches import Patches
from zrun.worker.errors.report import report_thread_error
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    report = Guard("thread error reporting", rank.warn).wrap(report_thread_error)

    def excepthook(original: Callable[[threading.ExceptHookArgs], object], ended: threading.ExceptHookArgs) -> None:
        if ended.exc_value is not None and not isinstance(ended.exc_value, SystemExit) and not rank.child:
            report(rank, ended.exc_value, ended.thread.name if ended.thread is not None else "")
        original(ended)

    patches.around("excepthook", excepthook)
