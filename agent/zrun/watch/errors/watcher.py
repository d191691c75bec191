"""The watcher thread, which checks every 50 ms for an exception in flight in the main thread.

It also handles what cannot wait for the main thread: SIGTERM, stack dump requests and the rank's pollers. An idle poll
holds the GIL only briefly and never modifies the script's state.
"""

import contextlib
import select
import sys
import threading
import time
import traceback
from types import CodeType
from typing import Final

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.guard import Guard
from zrun.core.ipc.debugger import DEBUGGER_PHASE
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.errors import report, unwinding
from zrun.watch.errors.unwinding import Outcome
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.signal_pipe import SignalPipe
from zrun.watch.rank.stack_dumps import DUMP_SIGNAL, StackDumper
from zrun.watch.script_hooks import script_hooks_of

_EVERY_S: Final = 0.05
_JOIN_TIMEOUT_S: Final = 1.0
_RECHECK_S: Final = 0.02
"""The delay before a new exception is checked again. Most are handled by then."""
_WAITING_MODULES: Final = {"torch.distributed.distributed_c10d", "torch.distributed._functional_collectives"}
"""These have torch's collectives, and `destroy_process_group`."""
_SAVING_MODULES: Final = {"torch.serialization", "safetensors.torch", "torch.distributed.checkpoint.filesystem"}


