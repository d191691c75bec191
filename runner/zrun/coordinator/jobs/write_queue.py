"""Updates the run files of all jobs in event order, in short time slices so that orders are not delayed."""

import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.journal.log import Entry
from zrun.decisions.actions import Action, CloseIncident, FinishJob, OpenIncident
from zrun.decisions.events import Command

SLICE_S: Final = 0.005
"""Time slice after which the queue yields to the event loop."""
VERDICTS_S: Final = 0.02
"""Time budget for verdicts per sweep. One for a 100-node job takes this long, and a hundred may be due."""


class WriteQueue:
    """Holds the events whose run files are yet to be built. `FileWriter` then does the I/O, on its own thread.

    The first event in an empty queue schedules a slice of work, and each slice schedules the next until none is left.
    """

    def __init__(self) -> None:
        self._waiting: deque[tuple[JobRecord, Entry, list[Action]]] = deque()
        self.schedule_call: Callable[[Callable[[], None]], object] = lambda call: call()
        """Schedules a call: immediately by default, or with `call_soon` on an event loop."""

    @property
    def is_empty(self) -> bool:
        return not self._waiting

    def put(self, job: JobRecord, entry: Entry, actions: list[Action]) -> None:
        """Queue an event and the actions that it produced."""
        self._waiting.append((job, entry, actions))
        if len(self._waiting) == 1:
            self.schedule_call(self._write_slice)

    def finish(self) -> None:
        """Process the whole queue now."""
        while self._waiting:
            self.write(*self._waiting.popleft())

    def write_due_verdicts(self, jobs: Iterable[JobRecord]) -> None:
        """Write the due verdicts, oldest first, within the time budget."""
        until = time.monotonic() + VERDICTS_S
        due = [job for job in jobs if job.run_files.verdict_due is not None]
        for job in sorted(due, key=lambda job: job.run_files.verdict_due or 0):
            job.run_files.write_verdict()
            if time.monotonic() >= until:
                break

    def write(self, job: JobRecord, entry: Entry, actions: list[Action], *, live: bool = True) -> None:
        """Update the run files for one event. A replay (not `live`) only completes the events and the incidents."""
        try:
            job.run_files.write(entry, actions, {incident.number: incident for incident in job.state.incidents})
            if not live:
                return
            # A resume may bring changed settings.
            if isinstance(entry.event, Command) and "spec" in entry.event.options:
                job.run_files.write_job(job.spec)
            # An incident or the job's end shows in the verdict at once. Other events wait for `write_due_verdicts`.
            if any(isinstance(action, OpenIncident | CloseIncident | FinishJob) for action in actions):
                job.run_files.write_verdict()
            else:
                job.run_files.defer_verdict(entry.n)
        except Exception as error:  # run files are informational; an error must not block orders
            why = f"{type(error).__name__}: {error}"
            job.log.exception("writing run files failed", because=entry.n, why=why)

    def _write_slice(self) -> None:
        until = time.monotonic() + SLICE_S
        while self._waiting:
            # The event stays queued during its write, so a `put` in that time does not schedule a second slice.
            self.write(*self._waiting[0])
            self._waiting.popleft()
            if self._waiting and time.monotonic() >= until:
                self.schedule_call(self._write_slice)
                return
