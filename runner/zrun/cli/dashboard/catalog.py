"""The runs that `zrun dashboard` serves, each read from its coordinator or else from its directory."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from structlog.typing import FilteringBoundLogger

from zrun.client import credential_store, slurm_record, unlisted_runs
from zrun.client.disk_use import add_disk_use, without_deleted
from zrun.client.job_argument import choose
from zrun.client.lookup import Target, as_shown, read_json
from zrun.client.stored import StoredSpec
from zrun.coordinator.archive import ArchivedRun, journal_files
from zrun.coordinator.jobs.series import FILE as SERIES_FILE
from zrun.coordinator.jobs.series import read_loss
from zrun.coordinator.server.hidden_secrets import FOR_VIEWER
from zrun.coordinator.stored_events import is_of_standing_cluster
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.strings import credentials
from zrun.core.strings.formatting import format_timestamp
from zrun.core.strings.text import map_leaves
from zrun.decisions.views.decoding import StatusView, decode, decode_status
from zrun.decisions.views.job_list import first_start, format_command, matches, searchable_reason, secrets_of

_CACHED_RUNS: Final = 32
_PARALLEL_QUERIES: Final = 16
_SILENT_FOR_S: Final = 15.0
"""How long a standing coordinator that has not answered is left alone. Each request to it may take seconds to fail."""


class _KnownRun(NamedTuple):
    target: Target
    started: float | None
    """The time of its launch, or None if the run is only selected."""


class RunCatalog:
    """Lists and queries the runs of `zrun ls`, and `selected`, which need not be among them. All methods block.

    A live run is queried at its coordinator. Any other is opened as an ArchivedRun, which stays in a cache until the
    run's files change.
    """

    def __init__(self, selected: Target | None, log: FilteringBoundLogger) -> None:
        self.secrets: set[str] = set()
        """The credentials in the arguments of the runs that were read. The server hides them in its responses."""
        self._selected = selected
        self._silent_until: dict[str, float] = {}
        # `_version` is only a part of the cache's key, so that a run whose files have changed is opened again.
        self._open_archive = lru_cache(_CACHED_RUNS)(lambda job, folder, _version: ArchivedRun(job, folder, log))
        # FastAPI changes the process's warning filters while it builds a route, which two threads must not do at once.
        self._opening = threading.Lock()

    def find(self, job: str) -> Target:
        """Resolve an id, a unique prefix or a name. Raises NotFoundError or UsageError."""
        runs = self._runs()
        chosen_id = choose(job, [(target.job, target.name) for target, _ in runs.values()])
        target, _ = runs[chosen_id]
        return target

    def summaries(self, skip: int, limit: int, words: str = "") -> dict[str, Any]:
        """Return a page of the job list, newest first, without opening any journal. `words` filter it."""
        runs = list(self._runs().values())
        with ThreadPoolExecutor(_PARALLEL_QUERIES) as pool:
            if words.strip():
                match_flags = pool.map(lambda run: self._matches(run.target, words), runs)
                runs = [run for run, matching in zip(runs, match_flags, strict=True) if matching]
            shown = runs[skip : skip + limit]
            jobs = list(pool.map(lambda run: _summary(run.target, run.started, self._read_command(run.target)), shown))
        add_disk_use(jobs, "run_dir")
        return {"jobs": jobs, "total": len(runs)}

    def query(self, target: Target, resource: str, params: dict[str, str]) -> dict[str, Any] | ArchivedRun:
        """Return the coordinator's response or, if the run has none, the archive that can answer instead."""
        self._read_command(target)  # adds the run's credentials to `secrets`
        # `target.coordinator` is a standing coordinator, which answers for finished jobs too.
        is_stored = target.folder is not None and is_of_standing_cluster(target.folder)
        is_silent = is_stored and time.monotonic() < self._silent_until.get(target.coordinator, 0.0)
        if not is_silent and (target.coordinator or not target.has_final_state()):
            try:
                with target.client() as client:
                    path = f"/api/jobs/{target.job}{resource}"
                    response: dict[str, Any] = client.call("GET", path, params=params, headers={FOR_VIEWER: "1"})
                    return response
            except (UnreachableError, NotAllowedError):  # another job's coordinator may have the port by now
                if target.coordinator and not is_stored:
                    raise
                if target.coordinator:
                    self._silent_until[target.coordinator] = time.monotonic() + _SILENT_FOR_S
            except NotFoundError:  # as after the coordinator has lost its journal
                if not is_stored:
                    raise

        if target.folder is None or not (
            is_stored or target.folder.journal.exists() or slurm_record.read(target.folder)
        ):
            raise UnreachableError(
                f"{target.job} has no journal in its run directory", f"see `zrun describe {target.job}`"
            )
        with self._opening:
            return self._open_archive(target.job, target.folder, _journal_version(target.folder))

    def page(self, target: Target) -> dict[str, Any]:
        """Return the dashboard's data for a run.

        A page has two parts: `now` is the current state, and `story` the job's history. An archive knows only the
        journal, so its state is corrected for a run that was interrupted, belongs to Slurm or has no journal.
        """
        source = self.query(target, "/page", {})
        page: dict[str, Any] = dict(source.dashboard_state()) if isinstance(source, ArchivedRun) else source
        if isinstance(source, ArchivedRun):
            has_journal = target.folder is not None and target.folder.journal.exists()
            if page["now"]["state"] not in FINAL or not has_journal or slurm_record.read(target.folder):
                status = _status(target)
                page["now"] |= {"state": status["state"], "reason": status["reason"]}
            # Leave out the checkpoints that have been deleted since.
            page["story"] = without_deleted(page["story"], target.folder)
        page["now"]["read_only"] = True
        return page

    def _read_command(self, target: Target) -> str:
        """Return the run's command for display, and note its credentials."""
        spec = read_json(target.folder.spec_json) if target.folder else {}
        kept = credential_store.read(target.job)
        self.secrets |= secrets_of(map_leaves(spec, str, lambda text: credentials.reveal(text, kept)))
        return format_command(decode(StoredSpec, spec)["run"])

    def _matches(self, target: Target, words: str) -> bool:
        command = self._read_command(target)  # adds the run's credentials to `secrets`
        status = _status(target)
        bad_loss = status["bad_losses"][-1]["text"] if status["bad_losses"] else None
        reason = searchable_reason(status["reason"], bad_loss, frozenset(self.secrets))
        return matches(words, [target.job, target.name, status["state"], command, reason])

    def _runs(self) -> dict[str, _KnownRun]:
        """Return the runs by their job's id, newest first."""
        runs = {
            entry.job: _KnownRun(
                Target(entry.job, entry.name, RunFolder(entry.folder), entry.coordinator), entry.started
            )
            for entry in unlisted_runs.list_all_runs()
        }
        if (selected := self._selected) is not None:
            runs[selected.job] = _KnownRun(selected, runs[selected.job].started if selected.job in runs else None)
        return runs


