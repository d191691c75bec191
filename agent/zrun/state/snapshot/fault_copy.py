"""The copy at a fault: a surviving rank with CPU state copies the last step it finished, so that no step is repeated.

It is an optimization on top of periodic snapshots. Whenever the state may have changed since the end of that step, it
is refused and the job resumes from a snapshot.
"""

import json
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from zrun.core.batches.data_cursor import DataCursor
from zrun.core.errors import CheckpointError
from zrun.core.hooks.optimizer_steps import is_late
from zrun.core.hooks.patches import acquire
from zrun.core.hooks.table import BEFORE_STEP
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import CapturedState
from zrun.state.snapshot.page import PageWriter
from zrun.state.snapshot.slot import CopyOrigin, Slot
from zrun.state.snapshot.step_state import StepState, values_of
from zrun.state.tensors.families import describe_shard

WARMUP_STEPS: Final = 3
"""Optimizers and DDP create their state during these steps."""
_to_json: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class FaultCopy:
    """`step_done` and `verify` run on the training thread, `take` on any. They raise CheckpointError or OSError."""

    def __init__(self, train_state: TrainState, page: str, slot: Slot, origin: CopyOrigin, threads: int) -> None:
        self._train_state, self._origin, self._threads = train_state, origin, threads
        self._page_path, self._slot = page, slot
        self._lock = threading.Lock()
        self._state: StepState | None = None
        self._page: PageWriter | None = None
        self._progress = Progress()
        self._cursor: Callable[[], DataCursor] = DataCursor
        self._steps = 0
        self._updating = True
        self._taken: tuple[int, int] | None = None
        self._verified: list[str] = []
        self._replicas: list[int] = []
        """The ranks whose large tensors all equalled this rank's at the last snapshot."""

        def optimizer_begins(*_: Any) -> None:
            with self._lock:  # wait for a copy in progress
                self._updating = True

        self._patches = acquire("fault-copy")
        if self._patches is not None:
            self._patches.on_step(BEFORE_STEP, optimizer_begins)

    def close(self) -> None:
        if self._patches is not None:
            self._patches.remove()
        self._updating = True

    def step_done(self, progress: Progress, cursor: Callable[[], DataCursor]) -> None:
        """Record that this rank has finished the body of `progress.step`. `cursor` gives its data position."""
        with self._lock:
            self._updating = True
            state = self._state
            if state is None or self._steps < WARMUP_STEPS or not state.update(progress):
                state = self._state = StepState(self._train_state)
                self._page = None
                if not state.update(progress):
                    raise CheckpointError("the layout of the state changes whenever it is read")
            text = _to_json(state.record).encode()
            small = [shard.local for shard in state.small]
            if self._page is None or len(text) > self._page.room:
                about = {
                    "job": self._origin.job,
                    "attempt": self._origin.attempt,
                    "values": state.base_values,
                    "small": [describe_shard(shard) for shard in state.small],
                    "large": [describe_shard(shard) for shard in state.large],
                }
                self._page = PageWriter(self._page_path, about, small, 2 * len(text) + 4096)
            self._page.write(progress.step, small, text)
            self._progress, self._cursor = progress, cursor
            self._steps += 1
            self._updating = False

    def verify(self, snapshot: CapturedState) -> None:
        """Check the tracked state against a full capture of the same step, and note which ranks are replicas."""
        with self._lock:
            state = self._state
            if state is None:  # a captured loop may be saved before it has ended any step here
                raise CheckpointError("no step has been tracked")
            equal = {shard.name: ranks for shard, ranks in zip(snapshot.shards, snapshot.replicas.equal, strict=True)}
            tracked = {shard.name for shard in (*state.small, *state.large)}
            if tracked != equal.keys() or values_of(state.base_values, state.record) != snapshot.values:
                raise CheckpointError("the state changes in a way that is not tracked between snapshots")
            self._verified = [shard.name for shard in state.large]
            groups = {equal[name] for name in self._verified}
            self._replicas = sorted(set(range(self._origin.world_size)).intersection(*groups))

    def take(self, begins: Callable[[int], None] = lambda _: None) -> tuple[int, int] | None:
        """Copy the last finished step and return (step, bytes). None from the optimizer's step until the step ends.

        `begins` receives the size before the copy starts.
        """
        with self._lock:
            state, page = self._state, self._page
            if self._taken is not None:
                return self._taken
            if state is None or page is None:
                raise CheckpointError("no step has been finished")
            if self._updating:
                return None
            if self._patches is None or any(map(is_late, self._train_state.optimizers.values())):
                raise CheckpointError("the start of the optimizer's step is not observed")
            state.check_unchanged()
            small = [replace(shard, local=copy) for shard, copy in zip(state.small, page.newest, strict=True)]
            shards = [*small, *state.large]
            progress = replace(self._progress, cursor=self._cursor())
            header = self._origin.header(progress, values_of(state.base_values, state.record), shards)
            header["sample"] = state.record["sample"]
            header["replicas"] = self._replicas if self._verified == [shard.name for shard in state.large] else []
            tensors, size = [shard.local for shard in shards], sum(shard.bytes for shard in shards)
            begins(size)
            self._slot.write(tensors, self._threads)
            state.check_unchanged()  # the training thread may have run meanwhile
            self._slot.seal(header)
            self._taken = progress.step, size
            return self._taken
