"""Records an exception before its cleanup code can affect another rank.

The earliest failure counts as the root cause. But zrun's background thread, which polls for exceptions, sees one up to
70 ms late. By then a `finally` block may have killed a peer or entered a mismatched collective, and the peer would seem
to have failed first. So each operation that can affect other ranks first checks whether an exception is in flight.
core/hooks/table.py lists those operations.
"""

import sys
import threading
from types import CodeType

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.watch.errors import report, unwinding
from zrun.watch.errors.unwinding import Outcome
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    assert rank.script_caller is not None
    record = _Recorder(rank, rank.script_caller).record

    def check(*_event: object) -> None:
        if (error := sys.exc_info()[1]) is not None:
            record(error)

    # Python's audit events announce signals and child processes, such as `os.kill` and `subprocess.Popen`.
    patches.on_audit_events(check)
    # Methods such as `ProcessGroup.barrier` and `Store.set` have no such event. They check when they are looked up,
    # which adds no frame to the call. zrun's recorder of collectives cannot check, since it may be native code.
    for target in patches.targets(Kind.WRAPPER):
        patches.on_lookup(target, check)


class _Recorder:
    """Notes where an exception came from, and reports it at once unless the script is seen to catch it."""

    def __init__(self, rank: RankContext, script: CodeType) -> None:
        self._rank = rank
        self._script = script
        """The code of zrun's function that calls the script. An exception that gets there is uncaught."""
        self._main = threading.main_thread().ident or 0
        self._analyzed: set[tuple[CodeType, int, type]] = set()
        """Handlers are analyzed once, since a script may run the same one in every step."""

    def record(self, error: BaseException) -> None:
        """Handle an exception that is in flight while this thread is about to affect another rank."""
        rank = self._rank
        trace = error.__traceback__
        # Ignore an exception without a traceback, after the script's end, in a forked child or in another thread.
        if trace is None or rank.has_script_ended or rank.is_forked_child or threading.get_ident() != self._main:
            return
        # An exception for control flow, such as StopIteration, is no failure. Neither is `sys.exit(0)`.
        if isinstance(error, unwinding.FOR_CONTROL) or not report.is_failure(error):
            return

        # The origin is the time, step and batch at which the exception was first seen.
        if not report.has_origin(error):
            report.record_origin(rank, error)

        # A traceback begins at the frame that is handling the exception, and at the instruction that has failed there.
        handler = (trace.tb_frame.f_code, trace.tb_lasti, type(error))
        if handler in self._analyzed:
            return
        is_reported = rank.reported_error_serial == report.serial_of(error)
        if is_reported:
            return
        self._analyzed.add(handler)

        # Predict from the bytecode whether the script will catch the exception. The outcome may be uncertain.
        outcome = unwinding.predict_safely(error, self._main, self._script)
        if outcome is not Outcome.CAUGHT:
            report.send(rank, error, final=False)  # the operation may kill this rank too
        if outcome is Outcome.LEAVES:  # it is certain to end the script, so search for a bad sample now
            report.search_bad_sample(rank, error)
