"""Records an exception before its cleanup code can affect another rank.

The earliest failure is the root cause, but the watcher thread sees an exception up to 70 ms late. By then a `finally`
may have killed a peer, entered a mismatched collective or released a peer that fails in turn. So the operations that
reach other ranks first check for an exception in flight: signals, child processes, collectives and store writes.

The methods of `ProcessGroup` and `Store` check when they are looked up, so they add no frame and never see an argument.
The collective recorder cannot do this, because its native form runs no Python.
"""

import sys
import threading
from types import CodeType

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.watch.errors import report, unwinding
from zrun.watch.errors.unwinding import Outcome
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    assert rank.script_caller is not None
    record = Guard("exception timing", rank.warn).wrap(_Recorder(rank, rank.script_caller).record)

    def check(*_event: object) -> None:
        if (error := sys.exc_info()[1]) is not None:
            record(error)

    patches.listen(check)
    for target in patches.targets(Kind.WRAPPER):
        patches.on_lookup(target, check)


class _Recorder:
    """Notes where an exception came from, and reports it at once unless the script is seen to catch it."""

    def __init__(self, rank: RankContext, script: CodeType) -> None:
        self._rank = rank
        self._script = script
        self._main = threading.main_thread().ident or 0
        self._analyzed: set[tuple[CodeType, int, type]] = set()
        """Handlers are analyzed once, since a script may run the same one in every step."""

    def record(self, error: BaseException) -> None:
        """Handle an exception that is in flight while the main thread is about to reach another rank.

        Its time, step and batch are noted first. unwinding.py then predicts whether the script will catch it. If it is
        certain to end the script, `investigate` also searches for a bad sample.
        """
        rank = self._rank
        trace = error.__traceback__
        if trace is None or rank.over or rank.child or threading.get_ident() != self._main:
            return
        if isinstance(error, unwinding.FOR_CONTROL) or not report.is_failure(error):
            return

        if not report.has_origin(error):
            report.record_origin(rank, error)

        handler = (trace.tb_frame.f_code, trace.tb_lasti, type(error))
        if handler not in self._analyzed and rank.reported_error != report.serial_of(error):
            self._analyzed.add(handler)
            outcome = unwinding.predict_safely(error, self._main, self._script)
            if outcome is not Outcome.CAUGHT:
                report.send(rank, error, final=False)  # the operation may kill this rank too
            if outcome is Outcome.LEAVES:
                report.investigate(rank, error)