def _status(target: Target) -> StatusView:
    try:
        return as_shown(target.status())
    except (ZrunError, OSError) as error:
        hint = error.hint if isinstance(error, ZrunError) else ""
        return decode_status({"state": "UNKNOWN", "reason": "; ".join(filter(None, [str(error), hint]))})


def _summary(target: Target, started: float | None, command: str) -> dict[str, Any]:
    status = _status(target)
    durations = [attempt["duration_s"] for attempt in status["attempts"]]
    return {
        "job": target.job,
        "name": target.name,
        "state": status["state"],
        "reason": status["reason"],
        "attempt": status["attempt"],
        "step": status["step"],
        "total_steps": status["total_steps"],
        "no_progress_s": status["no_progress_s"],
        "incidents": len(status["incidents"]),
        "submitted": first_start(status) or (None if started is None else format_timestamp(started)),
        "run_dir": str(target.folder.root) if target.folder else "",
        "command": command,
        "duration_s": round(sum(filter(None, durations)), 3) if durations and None not in durations else None,
        "loss": read_loss(target.folder) if target.folder else None,
        "bad_loss": status["bad_losses"][-1]["text"] if status["bad_losses"] else None,
    }


def _journal_version(folder: RunFolder) -> tuple[tuple[int, int], ...]:
    """Return a cache key that changes when the run continues."""
    stats = []
    for path in (*journal_files(folder), folder.events, folder.verdict_file, folder.root / SERIES_FILE):
        with suppress(OSError):
            stats.append(path.stat())
    return tuple((stat.st_mtime_ns, stat.st_size) for stat in stats)
