"""Makes a rank of a process that has joined one of the script's process groups.

The process gets a new RankContext with its number in the group, the hooks of the layer `watch`, and the tracking of its
saves. It keeps its parent, and its handling of SIGTERM, with which the script may end it. The agent follows such ranks
in agent/decisions/spawned.py.

joining.py calls a membership's `prepare` before each `init_process_group`, `join` after it, `leave` once the group is
destroyed, and `end` when the process's function is over.
"""

import atexit
import os
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.table import FEATURES
from zrun.core.host import trust
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.formats.batches.records import RecordWriter
from zrun.formats.logs.spools import inlet_path, spool_path
from zrun.watch import monitoring
from zrun.watch.errors import hook_frames, report
from zrun.watch.process.outside_ranks import OutsideRanks
from zrun.watch.rank.context import RankContext, armed_rank
from zrun.watch.rank.marked_stream import MarkedStream
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.script_hooks import script_hooks_of
from zrun.worker.spawned import admission, child
from zrun.worker.spawned.child import WorkerContext, WorkerStart
from zrun.worker.spawned.overlap import SaverLock, follow_saves
from zrun.worker.spawned.script_member import ScriptMembership
from zrun.worker.startup import output

_ADMISSION_S: Final = 10.0
"""The training goes on after this long, even if the agent has not answered."""
_ONLY_FOR_THE_SCRIPT: Final = ("exec", "invitation", "workers", "spawned-workers", "launcher-variables", "boot-phase")
"""The features that only the script's own process needs, such as those that prepare its children."""
# The features of the hook table that a new rank installs.
_RANK_FEATURES: Final = [
    name
    for name, feature in FEATURES.items()
    if feature.layer is Layer.WATCH
    and feature.library in ("python", "torch", "safetensors", "deepspeed")
    and name not in _ONLY_FOR_THE_SCRIPT
]


def new_membership(invitation: Path) -> "Membership | ScriptMembership":
    script = armed_rank()  # None in any process below the script
    return Membership(invitation) if script is None else ScriptMembership(script)


