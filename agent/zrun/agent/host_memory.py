"""Measures a job's host memory on this node, and carries out what decisions/memory_budget.py decides.

zrun has four *uses* for memory. The budget limits each, and has it *given up*, or freed, when training needs the room:

    use         what it is                                 measured by        freed by
    SNAPSHOTS   the local ranks' snapshots                 the shim's files   the ranks, or this module
    STAGING     the copy that a checkpoint is made from    the heartbeats     the ranks
    STANDBYS    the standby processes                      /proc              the node's state machine
    MIRRORS     copies of another node's snapshots         the shim's files   this module

The ranks read their limits from their heartbeat blocks, and free what they have mapped themselves. Files that no rank
has mapped are emptied here, on a thread, because that takes seconds.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from zrun.agent.attempt import Attempt
from zrun.agent.decisions.events import HostMemoryChanged
from zrun.agent.decisions.memory_budget import Limits, MemoryBudget, Reading, Use
from zrun.agent.decisions.state import NodeState
from zrun.agent.host import snapshot_files
from zrun.agent.host.allocation import AllocationMeter
from zrun.agent.host.usage import ZrunMemory
from zrun.core.host.memory import private_memory, read_memory
from zrun.core.ipc.heartbeat import Phase, RankMemory
from zrun.wire.report import Doing, HeldMemory

READ_S: Final = 0.25
"""How often `poll` checks whether the limits need an update."""
_UPDATE_S: Final = 1.0
"""While the ranks run, the uses are measured and the limits decided this often."""
_SIGNIFICANT_CHANGE_BYTES: Final = 64 << 20
"""A change of the free memory by this much brings that update forward."""
_RECENT_S: Final = 10.0
"""An OOM kill is seen seconds late, when zrun may have given up what it held."""
_STANDBY_BYTES: Final = 256 << 20
"""What a standby is expected to use, until a larger one has been measured."""
_USES_IN_RANKS: Final = {RankMemory.SNAPSHOTS: Use.SNAPSHOTS, RankMemory.STAGING: Use.STAGING}
_CONSEQUENCES: Final = {
    Use.SNAPSHOTS: "its snapshots, so a restart resumes from disk",
    Use.STAGING: "its copy for saves, so training may wait for them",
    Use.STANDBYS: "its standbys, so a restart takes longer",
    Use.MIRRORS: "its mirrors, so the job resumes from disk if it loses a node",
}


class HostMemory:
    """Keeps the memory that zrun holds for one job within the budget.

    `poll` periodically measures each use, has the MemoryBudget decide new limits, and passes those on. Call it on every
    iteration of the agent's loop, and before the state machine sees an order to run.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.held_by_zrun = ZrunMemory()
        """zrun's own total, which the leak detector must not count as the job's."""
        self._warn = warn
        self._budget = MemoryBudget()
        self._limits = Limits()
        self._held = dict.fromkeys(Use, 0)
        """The bytes that each use held at the last update."""
        self._held_history = deque([self._held], int(_RECENT_S / READ_S))
        """The values of `_held` in the last _RECENT_S, for the report of an OOM kill."""

        self._announced_reasons: dict[Use, str] = {}
        """The reason for each use that was given up and has not come back."""
        self._standby_bytes = _STANDBY_BYTES
        self._own_ranks: Collection[int] = ()
        self._added_ranks: list[int] = []
        """The ranks that the script has started. Their snapshots count as this node's own between attempts too."""

        self._allocation = AllocationMeter()
        self._checked_at = self._updated_at = float("-inf")
        self._free_bytes = 0
        """The node's free bytes at the last update."""
        self._freeing: asyncio.Task[None] | None = None

    def limit(self, use: Use) -> int:
        return self._limits.allowed_bytes.get(use, 0)

    def is_freeing(self, use: Use) -> bool:
        return use in self._limits.given_up

    def report(self) -> HeldMemory:
        held = self._held
        given_up = {use.value: why for use, why in self._announced_reasons.items()}
        return HeldMemory(held[Use.SNAPSHOTS], held[Use.STAGING], held[Use.STANDBYS], held[Use.MIRRORS], given_up)

    def held_lately(self) -> dict[str, int]:
        """The bytes of each use when zrun held the most in the last seconds."""
        return {use.value: size for use, size in max(self._held_history, key=lambda held: sum(held.values())).items()}

    def expect_launch(self, *, after_oom: bool) -> None:
        """Make the next `poll` take a new reading."""
        self._budget.after_oom = after_oom
        self._checked_at = float("-inf")
        self._updated_at = float("-inf")

    def poll(
        self, state: NodeState, attempt: Attempt | None, shim_pid: int | None, standbys: Collection[int], now: float
    ) -> HostMemoryChanged:
        """Update and enforce the limits, and return what the state machine needs to know of them.

        `attempt` is the latest one, even if it has ended. `standbys` are the standbys' pids.
        """
        self._announce(state.node)  # one call late, so that a warning before a launch belongs to the new attempt
        if attempt is not None:
            self._added_ranks = attempt.added_ranks or self._added_ranks
            self._own_ranks = {*attempt.ranks, *self._added_ranks}

        self._watch_setup(state)
        if now >= self._checked_at + READ_S:
            self._checked_at = now
            if self._needs_update(state, now):
                self._update(state, shim_pid, standbys, now)
            self._held_history.append(self._held)

        if attempt is not None:
            self._pass_limits_to_ranks(attempt)

        standbys_need = self._standby_bytes * max(1, len(state.record.workers))
        return HostMemoryChanged(
            standbys_fit=not self._budget.after_oom and self.limit(Use.STANDBYS) >= standbys_need,
            standbys_given_up=Use.STANDBYS in self._limits.given_up and bool(standbys),
            freeing=self._freeing is not None and not self._freeing.done(),
        )

    def _pass_limits_to_ranks(self, attempt: Attempt) -> None:
        # `wanted` means that the memory is wanted back, so the ranks must free it.
        for part, use in _USES_IN_RANKS.items():
            attempt.heartbeats.limit_memory(part, self.limit(use), wanted=use in self._limits.given_up)
        # The script's own save may gather the whole state on this node. Tell the ranks how much room it has.
        attempt.heartbeats.limit_memory(RankMemory.CONSOLIDATED, self._limits.max_save_bytes, wanted=False)

    def _watch_setup(self, state: NodeState) -> None:
        """Record the ranks' memory before their first step, for which a restart will need room again."""
        for worker in state.record.living_workers:
            heartbeat = worker.heartbeat
            if heartbeat is not None and not heartbeat.step and heartbeat.phase in (Phase.BOOT, Phase.SETUP):
                size = (private_memory(worker.pid) or 0) - heartbeat.staged_bytes
                local_rank = worker.rank - min(state.record.workers)
                self._budget.record_setup(local_rank, size)

    def _needs_update(self, state: NodeState, now: float) -> bool:
        if now >= self._updated_at + _UPDATE_S:
            return True
        # Memory changes quickly while ranks start or end, and while a use is being freed.
        if state.doing is not Doing.RUNNING or self._limits.given_up:
            return True
        return abs(read_memory().free - self._free_bytes) >= _SIGNIFICANT_CHANGE_BYTES

    def _update(self, state: NodeState, shim_pid: int | None, standbys: Collection[int], now: float) -> None:
        """Measure each use, get new limits from the budget, and start to empty the files that it gives up."""
        files = snapshot_files.list_by_use(shim_pid, self._own_ranks)
        reading = self._measure(state, files, standbys, now)
        limits = self._limits = self._budget.decide(reading, now)

        # The uses are ordered from the most valuable to the least, so this empties the mirrors before the snapshots.
        unwanted = [path for use in reversed(limits.given_up) for path in files.get(use, ())]
        if unwanted and (self._freeing is None or self._freeing.done()):
            self._freeing = asyncio.get_running_loop().create_task(asyncio.to_thread(snapshot_files.free, unwanted))

    def _measure(self, state: NodeState, files: dict[Use, list[str]], standbys: Collection[int], now: float) -> Reading:
        """Record what each use holds, and return that with all else that the budget needs to know."""
        heartbeats = [worker.heartbeat for worker in state.record.living_workers if worker.heartbeat is not None]
        ranks_bytes = _private_memory_of_ranks(state)
        held_in_files, memory = snapshot_files.measure(files)
        self._updated_at = now
        self._free_bytes = memory.free

        standby_sizes = [private_memory(pid) or 0 for pid in standbys]
        self._standby_bytes = max([self._standby_bytes, *standby_sizes])  # some may still be importing
        held = self._held = held_in_files | {
            Use.STAGING: sum(heartbeat.staged_bytes for heartbeat in heartbeats),
            Use.STANDBYS: sum(standby_sizes),
        }
        file_bytes = held[Use.SNAPSHOTS] + held[Use.MIRRORS]
        self.held_by_zrun = ZrunMemory(sum(held.values()), file_bytes if snapshot_files.are_in_shm(files) else 0)

        plan = state.record.plan
        # Nodes of the job that run on the same host share its memory.
        nodes = 1 + len(plan.same_host_node_ranks()) if plan is not None else 1
        if 0 < self._allocation.granted_bytes < memory.limit:
            # Slurm has granted less than any cgroup enforces. `min` picks the reading with less free memory.
            memory = min(memory, self._allocation.read(file_bytes, nodes, now))

        if ranks_bytes is not None:
            # The staging copy is in the ranks' processes, but it is zrun's.
            ranks_bytes = max(0, ranks_bytes - held[Use.STAGING])
        one_snapshot_bytes = sum(heartbeat.memory_bytes for heartbeat in heartbeats)
        script_save_bytes = max((heartbeat.state_bytes for heartbeat in heartbeats), default=0)
        return Reading(
            free=memory.free,
            limit=memory.limit,
            held=held,
            ranks=ranks_bytes,
            snapshot=one_snapshot_bytes,
            state=script_save_bytes,
            nodes=nodes,
        )

    def _announce(self, node: str) -> None:
        """Warn once of each use that is given up."""
        limits = self._limits
        for use in reversed(Use):
            if use in limits.given_up and use not in self._announced_reasons:
                self._announced_reasons[use] = limits.why
                self._warn(f"{limits.why}: {node} gives up {_CONSEQUENCES[use]}")
            elif use not in limits.given_up and self._held[use] > limits.negligible_bytes:
                # The use has come back, so giving it up again deserves a new warning.
                self._announced_reasons.pop(use, None)


def _private_memory_of_ranks(state: NodeState) -> int | None:
    """Return the ranks' total in bytes, or None unless all of them are running and can be measured."""
    if state.doing is not Doing.RUNNING:
        return None
    sizes = [private_memory(worker.pid) if worker.alive else None for worker in state.record.workers.values()]
    return None if None in sizes else sum(size or 0 for size in sizes)