class Watcher:
    """Reports an exception seen in two consecutive polls, and later whether it is fatal or was handled.

    Between polls, it knows an exception only by a serial number, because its frames would keep tensors alive.

    After the preliminary report, the agent gets these events:

        LEAVING   The bytecode shows that nothing can catch the exception (unwinding.py).
        CAUGHT    The exception is in a handler from which the script may go on.
        HANDLED   The exception is gone, and the script still runs.
    """

    def __init__(
        self, rank: RankContext, term: SignalPipe, script: CodeType, stacks: StackDumper | None = None
    ) -> None:
        """`script` is the code of the function that calls the script."""
        self._rank = rank
        self._signal_pipe = term
        self._script = script
        self._stacks = stacks
        self._main_thread_id = threading.main_thread().ident or 0
        self._last_serial = 0
        """The serial number of the exception that the previous poll saw, or 0."""
        self._fatal_serial = 0
        self._caught_serial = 0
        """The serial numbers of the exceptions that were last reported as fatal and as caught."""
        self._analyzed: tuple[int, ...] = ()
        """The exception and its position at the last analysis, which is repeated only once they change."""
        self._cleanup_flags: list[Flag] = []
        self._wait_s = _EVERY_S
        self._thread = threading.Thread(target=self._run, name="zrun-watcher", daemon=True)
        self._stopping = False

    def start(self) -> None:
        if unwinding.LIMITATION and self._rank.rank == 0:
            self._rank.warn(unwinding.LIMITATION)
        self._thread.start()

    def stop(self) -> None:
        """End the thread before Python's teardown, which would abort the process if it found the thread in C++ code."""
        self._stopping = True
        self._signal_pipe.wake()
        self._thread.join(_JOIN_TIMEOUT_S)

    def _run(self) -> None:
        rank = self._rank
        wait_for_signals = Guard("signal watcher", rank.warn).wrap(self._wait_for_signals)
        dump_stacks = Guard("stack dumper", rank.warn).wrap(self._dump_stacks)
        report_stall = Guard("the report of a stall", rank.warn).wrap(self._report_stall)
        check_exception = Guard("exception watcher", rank.warn).wrap(self._check_exception)

        while not self._stopping:
            signals = wait_for_signals()
            if signals is None:  # the guard has disabled the wait after an error
                time.sleep(self._wait_s)
            rank.report_alive()
            if signals and DUMP_SIGNAL in signals:
                report_stall()  # first, because the rank may be killed as soon as the agent has its stacks
            dump_stacks(signals or b"")
            with contextlib.suppress(ResumeRiskError):  # already reported: the coordinator ends the job
                rank.poll(at_boundary=False)
            check_exception()

    def _report_stall(self) -> None:
        report.send_evidence(self._rank)
        for callback in script_hooks_of(self._rank).stall_callbacks:
            callback()

    def _dump_stacks(self, signals: bytes) -> None:
        if self._stacks is not None:
            self._stacks.look(signals)

    def _wait_for_signals(self) -> bytes:
        """Sleep until the next poll or a signal. Return the numbers of the signals that have arrived, one per byte."""
        select.select([self._signal_pipe.pipe], [], [], self._wait_s)
        return self._signal_pipe.look()

    def _check_exception(self) -> None:
        error = unwinding.in_flight(self._main_thread_id)
        if isinstance(error, GeneratorExit):
            return  # a generator is being closed, as by `break`; that may hide a real exception, so conclude nothing
        if error is not None and not self._is_reportable(error):
            error = None

        serial = 0 if error is None else report.serial_of(error)
        has_changed = serial != self._last_serial
        self._last_serial = serial
        self._wait_s = _RECHECK_S if has_changed and serial else _EVERY_S
        # Act only on what two polls in a row have seen, be it an exception or its absence.
        if has_changed:
            return

        if error is not None:
            self._report_exception(error, serial)
            self._report_outcome(error, serial)
        elif self._rank.reported_error_serial and not self._rank.has_script_ended:
            self._withdraw_report()

        if error is not None or self._cleanup_flags:
            self._show_cleanup([] if error is None else self._describe_cleanup(error))

    def _describe_cleanup(self, error: BaseException) -> list[Flag]:
        """Return the flags that tell the agent what the code that runs for `error` is waiting for."""
        innermost = sys._current_frames().get(self._main_thread_id)  # noqa: SLF001 - documented
        frames = traceback.walk_stack(innermost) if innermost is not None else ()
        modules = {str(frame.f_globals.get("__name__")) for frame, _ in frames}
        heartbeat = self._rank.heartbeat
        pending = heartbeat.current_collective_name() if heartbeat is not None else None
        # A collective that was pending at the error may stay so for ever, although nothing waits for it.
        if modules & _WAITING_MODULES or pending not in (None, report.collective_at_origin(error)):
            return [Flag.AWAITS_PEERS]
        return [Flag.IN_SAVE_CALL] if modules & _SAVING_MODULES else []

    def _show_cleanup(self, flags: list[Flag]) -> None:
        for flag in {*self._cleanup_flags} - {*flags}:
            self._rank.lower_flag(flag)
        for flag in flags:
            self._rank.raise_flag(flag)
        self._cleanup_flags = flags

    def _is_reportable(self, error: BaseException) -> bool:
        if self._rank.has_script_ended:  # the main thread sends the final report itself
            return False
        if self._rank.catches_errors:  # zrun itself will catch it
            return False
        if not report.is_failure(error):
            return False
        # At a breakpoint in an except clause, the rank must live until the user continues.
        _, phase_name = self._rank.phase()
        return phase_name != DEBUGGER_PHASE

    def _report_exception(self, error: BaseException, serial: int) -> None:
        """Send the preliminary report, unless the agent has it already."""
        if self._rank.reported_error_serial != serial:
            report.send(self._rank, error, final=False)
            self._fatal_serial = self._caught_serial = 0

    def _report_outcome(self, error: BaseException, serial: int) -> None:
        """Predict whether the script will catch the exception, and tell the agent if that is news."""
        position = (serial, *unwinding.position_of(error))
        if self._fatal_serial == serial or self._analyzed == position:
            return
        self._analyzed = position
        outcome = unwinding.predict_safely(error, self._main_thread_id, self._script)
        if self._rank.has_script_ended:  # it ended during the analysis, so the prediction is out of date
            return

        if outcome is Outcome.LEAVES:
            self._fatal_serial = serial
            report.search_bad_sample(self._rank, error)
            self._rank.note(RankEventKind.LEAVING)
        elif outcome is Outcome.CAUGHT and self._caught_serial != serial:
            self._caught_serial = serial
            self._rank.note(RankEventKind.CAUGHT)

    def _withdraw_report(self) -> None:
        self._rank.reported_error_serial = self._fatal_serial = self._caught_serial = 0
        self._rank.note(RankEventKind.HANDLED)
