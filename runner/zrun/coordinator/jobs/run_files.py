"""Produces a job's run files: events.jsonl, verdict.json and the incident directories.

Each line carries the number of the event that caused it, so a replay appends exactly the missing lines. `FileWriter`
performs the I/O.

In events.jsonl, an event's line is followed by one line for each decision that it has caused. In short:

    {"n": 41, "event": "RankEnded", "ranks": [1]}
    {"because": 41, "decision": "incident-opened", "incident": 1}

A *sweep* is one round of the coordinator's periodic checks, which come four times a second.
"""

import json
import os
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.coordinator.jobs.logs import read_backwards
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.core.deleted_saves import drop_deleted_paths
from zrun.core.host.storage_thread import StorageStalledError, StorageThread
from zrun.core.lenient_json import read_json
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage import reads
from zrun.core.strings.formatting import current_timestamp
from zrun.core.strings.redact import Redactor
from zrun.decisions.actions import (
    Action,
    CloseIncident,
    FinishJob,
    OpenIncident,
    PublishState,
    RecordEvent,
    RecordNodeFault,
    SendDesiredState,
    StrikeNode,
    UpdateIncident,
)
from zrun.decisions.events import Command, FactsRestored, RankEnded, Submitted
from zrun.decisions.job.state import Incident
from zrun.decisions.views.schema import IncidentDetail, JobVerdict
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.wire.order import JobOrder

_OMITTED: Final = {
    Submitted: ("spec", "credentials"),
    RankEnded: ("failures",),
    Command: ("options", "credentials"),
    FactsRestored: ("attempts", "incidents", "checkpoints"),
}
"""Fields omitted because spec.json, verdict.json or the incident files have them, or because no run may hold them.

Options are listed by name only.
"""


