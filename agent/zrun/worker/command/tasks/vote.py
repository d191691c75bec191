"""Has the members of a script's first process group agree on whether they are tasks of one srun step, and so one job.

A member that left for the joined job alone would have the others wait forever. So they vote in the group's store,
before they connect to each other. The first decision that is stored there holds for all.
"""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.storage import reads

JOIN: Final = "join"
NOT_TASKS: Final = "not tasks"
"""The decision if the group has processes that a task has started, and not srun.

Any decision other than JOIN and NOT_TASKS is a reason against joining, in words for the user.
"""

_PREFIX: Final = "zrun/tasks/"
_POLL_S: Final = 0.05
_FIRST_WAITS_S: Final = 30.0
"""Rank 0 needs less patience than the others: it begins to vote only once they have all connected to its store."""
_OTHERS_WAIT_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class Task:
    """What one member knows of itself.

    Attributes:
        step: The call of srun that has started it, as Slurm's JOB.STEP, such as "4711.0".
        number: Its SLURM_PROCID.
        names: What its job would be named after.
        runs: The parent of its run directories.
        own_folder: A folder that the others see too, if they share its file system.
        has_token: The user has set a token, so the nodes need no shared folder.
        objection: The decision that it demands, or "" if it can join.
        obstacle: Why it must start its script again in order to join, or "".
        command_key: Identifies its command in a later allocation, or is "" if the tasks cannot meet there unaided.
        port: A free port. Rank 0's is where the nodes of the joined job meet.

    """

    step: str
    number: str
    names: list[str]
    runs: str
    own_folder: str
    has_token: bool
    objection: str
    obstacle: str = ""
    command_key: str = ""
    port: int = 0


class Vote:
    """One member's part. Rank 0 describes itself, and each member then objects or counts itself as ready.

    The last one to be ready decides for JOIN. A member that has waited too long decides against it.

    The store has these keys:

        first       rank 0's Task, as JSON
        task-N      the number of members whose SLURM_PROCID is N; more than 1 means that a task has started others
        obstacle    why the members must start again, if any of them must
        unlike      exists if a member has another `command_key` than rank 0, or does not see its files
        ready       the number of members without an objection
        decision    the outcome, which is written once
        left        the number of members that have read the decision JOIN
    """

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._deadline = time.monotonic() + (_OTHERS_WAIT_S if rank else _FIRST_WAITS_S)

        # After JOIN, these three are equal in all members. They have the meanings that they have in a Task.
        self.obstacle = ""
        self.command_key = ""
        self.port = 0

    def take_part(self, task: Task) -> str:
        """Return the decision. After JOIN, no member needs the store any more."""
        if task.objection:
            return self._decide(task.objection)

        if self._rank == 0:
            self._store.set(f"{_PREFIX}first", json.dumps(asdict(task)))
        self._wait_until(lambda: self._has("first") or self._has("decision"))
        if self._has("first"):
            self._cast(task, self._read_first())

        self._wait_until(lambda: self._has("decision"))
        # Normally this only reads the decision. The text becomes the decision if the wait has timed out.
        decision = self._decide("some members of their group are late, or have no zrun in front of them")
        if decision == JOIN:
            self._read_terms()
            self._leave()
        return decision

    def _cast(self, task: Task, first: Task) -> None:
        """Object if this member cannot form one job with rank 0, which is `first`. Otherwise count it as ready."""
        # Equal paths may be on different local disks, so rank 0's folder must also be visible from here.
        shares_runs = task.runs == first.runs and reads.exists(Path(first.own_folder))
        if task.obstacle:
            self._store.set(f"{_PREFIX}obstacle", task.obstacle)
        if task.command_key != first.command_key or not shares_runs:
            self._add("unlike", 1)

        if task.step != first.step:
            self._decide("they belong to several steps")
        elif self._add(f"task-{task.number}", 1) > 1:
            self._decide(NOT_TASKS)
        elif task.names != first.names:
            self._decide("their scripts or their names differ")
        elif not (shares_runs or task.has_token):
            self._decide(f"they share neither {first.runs} nor a ZRUN_TOKEN")
        elif self._add("ready", 1) == self._size:
            self._decide(JOIN)

    def _read_first(self) -> Task:
        return Task(**json.loads(self._store.get(f"{_PREFIX}first")))

    def _read_terms(self) -> None:
        first = self._read_first()
        self.port = first.port
        if self._has("obstacle"):
            self.obstacle = self._store.get(f"{_PREFIX}obstacle").decode()
        if not self._has("unlike"):
            self.command_key = first.command_key

    def _leave(self) -> None:
        """Sign off. Rank 0 waits until all members have done so, because the store ends with its process."""
        with suppress(RuntimeError):  # rank 0 may be gone before its store has answered
            self._add("left", 1)
        if self._rank == 0:
            self._deadline = time.monotonic() + _OTHERS_WAIT_S
            self._wait_until(lambda: self._add("left", 0) == self._size)  # adding 0 reads the counter

    def _decide(self, proposal: str) -> str:
        """Return the decision, which is `proposal` unless there was one already."""
        decision: bytes = self._store.compare_set(f"{_PREFIX}decision", "", proposal)
        return decision.decode()

    def _add(self, key: str, amount: int) -> int:
        return int(self._store.add(_PREFIX + key, amount))

    def _has(self, key: str) -> bool:
        return bool(self._store.check([_PREFIX + key]))

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        """Poll until the deadline. The store's own `wait` would print a native stack when its time is up."""
        while not is_done() and time.monotonic() < self._deadline:
            time.sleep(_POLL_S)
