"""Starts a coordinator on a stored journal, in this process and without a server."""

import contextlib

from tests.simulation.loggers import make_log

from zrun.coordinator.cluster import startup
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.embedded import begin_embedded
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Journal, Listener
from zrun.coordinator.recovery import rebuild


@contextlib.contextmanager
def started_coordinator(folder, *, embedded):
    """Yield its cluster, whose clock stands still. At the end, its journal and the run files are written."""
    logged = []
    log = make_log(logged)
    with contextlib.closing(Journal(folder.journal)) as journal, contextlib.closing(FileWriter(log)) as writer:
        clock = MachineClock(monotonic=lambda: 0.0)
        cluster = Cluster(journal, writer, clock, SilenceClock(), log, counted=not embedded)
        if embedded:
            begin_embedded(cluster, folder)
        rebuild(cluster, journal)
        clock.continue_from(journal.last_event_at)
        journal.start(Listener(lambda _: None, lambda _: None))
        startup.begin(cluster)
        yield cluster

        cluster.handle_commit(journal.last_event_number)
        for job in cluster.jobs.values():
            job.run_files.write_verdict()
        writer.drain(30)
    assert [line for line in logged if "machine failed" in str(line) or "files failed" in str(line)] == []