class RunFiles:
    """Keeps one job's run files up to date, with its secrets redacted.

    events.jsonl only grows. The other files are replaced as a whole, with the contents that `incident_view(number)` and
    `verdict_view()` return. If such a write fails, the next sweep repeats it.
    """

    def __init__(
        self,
        folder: RunFolder,
        file_writer: FileWriter,
        redactor: Redactor,
        incident_view: Callable[[int], IncidentDetail],
        verdict_view: Callable[[], JobVerdict],
    ) -> None:
        self.folder = folder
        self._file_writer = file_writer
        self._redactor = redactor
        self._incident_view = incident_view
        self._verdict_view = verdict_view

        self.is_folder_deleted = not reads.is_folder(folder.root)
        """The run directory was deleted before this process started."""
        self._last_stored_event, self._lines_of_last_event = _find_last_event(folder.events)
        self._verdict_written: JobVerdict | None = None
        self.verdict_due: int | None = None
        """The number of the first event that may have outdated verdict.json, or None if no write is due."""
        self._versions: Counter[Path] = Counter()
        """How often each file has been queued, which tells whether a failed write was its newest."""
        self._failed_writes: dict[Path, tuple[int, Any]] = {}
        """The version and the contents that could not be written, by file. The writer thread adds them."""
        self.roll_calls: dict[int, str] = {}
        """Incident number -> the state of every rank when the incident was opened."""

    def write(self, entry: Entry, actions: list[Action], incidents: dict[int, Incident]) -> None:
        """Append a line for the event and for each action, and rewrite the incidents that changed."""
        lines = [event_line(entry), *(decision_line(entry, action) for action in actions)]

        # During a replay, skip the lines that an earlier coordinator has written.
        if entry.n < self._last_stored_event:
            stored_lines = len(lines)
        elif entry.n == self._last_stored_event:
            stored_lines = self._lines_of_last_event
        else:
            stored_lines = 0

        for line in lines[stored_lines:]:
            text = json.dumps(self._redactor.value(line), ensure_ascii=False, default=str)
            self._file_writer.append_line(self.folder.root, self.folder.events, text)
        if stored_lines >= len(lines):  # the earlier coordinator has dealt with this event, and so with its incidents
            return

        for action in actions:
            if isinstance(action, OpenIncident | UpdateIncident | CloseIncident):
                self._write_incident(incidents[action.number])

    def has_event(self, number: int) -> bool:
        """Return whether an earlier coordinator has written that event to events.jsonl."""
        return number <= self._last_stored_event

    def append_remark(self, because: int, what: str, **fields: Any) -> None:
        """Append an unjournaled note from the coordinator to events.jsonl, such as a full disk."""
        line = {"ts": current_timestamp(), "because": because, "remark": what, **fields}
        text = json.dumps(line, ensure_ascii=False, default=str)
        self._file_writer.append_line(self.folder.root, self.folder.events, text)

    def write_verdict(self) -> None:
        """Write verdict.json if it changed."""
        self.verdict_due = None
        verdict = self._redactor.value(self._verdict_view())
        if verdict != self._verdict_written:
            self._verdict_written = verdict
            self._enqueue(self.folder.verdict_file, partial(self._without_deleted_saves, stamp(verdict)))

    def _without_deleted_saves(self, verdict: dict[str, Any]) -> dict[str, Any]:
        """Check the paths in a final verdict. It runs on the writer thread, and keeps all if their storage stalls."""
        # Only an embedded coordinator has its journal here. A standing one need not see the same files as the job.
        if verdict["state"] in FINAL and os.path.lexists(self.folder.journal):
            with closing(StorageThread()) as storage, suppress(StorageStalledError):
                return storage.call(partial(drop_deleted_paths, verdict, self.folder.root))
        return verdict

    def defer_verdict(self, n: int) -> None:
        """Defer the verdict to the next sweep, so that a thousand node reports do not each rebuild it."""
        self.verdict_due = n if self.verdict_due is None else self.verdict_due

    def retry_failed_writes(self) -> None:
        """Retry the writes that failed, for example on a full disk."""
        # Entries are popped one by one, because the writer thread may add more in the meantime.
        failures = [self._failed_writes.popitem() for _ in range(len(self._failed_writes))]
        for path, (version, value) in failures:
            if self._versions[path] == version:  # otherwise newer contents have been queued since
                self._enqueue(path, value)

    def restore(self, spec: JobSpec, incidents: Iterable[Incident]) -> None:
        """Write again what can be derived from the job's state, after the run directory was deleted."""
        self._verdict_written = None
        self.write_job(spec)
        for incident in incidents:
            self._write_incident(incident)
        self.write_verdict()

    def read_verdict(self) -> dict[str, Any]:
        """Read verdict.json; {} if it is missing or invalid."""
        return read_json(self.folder.verdict_file)

    def write_job(self, spec: JobSpec) -> None:
        """Write the updated spec.json and job.yaml."""
        from zrun.spec.write import to_yaml

        self._file_writer.put(self.folder.root, self.folder.spec_json, spec_to_dict(spec))
        self._file_writer.put(self.folder.root, self.folder.job_yaml, to_yaml(spec))

    def _write_incident(self, incident: Incident) -> None:
        directory = self.folder.incident(incident.number)
        self._enqueue(directory / "incident.json", stamp(self._redactor.value(self._incident_view(incident.number))))
        for name, text in evidence_texts(incident, self.roll_calls.get(incident.number, "")).items():
            if text:
                self._enqueue_redacted(directory / f"{name.replace('_', '-')}.txt", text)

    def _enqueue_redacted(self, path: Path, value: Any) -> None:
        self._enqueue(path, self._redactor.value(value))

    def _enqueue(self, path: Path, value: Any) -> None:
        """Queue the replacement of a file. If it fails, keep the value for `retry_failed_writes`."""
        self._versions[path] += 1
        version = self._versions[path]

        def keep_for_retry() -> None:
            if self._versions[path] == version:  # otherwise a newer version is queued
                self._failed_writes[path] = (version, value)

        self._file_writer.put(self.folder.root, path, value, keep_for_retry)


# --- the files' contents


