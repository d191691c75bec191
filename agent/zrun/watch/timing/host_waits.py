"""Measures how long a rank waits for collectives that run on the host, such as gloo's.

A collective's duration is not its cost: DDP computes on while its buckets are reduced. Only the calls that block count.

The waits go to `Part.RANKS` of the *time account*, which divides a rank's time by what it was spent on. The account's
flag SEES_WAITS says that this part is measured, so that 0 means "no waits" and not "unknown".
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from zrun.core import env
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import Patches
from zrun.core.ipc import meetings
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.ipc.time_account import SEES_WAITS, Part
from zrun.watch.collectives import recorder
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    if rank.heartbeat is None:
        return
    # A single rank waits for nobody, so its 0 is known without measuring.
    if rank.world_size == 1:
        rank.heartbeat.time_keeper.measured_wait_flags |= SEES_WAITS
        if not env.get(env.COMMAND):  # under `zrun python train.py`, the script may yet spawn more ranks
            return
    rank.step_listeners.append(HostWaits(patches, rank, rank.heartbeat).listener)


class HostWaits:
    """Charges the blocking calls of the training thread to the rank's time account.

    Attaches its hooks after the first step that has had a collective, unless the collectives run on a device.
    """

    def __init__(self, patches: Patches, rank: RankContext, heartbeat: HeartbeatWriter) -> None:
        self._patches = patches
        self._rank = rank
        self._heartbeat = heartbeat
        self._time_keeper = heartbeat.time_keeper
        self._thread = 0
        self._waited_until = 0.0
        """The monotonic time at which the last charged wait ended, so that no wait is charged twice."""
        # `hide_from_compiler` keeps torch.compile from tracing the listener.
        self.listener = dynamo.hide_from_compiler(self._attach_if_due)

    def _attach_if_due(self, _step: int) -> None:
        """At the end of a step, attach the hooks if there has been a collective, and then stop listening."""
        if self._rank.world_size == 1 or not self._heartbeat.collective_entered_at():
            return
        self._rank.step_listeners.remove(self.listener)
        self._time_keeper.measured_wait_flags &= ~SEES_WAITS  # it was set if this rank began alone
        self._thread = threading.get_ident()
        # A collective on a GPU is only enqueued, so the host's calls would not show the wait.
        if recorder.collective_device() is None:
            self._patches.observe("distributed.Work.wait", self._time_wait)
            self._patches.observe("distributed._broadcast_coalesced", self._time_wait)
            self._patches.observe("autograd._engine_run_backward", self._time_backward)
            # A *meeting* is one of zrun's own exchanges between the ranks.
            meetings.observers.append(self._timed_meeting)

    def _is_training_time(self) -> bool:
        """Whether a wait is training time: not in an evaluation or save, another thread or a forked child."""
        return (
            self._time_keeper.counts_waits and threading.get_ident() == self._thread and not self._rank.is_forked_child
        )

    def _time_wait(self, /, *_: Any, **__: Any) -> dynamo.Observation:
        if not self._is_training_time():
            return
        start = self._time_keeper.now()
        _result, error = yield
        if error is not None:
            return
        self._time_keeper.add_time_since(Part.RANKS, start)
        self._time_keeper.measured_wait_flags |= SEES_WAITS
        self._waited_until = time.monotonic()

    @contextmanager
    def _timed_meeting(self, _channel: int) -> Iterator[None]:
        """Time one of zrun's own exchanges, which takes as long as the last rank needs to arrive."""
        start = self._time_keeper.now()
        yield
        if self._is_training_time():
            self._time_keeper.add_time_since(Part.RANKS, start)

    def _time_backward(self, /, *_: Any, **__: Any) -> dynamo.Observation:
        """Count the end of a backward pass, from its last collective on, as a wait.

        DDP starts its last collective once all gradients are there, and then waits in native code.
        """
        began_at = time.monotonic()
        _result, error = yield
        if error is None and self._is_training_time():
            entered_at = self._heartbeat.collective_entered_at()
            # A collective has begun in this backward pass, and `_time_wait` has charged no wait since.
            if entered_at > max(began_at, self._waited_until):
                self._waited_until = time.monotonic()
                self._time_keeper.add(Part.RANKS, self._waited_until - entered_at)
                self._time_keeper.measured_wait_flags |= SEES_WAITS
