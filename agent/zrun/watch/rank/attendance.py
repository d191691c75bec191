"""Lets the ranks find out whether one of them has left out zrun's part in a framework's training.

An error may switch that part off on one rank alone. The others would then wait for it in zrun's first exchange, while
it waits for them in the training's first collective. So that rank leaves a note in the store of the default process
group, without waiting, and the others take attendance there before their first exchange.

Attendance is taken once in a process. A rank that fails later closes its connections instead (tree.py).
This module must not import torch.
"""

import sys
from datetime import timedelta
from typing import Any, Final

from zrun.core.hooks import patches
from zrun.core.hooks.dynamo import Observation
from zrun.core.ipc.meetings import meeting
from zrun.watch.rank.context import RankContext

_C10D: Final = "torch.distributed.distributed_c10d"
_TIMEOUT: Final = timedelta(hours=2)
"""It can be this long, because the watchdog detects a hang sooner."""


class Attendance:
    """Get it from `rank.part`."""

    def __init__(self, rank: RankContext) -> None:
        self.was_complete = False
        """Several ranks have all attended, so each expects the others in every later training too."""
        self._rank = rank
        self._is_absent = False
        self._resumes = True

    def report_absence(self, *, resumes: bool) -> None:
        """Tell the others, once there is a group, that this rank is absent. It may still be one that `resumes`."""
        if self._rank.world_size == 1 or self.was_complete:
            return
        self._resumes = self._resumes and resumes
        if not self._is_absent:
            self._is_absent = True
            self._await_groups()
        self._leave_note()

    def _await_groups(self) -> None:
        def observer(*_args: Any, **_kwargs: Any) -> Observation:
            yield
            self._leave_note()

        # A framework has imported torch, which imports this module unless it was built without it.
        if _C10D in sys.modules and (hooks := patches.acquire("attendance")):
            hooks.observe("init_process_group", observer)

    def _leave_note(self) -> None:
        if (store := self._store()) is None:
            return
        if not self._resumes:  # first, so that every rank sees it once it knows of the absence
            store.set(self._key("not-resuming"), str(self._rank.rank))
        store.compare_set(self._key("result"), "", "incomplete")

    def is_complete(self) -> bool:
        """Return whether every rank takes part. Waits until all have called it, or one has reported its absence."""
        if self.was_complete or (store := self._store()) is None:
            return True
        if self._is_absent:
            return False
        if not store.check([self._key("result")]):
            if store.add(self._key("present"), 1) == self._rank.world_size:
                store.compare_set(self._key("result"), "", "complete")
            with meeting():  # shows the watchdog that this rank waits for the others
                store.wait([self._key("result")], _TIMEOUT)
        self.was_complete = bool(store.get(self._key("result")) == b"complete")
        return self.was_complete

    def find_rank_without_resume(self) -> int | None:
        """Return a rank that is known to take no part in the choice of a checkpoint. This does not wait."""
        store = self._store()
        key = self._key("not-resuming")
        return int(store.get(key)) if store is not None and store.check([key]) else None

    def _store(self) -> Any:
        """Return the default group's store, or None unless that group has all ranks, and there are several."""
        c10d: Any = sys.modules.get(_C10D)
        is_initialized = getattr(c10d, "is_initialized", bool)  # it is missing during the module's import
        if self._rank.world_size == 1 or not is_initialized() or c10d.get_world_size() != self._rank.world_size:
            return None
        return c10d._get_default_store()  # noqa: SLF001 - no public name

    def _key(self, name: str) -> str:
        return f"zrun/attendance/{self._rank.attempt}/{name}"