class Membership:
    """The part that a process below the script has in the script's process groups.

    To become a rank, it needs a WorkerStart, in which the script describes the job. There are three cases:

    - A worker, such as one of mp.spawn, gets its WorkerStart as it starts.
    - Any other process reads it from the *invitation*, a file that the script removes once it trains by itself.
    - A process that finds no WorkerStart is a *helper*, and stays as it is.
    """

    def __init__(self, invitation: Path) -> None:
        self.pid = os.getpid()
        self._invitation = invitation
        self._worker_start: WorkerStart | None = None
        self._rank: WorkerContext | None = None
        """The process's context, once it has joined a group."""
        self._lock: SaverLock | None = None
        """While the process is in a group, this checks whether another group saves at the same time."""
        self._stop_watching: Callable[[], None] = lambda: None

    def prepare(self) -> None:
        """Find this process's WorkerStart, if it may become a rank, and set it up unless that has been done."""
        # The script has called a launcher such as torchrun, so zrun will not restart it. Its children stay helpers.
        if (command := CommandFolder.from_env()) is not None and (
            command.has_launched() or command.running_takeovers()
        ):
            self._worker_start = None
            return

        if self._worker_start is not None:  # the process is about to join another group
            self._worker_start = _with_earlier_steps(self._worker_start)
            return

        self._worker_start = child.own_start()
        if self._worker_start is not None:
            return  # a worker, which was set up when it started

        self._worker_start = self._read_invitation()
        if self._worker_start is not None:
            # Without the `handover`, the process's saves are not tracked yet. That begins once it has joined.
            child.set_up(replace(self._worker_start, handover=None))
            self._worker_start = _with_earlier_steps(self._worker_start)

    def _read_invitation(self) -> WorkerStart | None:
        try:
            # The path comes from an environment variable, which may have outlived its job. Another user could since
            # have put a file there.
            if trust.why_untrusted(self._invitation):
                return None
            start: WorkerStart = pickle.loads(self._invitation.read_bytes())  # noqa: S301 - trusted
        except FileNotFoundError:
            return None
        if env.get("TORCHELASTIC_RUN_ID") not in ("", start.run_id):
            return None  # a torchrun that zrun has not taken over restarts its ranks by itself
        return start

    def join(self, reads: list[str]) -> None:
        """Become a rank of the group that has just formed. `reads` are the files that the process has read so far."""
        if self._worker_start is not None:
            distributed = sys.modules["torch.distributed"]
            self._become_rank(self._worker_start, distributed.get_rank(), distributed.get_world_size())
            child.report_reads(self._worker_start, reads)

    def _become_rank(self, start: WorkerStart, number: int, size: int) -> None:
        """Make this process rank `number` of `size`."""
        env.drop(env.INVITATION)  # the children of a rank only work for it
        # These are the stdout and stderr that lead to zrun's logs so far, by file descriptor.
        streams = start.spools
        if self._rank is None:
            atexit.register(self._end_at_exit)
        else:
            # The process has been a rank of an earlier group.
            streams = self._rank.output_streams
            self._stop_watching()

        rank = child.new_context(start, number, size)
        rank.has_joined = True
        # zrun predicts whether an exception is fatal from the frames up to `script_caller`, its own function that has
        # called the script. This process has no such frame. Naming a function that is in no later stack turns that
        # prediction off.
        rank.script_caller = Membership.join.__code__
        self._rank = rank

        # Registering also creates the rank's heartbeat block.
        rank.heartbeat = HeartbeatWriter(
            admission.register_with_agent(rank, self.pid, number, size, admission.current_rendezvous())
        )
        rank.enter_phase(Phase.SETUP)

        # The shim then creates the *spools*, which carry the rank's output to its own log. If that takes too long, the
        # output stays where it has gone so far.
        folder = Path(env.get(env.SPOOL_DIR))
        rank.output_streams = {}
        if admission.wait(_ADMISSION_S):
            _connect_output(rank, folder, streams)

        rank.batch_record = RecordWriter(folder, number)
        child.install(rank, start, _RANK_FEATURES)
        rank.part(OutsideRanks).watch(start.script_pid)
        self._stop_watching = monitoring.start_in_worker(rank, folder)
        self._lock = follow_saves()

    def leave(self) -> None:
        if self._lock is not None:
            self._lock.release()
            self._lock = None
        if self._rank is not None:
            self._rank.note(RankEventKind.LEFT_GROUP)

    def end(self, error: BaseException | None) -> None:
        """Report how the process's function or script has ended."""
        rank = self._rank
        # A helper has nothing to report. A rank may get here twice: when its function is over, and at its exit.
        if rank is None or rank.heartbeat is None or rank.has_script_ended:
            return
        if isinstance(error, SystemExit) and error.code and error.__context__ is not None:
            error = error.__context__  # mp.spawn exits from its except clause
        if error is None or isinstance(error, SystemExit):
            status = 0 if error is None else report.exit_code_of(error)
            report.send_finished(rank, status)
            if not status:
                script_hooks_of(rank).report_success(error)
        else:
            for chained_error in report.exception_chain(error):
                hook_frames.remove_from(chained_error)
            report.send(rank, error, final=True)
        recorder_of(rank).flush()
        self._stop_watching()

    def _end_at_exit(self) -> None:
        # Python leaves an uncaught exception here. Libraries also use the name, for errors that they have handled.
        error = getattr(sys, "last_value", None)
        trace = getattr(error, "__traceback__", None)
        # Only an uncaught exception has a traceback that begins in the outermost frame.
        self.end(error if trace is not None and trace.tb_frame.f_back is None else None)


def _with_earlier_steps(start: WorkerStart) -> WorkerStart:
    """Add how far earlier groups have trained. Call it before the rendezvous, while the new group has no steps."""
    return replace(start, trained_until=child.last_step_of_attempt(start))


def _connect_output(rank: RankContext, folder: Path, streams: dict[int, MarkedStream]) -> None:
    """Give the rank its own log. A stream that the script has sent elsewhere stays there."""
    for descriptor, stream in streams.items():
        if stream.is_connected:
            with suppress(OSError):
                output.connect(folder, rank.rank, descriptor)
                rank.output_streams[descriptor] = MarkedStream.open(
                    descriptor, inlet_path(folder, rank.rank, descriptor)
                )
    rank.stderr_spool = spool_path(folder, rank.rank, 2)
