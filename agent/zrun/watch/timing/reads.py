"""Charges the training thread's reads from DataLoaders to its time account, and finds the loader that costs most.

The *time account*, which a TimeKeeper holds, divides a rank's time into parts, such as waiting for data. On a CPU, a
read costs its whole duration. On a GPU, it costs only the time for which the device is idle, which IdleTimer measures.
"""

import sys
import traceback
from collections import Counter
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks import dynamo
from zrun.core.ipc.time_account import SEES_READS, LoaderInfo, Part
from zrun.core.ipc.time_keeper import TimeKeeper
from zrun.watch.errors.locations import user_line
from zrun.watch.timing.device_idle import IdleTimer, find_idle_timer

_SAMPLE_EVERY_S: Final = 0.25
"""The loader and the script's line are looked up each time the rank has waited this long."""


class ReadTimer:
    """Times one read at a time: `begin` ignores a read inside another."""

    def __init__(self, keeper: TimeKeeper, guard: Guard) -> None:
        self._guard = guard
        self._keeper = keeper
        self._part: Part | None = None
        """The part of the time account to which the read in progress is charged."""
        self._began_at = 0.0
        """When that read began, by the keeper's clock, which leaves out time that is already charged."""
        self._idle_timer: IdleTimer | None = None
        """None on a CPU. The device is looked for at the first timed read."""
        self._looked_for_device = False
        self._unsampled_s = 0.0
        """The time spent in reads since the last `_sample`."""
        self._waited_s: Counter[LoaderInfo] = Counter()

    def begin(self, part: Part) -> bool:
        """Return whether the read is timed, in which case `end` must follow."""
        # The keeper counts waits only after the first step, and outside evaluations and saves.
        if self._part is not None or not self._keeper.counts_waits:
            return False

        if not self._looked_for_device:
            self._looked_for_device = True
            self._idle_timer = find_idle_timer(self._keeper)
            self._keeper.measured_wait_flags |= SEES_READS
            if self._idle_timer is not None:
                # A GPU's idle time is known only later, so the keeper calls this after each step to charge it.
                self._keeper.flush_device_times = dynamo.hide_from_compiler(
                    self._guard.wrap(self._idle_timer.charge_completed_reads)
                )

        if self._idle_timer is not None:
            self._idle_timer.begin(part)
        self._part = part
        self._began_at = self._keeper.now()
        return True

    def end(self, workers: int, *, persistent: bool) -> None:
        """Charge the read that `begin` has started. Pass its loader's `num_workers` and `persistent_workers`."""
        part = self._part
        assert part is not None
        self._part = None
        seconds = self._keeper.now() - self._began_at
        if self._idle_timer is None:
            self._keeper.add(part, seconds)
        else:
            self._idle_timer.end(part, seconds)

        self._unsampled_s += seconds
        if self._unsampled_s >= _SAMPLE_EVERY_S:
            self._sample(workers, persistent=persistent)

    def _sample(self, workers: int, *, persistent: bool) -> None:
        """Attribute the waits since the last sample to this loader, and publish the one that has cost most."""
        stack: Any = traceback.walk_stack(sys._getframe())  # noqa: SLF001 - the documented way to the current frame
        frames = [(frame.f_code.co_filename, line) for frame, line in stack]
        # A loader is identified by the line of the script that reads it, and by its settings.
        loader = LoaderInfo(user_line(frames[::-1]) or "", workers, persistent)
        self._waited_s[loader] += self._unsampled_s  # type: ignore[assignment]  # a Counter takes floats too
        self._unsampled_s = 0.0
        self._keeper.name_loader(self._waited_s.most_common(1)[0][0])
