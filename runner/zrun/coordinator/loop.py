"""Runs the cluster on an asyncio loop: delivers journal commits, runs sweeps and fires timers.

A *sweep* (timers.py) is one round of the periodic checks. Each job's state machine also has a deadline, at which it
expects a timer event.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from typing import Final

from zrun.coordinator.cluster import startup
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.embedded import forget_resume, submit_embedded
from zrun.coordinator.jobs.clock import SWEEP_S
from zrun.coordinator.journal.log import Journal, Listener
from zrun.coordinator.nodes.final_reports import recover_at_startup
from zrun.coordinator.recovery import evict_old_jobs, save_due_states
from zrun.coordinator.timers import Sweep
from zrun.core.run_dir import RunFolder

LEAST_WAIT_S: Final = 0.005
_STALLED: Final = "its storage does not answer"


class _Alarm:
    """Wakes the sweep at the earliest deadline of any machine.

    A job's timer would otherwise fire only at the next sweep, up to SWEEP_S late.
    """

    def __init__(self, cluster: Cluster, sweep: Sweep) -> None:
        self._cluster = cluster
        self._sweep = sweep
        self._handle: asyncio.TimerHandle | None = None
        self._at = math.inf

    def set(self) -> None:
        """Set the alarm to the earliest deadline of all jobs, replacing any other."""
        deadline = self._cluster.next_deadline()
        if self._handle is not None:
            if deadline == self._at:
                return
            self._handle.cancel()
            self._handle = None

        self._at = deadline
        wait_s = max(LEAST_WAIT_S, deadline - self._cluster.clock.now())
        if wait_s <= 2 * SWEEP_S:  # every sweep calls `set`, so a more distant deadline needs no timer yet
            self._handle = asyncio.get_running_loop().call_later(wait_s, self._ring)

    def on_decision(self, job: str | None) -> None:
        """Reschedule if a decision for this job (None: any job) moved the earliest deadline."""
        record = self._cluster.unfinished_jobs.get(job) if job is not None else None
        if job is None or (record is not None and record.machine.deadline() < self._at):
            self.set()

    def _ring(self) -> None:
        self._handle = None
        self._sweep.fire_timers()
        self.set()


@contextlib.asynccontextmanager
async def run_cluster(
    cluster: Cluster, journal: Journal, embedded: RunFolder | None, lead_lost: Callable[[str], None]
) -> AsyncIterator[Sweep]:
    """Start the journal writer and the sweeps. On exit the sweeps stop; the caller closes the journal.

    `embedded` is the run directory if this coordinator serves a single job, which is then submitted or resumed here.
    `lead_lost` is called if another coordinator takes the journal over.
    """
    loop = asyncio.get_running_loop()
    sweep = Sweep(cluster)
    alarm = _Alarm(cluster, sweep)
    cluster.pipeline.on_decided = alarm.on_decision
    cluster.write_queue.schedule_call = loop.call_soon

    journal.start(
        Listener(
            lambda event_number: _from_thread(loop, cluster.handle_commit, event_number),
            lambda text: _from_thread(loop, cluster.set_journal_error, text),
            lambda why: _from_thread(loop, lead_lost, why),
        )
    )

    startup.begin(cluster)
    # A job may have finished while no coordinator was running.
    finished = recover_at_startup(cluster)
    last_event_number = submit_embedded(cluster, embedded, just_finished=finished) if embedded is not None else 0

    sweeping = asyncio.create_task(_sweep_forever(cluster, journal, sweep, alarm))
    try:
        # Delete the launch's request, resume.json, only once the events that it has caused are durable.
        if embedded is not None:
            await cluster.until_committed(last_event_number)
            await forget_resume(cluster, embedded)
        yield sweep
    finally:
        sweeping.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await sweeping


async def _sweep_forever(cluster: Cluster, journal: Journal, sweep: Sweep, alarm: _Alarm) -> None:
    while True:
        try:
            _check_for_stall(cluster, journal)
            sweep.run()
            alarm.set()
            save_due_states(cluster, journal)
            evict_old_jobs(cluster)
        except Exception as error:  # fault detection depends on sweeps, so keep running
            cluster.log.exception("sweep failed", why=f"{type(error).__name__}: {error}")
        await asyncio.sleep(SWEEP_S)


def _check_for_stall(cluster: Cluster, journal: Journal) -> None:
    """Treat a local journal whose storage does not answer like one on a full disk."""
    journal_error = cluster.pipeline.journal_error
    if journal.stalled and not journal.shared and journal_error is None:
        cluster.set_journal_error(_STALLED)
    elif not journal.stalled and journal_error == _STALLED:
        cluster.set_journal_error(None)


def _from_thread(loop: asyncio.AbstractEventLoop, call: object, value: object) -> None:
    """Have the event loop run `call(value)`. The journal's writer thread calls this."""
    with contextlib.suppress(RuntimeError):  # the loop is closed; the event is already journaled
        loop.call_soon_threadsafe(call, value)  # type: ignore[arg-type]
