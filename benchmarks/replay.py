"""Measures the CPU time to replay a journal of a million events from a thousand jobs.

    python benchmarks/replay.py [--jobs 1000] [--events 1000] [--live 10]

Finished jobs have a saved state. The newest `--live` jobs have none and are replayed event by event.
"""

import json
import tempfile
import time
from pathlib import Path
from typing import Any

import click
import structlog

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.saved_state import AFTER_END_S, EVENTS_PER_SAVE
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Journal, Listener
from zrun.coordinator.recovery import rebuild, save_due_states
from zrun.decisions.events import AttemptStarted, Event, NodeHeard, ProgressVerified, Submitted
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.wire.report import Doing

SILENT = structlog.wrap_logger(structlog.ReturnLogger(), processors=[]).bind()


class Clock(MachineClock):
    """A manually set clock."""

    at = 0.0

    def now(self) -> float:
        return self.at


def events(job: str, run_dir: Path, count: int, *, over: bool) -> list[Event]:
    spec = spec_to_dict(JobSpec(name="job", run=["train.py"], nproc_per_node=8))
    first: list[Event] = [
        Submitted(job, spec, str(run_dir)),
        NodeHeard("n1", "b1", Doing.IDLE, 0, 0),
        NodeHeard("n1", "b1", Doing.RUNNING, 1, 1, ranks=8),
        AttemptStarted(1, 1, 0),
    ]
    steps: list[Event] = [ProgressVerified(1, step + 1) for step in range(count - len(first) - over)]
    return first + steps + ([NodeHeard("n1", "b1", Doing.FINISHED, 1, 1, ranks=8)] if over else [])


def write(place: Path, jobs: int, count: int, live: int) -> None:
    """Write the journal through a real cluster, so that saved states are taken as in production."""
    journal, file_writer, clock = Journal(place / "journal.db"), FileWriter(SILENT), Clock()
    list(journal.replay())
    cluster = Cluster(journal, file_writer, clock, SilenceClock(), SILENT)
    journal.start(Listener(lambda _n: None, lambda _text: None))
    for number in range(jobs):
        name = f"job-{number:06x}"
        over = number < jobs - live
        for event in events(name, place / name, count if over else min(count, EVENTS_PER_SAVE - 1), over=over):
            clock.at += 0.001
            cluster.emit(name, event)
        cluster.handle_commit(cluster.pipeline.last_n)
        clock.at += AFTER_END_S
        save_due_states(cluster, journal)
    file_writer.drain(600.0)
    journal.close()
    file_writer.close()


def read(place: Path) -> dict[str, Any]:
    journal, file_writer = Journal(place / "journal.db"), FileWriter(SILENT)
    cluster = Cluster(journal, file_writer, MachineClock(), SilenceClock(), SILENT)
    cpu, wall = time.process_time(), time.monotonic()
    rebuild(cluster, journal)
    found = {
        "events": journal.last_event_number,
        "jobs": len(cluster.jobs),
        "live": len(cluster.unfinished_jobs),
        "cpu_s": round(time.process_time() - cpu, 2),
        "wall_s": round(time.monotonic() - wall, 2),
    }
    journal.close()
    file_writer.close()
    return found


@click.command()
@click.option("--jobs", default=1000, show_default=True)
@click.option("--events", "count", default=1000, show_default=True)
@click.option("--live", default=10, show_default=True)
def main(jobs: int, count: int, live: int) -> None:
    with tempfile.TemporaryDirectory(prefix="zrun-replay-") as place:
        write(Path(place), jobs, count, live)
        print(json.dumps(read(Path(place)), indent=2))


if __name__ == "__main__":
    main()
