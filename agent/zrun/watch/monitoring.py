"""Starts the threads and signal handlers that watch a rank, and instruments torch once the script has imported it."""

import atexit
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType

from zrun.core.guard import Guard
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.watch.collectives.flight_recorder import FlightDump
from zrun.watch.errors.watcher import Watcher
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.process.termination import Termination
from zrun.watch.rank import stack_dumps
from zrun.watch.rank.context import RankContext, spool_file, spool_folder
from zrun.watch.rank.script_kinds import script_kinds_of
from zrun.watch.rank.signal_pipe import SignalPipe
from zrun.watch.rank.sigterm import SigtermHandler
from zrun.watch.script_hooks import script_hooks_of


def start(rank: RankContext) -> None:
    """Install the rank's signal handlers, and start its watcher thread.

    Without an agent, a rank gets only its stack dumps at fatal signals.
    """
    folder = spool_folder()
    stack_dumps.allow_ptrace()
    stacks = stack_dumps.StackDumper(spool_file(rank, "stacks")) if folder is not None else None
    if rank.heartbeat is None or rank.script_caller is None:
        return  # no agent watches this process

    sigterm_handler = SigtermHandler(rank, Termination(rank))
    sigterm_handler.arm()
    watcher = Watcher(rank, sigterm_handler, rank.script_caller, stacks)
    watcher.start()
    atexit.register(sigterm_handler.ignore)
    atexit.register(watcher.stop)

    if folder is not None:
        with Guard("flight recorder dump", rank.warn):
            flight_dump = FlightDump(rank, spool_file(rank, "flight"))
            rank.pollers.append(flight_dump.poll)
            rank.join_listeners.append(lambda: flight_dump.move_to(spool_file(rank, "flight")))
    script_kinds_of(rank).watch()
    if stacks is not None:
        stacks.arm()
        rank.join_listeners.append(lambda: stacks.move_to(spool_file(rank, "stacks")))
        # This tells the agent that it may now ask for stack dumps.
        rank.raise_flag(Flag.DUMP_READY)
    # These callbacks run just before the script starts.
    script_hooks_of(rank).start_callbacks.append(lambda _: _await_torch(rank))


def start_in_worker(rank: RankContext, folder: Path) -> Callable[[], None]:
    """Watch a child of the script, which has imported torch and keeps its own SIGTERM. Returns what ends this."""
    signals = SignalPipe()
    stacks = None
    stack_dumps.allow_ptrace()
    if threading.current_thread() is threading.main_thread():  # no other may handle signals
        signals.connect()
        stacks = stack_dumps.StackDumper(folder / f"rank-{rank.rank}.stacks")
        stacks.arm()
        rank.raise_flag(Flag.DUMP_READY)
    rank.pollers.append(FlightDump(rank, folder / f"rank-{rank.rank}.flight").poll)
    _instrument_torch(rank)

    assert rank.script_caller is not None
    watcher = Watcher(rank, signals, rank.script_caller, stacks)
    watcher.start()

    def stop() -> None:
        watcher.stop()
        signals.close()

    return stop


def _await_torch(rank: RankContext) -> None:
    """Arrange for torch to be instrumented when the script imports it, or now if it is already loaded."""
    # The flag tells the agent that every collective is recorded. That holds for as long as torch is not imported.
    rank.raise_flag(Flag.RECORDER)
    when_imported("torch", partial(_torch_imported, rank))


def _torch_imported(rank: RankContext, _torch: ModuleType) -> None:
    if rank.heartbeat is not None:  # not in a forked child
        with Guard("instrumentation of torch", rank.warn):
            _instrument_torch(rank)
        if rank.phase()[0] is Phase.BOOT:
            rank.enter_phase(Phase.SETUP)


def _instrument_torch(rank: RankContext) -> None:
    from zrun.watch.collectives import recorder
    from zrun.watch.native import crc32
    from zrun.watch.steps.first_steps import FirstSteps

    # With torch imported, collectives could go unrecorded. The recorder raises the flag again when it is installed.
    if not recorder.is_installed():
        rank.lower_flag(Flag.RECORDER)
    with Guard("native CRC-32", rank.warn):
        crc32.install()
    with Guard("measurement of the first steps", rank.warn):
        rank.first_steps = FirstSteps(rank)
