"""Takes the stacks of running ranks in the background, to tell whether a quiet rank still works, and where it is."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.launch.torchrun import users_code
from zrun.agent.monitor import stacks as monitor_stacks
from zrun.agent.monitor.heartbeats import HeartbeatMonitor, moved_at
from zrun.agent.monitor.stacks import DumpTarget, TakenStacks, stack_of
from zrun.agent.monitor.waiting import joins_group
from zrun.core.diagnosis.user_code import format_call
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.decisions.hang.stall_terms import NAMED_AFTER_S
from zrun.spec.job import JobSpec

_LOCATED_AFTER_S: Final = NAMED_AFTER_S - 5.0
_UNUSUAL_FACTOR: Final = 1.25
"""Both are a little less than what the hang detector allows before it names a stall."""


@dataclass(slots=True)
class _Stall:
    began_at: float
    phase: Phase
    seconds: float = 0.0
    is_located: bool = False
    joins_group: bool = False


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
        self.stall_lines: dict[int, str] = {}
        """The line of each rank that has made no progress for long. Such a rank need not be a suspect."""
        self._stalls: dict[int, _Stall] = {}
        self._longest_stalls_s: dict[tuple[int, Phase], float] = {}
        """By rank and phase."""
        self._sampling: asyncio.Task[None] | None = None

    @property
    def _is_busy(self) -> bool:
        return self._sampling is not None and not self._sampling.done()

    @property
    def joining_ranks(self) -> list[int]:
        """The stalled ranks that are creating a process group. NCCL may spin there, so they need not be suspects."""
        return [rank for rank, stall in self._stalls.items() if stall.joins_group]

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
        self._locate_stalled_ranks(living)

    def _locate_stalled_ranks(self, living: Sequence[WorkerRecord]) -> None:
        """Take one stack of each rank that has stalled for long, unless it has paused as long in this phase before."""
        due = []
        for worker in living:
            if worker.heartbeat is None or worker.flags & (Flag.REPLACED | Flag.FINISHED | Flag.ERROR_REPORT):
                continue
            stall = self._follow_stall(worker.rank, moved_at(worker.heartbeat), worker.heartbeat.phase)
            usual_s = self._longest_stalls_s.get((worker.rank, stall.phase), 0.0)
            if not stall.is_located and stall.seconds >= max(_LOCATED_AFTER_S, _UNUSUAL_FACTOR * usual_s):
                due.append(worker)

        if due and self._spec.watchdog.enabled and not self._is_busy:
            for worker in due:
                self._stalls[worker.rank].is_located = True
            self._sampling = asyncio.get_running_loop().create_task(self._store_stall_lines(self._targets(due)))

    def _follow_stall(self, rank: int, began_at: float, phase: Phase) -> _Stall:
        stall = self._stalls.get(rank)
        if stall is None or stall.began_at != began_at:
            if stall is not None and stall.is_located:
                self._longest_stalls_s[rank, stall.phase] = stall.seconds
            self.stall_lines.pop(rank, None)
            stall = self._stalls[rank] = _Stall(began_at, phase)
        stall.seconds = time.monotonic() - began_at if began_at else 0.0
        return stall

    async def _store_stall_lines(self, targets: list[DumpTarget]) -> None:
        with contextlib.suppress(OSError):
            texts = await asyncio.gather(*map(stack_of, targets))
            stacks = {target.worker.rank: text for target, text in zip(targets, texts, strict=True)}
            # A rank may have made progress meanwhile.
            stacks = {rank: text for rank, text in stacks.items() if self._stalls[rank].is_located}
            self.stall_lines |= self._find_lines(TakenStacks(stacks))
            for rank, text in stacks.items():
                self._stalls[rank].joins_group = joins_group(text)

    async def _sample(self, targets: list[DumpTarget]) -> None:
        try:
            stacks = {target.worker.rank: await stack_of(target) for target in targets}
        except OSError:
            return  # a rank with an unreadable dump does not count as busy
        self._watched().stack_activity.record(stacks, self._watched().read(), time.monotonic())

    def _find_lines(self, stacks: TakenStacks) -> dict[int, str]:
        """Return where each rank stands: at a line of the user's code, or else in a library's function."""
        user_code = users_code(self._spec)
        lines = monitor_stacks.user_lines(stacks, user_code, Path(self._spec.workdir))
        calls = monitor_stacks.library_calls(stacks, user_code, in_torch=True)
        return calls | {rank: format_call(line, calls.get(rank)) for rank, line in lines.items()}