def event_line(entry: Entry) -> dict[str, Any]:
    """Return an event's line in events.jsonl."""
    fields: dict[str, Any] = msgspec.to_builtins(entry.event)
    for name in _OMITTED.get(type(entry.event), ()):
        fields.pop(name, None)
    if isinstance(entry.event, RankEnded):
        fields["ranks"] = [failure.get("rank") for failure in entry.event.failures]
    if isinstance(entry.event, Command) and entry.event.options:
        fields["options"] = sorted(entry.event.options)
    # msgspec puts the event's type under the tag "e".
    name = fields.pop("e")
    return {"ts": entry.wall_timestamp, "at": round(entry.at, 3), "n": entry.n, "event": name, **fields}


def decision_line(entry: Entry, action: Action) -> dict[str, Any]:
    """Return the line in events.jsonl for an action that the event has caused."""
    line = {"ts": entry.wall_timestamp, "at": round(entry.at, 3), "because": action.because}

    match action:
        case SendDesiredState():
            order = _order(action.order)
            return {**line, "decision": "order", "node": action.node, "boot": action.boot, "order": order}
        case PublishState():
            return {
                **line,
                "decision": "state",
                "state": action.state,
                "reason": action.reason,
                "reason_code": action.reason_code,
            }
        case OpenIncident():
            return {
                **line,
                "decision": "incident-opened",
                "incident": action.number,
                "attempt": action.attempt,
                "class": action.fault,
                "headline": action.headline,
                "suspicion": action.suspicion,
                "has_paths": action.has_paths,
            }
        case UpdateIncident():
            return {**line, "decision": "incident-updated", "incident": action.number}
        case CloseIncident():
            return {**line, "decision": "incident-closed", "incident": action.number, "resolution": action.resolution}
        case FinishJob():
            return {**line, "decision": "finished", "state": action.state, "reason": action.reason}
        case StrikeNode():
            return {**line, "decision": "node-struck", "node": action.node, "why": action.why}
        case RecordNodeFault():
            return {**line, "decision": "node-unfit", "node": action.node, "why": action.why}
        case RecordEvent():
            return {
                **line,
                "decision": action.what,
                **{name: value for name, value in action.fields.items() if name not in line},
            }


def _order(order: JobOrder) -> dict[str, Any]:
    """Serialize an order without its peer list, which would repeat on every node's line."""
    fields: dict[str, Any] = msgspec.to_builtins(order.with_peers([]))
    if fields["run"]:
        del fields["run"]["peers"]
    return fields


def _find_last_event(path: Path) -> tuple[int, int]:
    """Return the number of the file's last event and how many lines it has there, or (0, 0) for a new file."""
    last_number = count = 0
    for line in read_backwards(path):
        number = line.get("n", line.get("because"))
        # Remarks are not journaled. A replay does not produce them, so they do not count.
        if "remark" in line or not isinstance(number, int):
            continue
        if last_number and number != last_number:
            break
        last_number = number
        count = count + 1
    return last_number, count


def evidence_texts(incident: Incident, all_ranks: str = "") -> dict[str, str]:
    """Format the three text files of an incident. Each text is empty if unavailable.

    `roll_call` says where each rank was, `last_words` has the failed ranks' tracebacks, and `last_lines` their last
    output. `all_ranks` has one line per rank, from when the incident was opened.
    """
    failures = incident.failures
    reports = [
        f"{failure.headline()}\n{failure.traceback or ''}".rstrip() + "\n"
        for failure in failures
        if failure.exception or failure.traceback
    ]
    lines = [
        f"--- rank {failure.rank}\n" + "\n".join(failure.last_lines) + "\n"
        for failure in failures
        if failure.last_lines
    ]

    roll_call = incident.suspected.roll_call + "\n" if incident.suspected is not None else ""
    if all_ranks and not roll_call:
        roll_call = f"{incident.headline}\n"
    roll_call += all_ranks
    return {"roll_call": roll_call, "last_words": "\n".join(reports), "last_lines": "\n".join(lines)}
