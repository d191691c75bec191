"""Answers queries about a run whose coordinator has exited, with the HTTP routes that the coordinator had.

A copy of the journal is replayed, so that the directory is neither locked nor changed and the run can be resumed. The
run of a standing cluster has no journal, and is replayed from its events (stored_events.py).
"""

import shutil
import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from fastapi import FastAPI
from structlog.typing import FilteringBoundLogger

from zrun.coordinator.api import errors
from zrun.coordinator.api.dashboard import dashboard_data_router
from zrun.coordinator.api.dashboard_feed import DashboardFeed
from zrun.coordinator.api.job_queries import job_queries_router
from zrun.coordinator.api.responses import DashboardState
from zrun.coordinator.api.stream import ChangeFeed
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.embedded import read_spec
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.series import Series
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry, Journal, JournalError
from zrun.coordinator.recovery import rebuild
from zrun.coordinator.stored_events import is_of_standing_cluster, read_entries
from zrun.core.errors import NotFoundError
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_timestamp
from zrun.decisions.events import Submitted


class ArchivedRun:
    """A job as of its last journaled event. Raises JournalError, or NotFoundError if the journal lacks the job."""

    def __init__(self, job: str, folder: RunFolder, log: FilteringBoundLogger) -> None:
        cluster = _replay(job, folder, log)
        if job not in cluster.jobs:
            raise NotFoundError(f"{folder.journal} has no record of {job}", f"see {folder.supervisor_log}")

        record = cluster.jobs[job]
        self._record = record
        # The journal has the directory's original path, but the user may have moved it. Read all files from `folder`.
        record.folder = folder
        record.run_files.folder = folder
        record.chart_series = Series(folder, cluster.file_writer)  # the points of the dashboard's charts
        record.views.chart_series = record.chart_series
        verdict = record.run_files.read_verdict()
        if (correction := cluster.pipeline.replay_check.find_correction(record.state, verdict)) is not None:
            record.machine.handle(correction, record.last_event_number, cluster.clock.now())
            cluster.update_live(record)
        record.views.restore_from_verdict(verdict)

        # The replay has left the clock standing at the last journaled event. The charts may have later points.
        cluster.clock.continue_from(max(cluster.clock.now(), record.chart_series.newest().get("at_s") or 0.0))
        record.views.restore_standstills()

        self._feed = DashboardFeed(cluster)
        self.app = FastAPI(openapi_url=None, redirect_slashes=False)
        errors.install(self.app)
        # `include_router` would build each route again at the first request, while another thread may open a run.
        for router in (job_queries_router(cluster), dashboard_data_router(cluster, ChangeFeed())):
            self.app.router.routes.extend(router.routes)

    def dashboard_state(self) -> DashboardState:
        """Return the dashboard's data: the job's history as "story", and its last known status as "now"."""
        record = self._record
        status = self._feed.now(record)
        status["secrets_missing"] = []  # an archived run waits for none

        # Steps are journaled only now and then. If the run was cut off before its end, the charts' newest "point" may
        # therefore have a later step than the journal.
        if not record.state.has_ended and status["point"].get("attempt") == status["attempt"]:
            status["step"] = max(status["step"], int(status["point"]["step"] or 0))
        return {"job": record.id, "story": record.views.history(), "now": status}


def journal_files(folder: RunFolder) -> list[Path]:
    """Return the database and the logs that a killed coordinator may have left beside it."""
    return [folder.journal.with_name(folder.journal.name + suffix) for suffix in ("", "-wal", "-journal")]


def _replay(job: str, folder: RunFolder, log: FilteringBoundLogger) -> Cluster:
    """Rebuild a cluster from a temporary copy of the journal. Its clock stands still at the last event."""
    with tempfile.TemporaryDirectory(prefix="zrun-journal-") as temporary:
        try:
            for path in journal_files(folder):
                with suppress(FileNotFoundError):
                    shutil.copyfile(path, Path(temporary, path.name))

            with closing(Journal(RunFolder(Path(temporary)).journal)) as journal, closing(_NullWriter(log)) as writer:
                frozen_clock = MachineClock(monotonic=lambda: 0.0)
                cluster = Cluster(journal, writer, frozen_clock, SilenceClock(), log)
                rebuild(cluster, journal)
                frozen_clock.continue_from(journal.last_event_at)  # sets its time
                if not cluster.jobs and reads.exists(folder.slurm_job):
                    cluster.replay(_submission_entry(job, folder))
                elif is_of_standing_cluster(folder):
                    for entry in read_entries(job, folder):
                        cluster.replay(entry)
                        frozen_clock.continue_from(entry.at)
                    cluster.pipeline.replay_check.is_of_other_release = True  # so that the stored facts win
        except (JournalError, OSError) as error:
            # The message should name the user's journal, not the copy.
            message = str(error).replace(temporary, str(folder.root))
            raise JournalError(message, f"`zrun describe {job}` and `zrun logs {job}` do not need it") from error
    return cluster


def _submission_entry(job: str, folder: RunFolder) -> Entry:
    """Build the first journal entry for a run that has none, because it still waits for its first Slurm allocation."""
    _, spec_json = read_spec(folder)
    submitted = Submitted(job, spec_json, str(folder.root))
    return Entry(
        n=1, job=job, at=0.0, wall_timestamp=format_timestamp(folder.spec_json.stat().st_mtime), event=submitted
    )


class _NullWriter(FileWriter):
    """Writes nothing. A replay would otherwise add what is missing from the run's files."""

    def append_line(self, folder: Path, path: Path, line: str) -> None:
        pass

    def put(self, folder: Path, path: Path, value: Any, lost: Callable[[], None] | None = None) -> None:
        pass
