"""Takes the stacks of running ranks in the background, to tell whether a quiet rank still works, and where it is."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from zrun.agent.decisions.idle_start import IdleStart, StartingRank, is_before_steps
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.launch.torchrun import users_code
from zrun.agent.monitor import stacks as monitor_stacks
from zrun.agent.monitor.heartbeats import HeartbeatMonitor
from zrun.agent.monitor.stack_activity import place_of
from zrun.agent.monitor.stacks import DumpTarget, TakenStacks, stack_of
from zrun.core.diagnosis.user_code import format_call
from zrun.spec.job import JobSpec


class StackSampler:
    """Samples the stacks of one attempt's ranks, with at most one task at a time.

    `watched` returns the monitor of the ranks' heartbeats, which changes if the script starts a process group itself.
    `targets` prepares some ranks for a dump of their stacks.
    """

    def __init__(
        self,
        spec: JobSpec,
        watched: Callable[[], HeartbeatMonitor],
        targets: Callable[[Iterable[WorkerRecord]], list[DumpTarget]],
    ) -> None:
        self._spec = spec
        self._watched = watched
        self._targets = targets
        self.idle_start = IdleStart()
        """Decides when to tell the user that ranks stand idle before their first step."""
        self._sampling: asyncio.Task[None] | None = None

    @property
    def _is_busy(self) -> bool:
        return self._sampling is not None and not self._sampling.done()

    def close(self) -> None:
        if self._sampling is not None:
            self._sampling.cancel()

    def resample_suspects(self, living: Sequence[WorkerRecord]) -> None:
        """Take new stacks of suspected ranks that have made no progress. A stack that changes is a sign of work."""
        due = self._watched().stack_activity.due(
            {worker.rank: worker.heartbeat for worker in living if worker.heartbeat is not None}, time.monotonic()
        )
        if due and not self._is_busy:
            chosen = self._targets(worker for worker in living if worker.rank in due)
            self._sampling = asyncio.get_running_loop().create_task(self._sample(chosen))

    async def _sample(self, targets: list[DumpTarget]) -> None:
        try:
            stacks = {target.worker.rank: await stack_of(target) for target in targets}
        except OSError:
            return  # a rank with an unreadable dump does not count as busy
        self._watched().stack_activity.record(stacks, self._watched().read(), time.monotonic())

    def watch_start(self, living: Sequence[WorkerRecord], *, has_spawned_group: bool) -> None:
        """Take the stacks of ranks that stand idle before their first step."""
        if not self._spec.watchdog.enabled or self._is_busy:
            return

        heartbeats = [worker.heartbeat for worker in living if worker.heartbeat is not None]
        # The list stays empty unless every rank has a heartbeat and is still before its first step. A script that has
        # spawned its own ranks is expected to stand idle while they train.
        starting_ranks = []
        if not has_spawned_group and len(heartbeats) == len(living) and all(map(is_before_steps, heartbeats)):
            working = self._watched().working_ranks()
            starting_ranks = [
                StartingRank(beat.rank, place_of(beat), beat.rank in working, beat.in_collective) for beat in heartbeats
            ]

        if idle := self.idle_start.look(starting_ranks, time.monotonic()):
            chosen = self._targets(worker for worker in living if worker.rank in idle)
            self._sampling = asyncio.get_running_loop().create_task(self._name_idle_ranks(chosen))

    async def _name_idle_ranks(self, targets: list[DumpTarget]) -> None:
        """Tell `idle_start` where each rank stands: at a line of the user's code, or else in a library's function."""
        with contextlib.suppress(OSError):
            stacks = TakenStacks({target.worker.rank: await stack_of(target) for target in targets})
            user_code = users_code(self._spec)
            lines = monitor_stacks.user_lines(stacks, user_code, Path(self._spec.workdir))
            calls = monitor_stacks.library_calls(stacks, user_code, in_torch=True)
            self.idle_start.create_finding(
                calls | {rank: format_call(line, calls.get(rank)) for rank, line in lines.items()}
            )
