"""The journal: a numbered log of events, whose replay rebuilds every state machine.

One thread writes all pending events in a single transaction (group commit) and notifies the listener once they are
durable. A `Store` holds the rows, in SQLite or PostgreSQL.

Beside the events, the store keeps *saved states*: copies of a job's state, which spare a replay the events before them.
A PostgreSQL store is *shared* by several coordinators, of which only the *leader* may write. The leader shows that it
is alive by committing regularly.
"""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.coordinator.journal.store import EventRow, JournalError, LeadLostError, SqliteStore, Store
from zrun.core.release import RELEASE
from zrun.core.strings.formatting import current_timestamp
from zrun.core.support import is_older_version
from zrun.decisions.events import CoordinatorStarted, Event
from zrun.migrations.events import upgrade_event

RETRY_S: Final = 1.0
"""Retry interval after a failed commit (disk full, server unreachable)."""
STALL_S: Final = 5.0
BEAT_S: Final = 1.0
"""Heartbeat interval to a shared store when there is nothing to write."""

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Event] = msgspec.msgpack.Decoder(Event)


@dataclass(frozen=True, slots=True)
class Entry:
    """One journaled event, with its number `n`. `job` is None if it concerns the whole cluster.

    `at` is its time in seconds on the state machines' clock, and `wall_timestamp` its RFC 3339 timestamp in UTC.
    """

    n: int
    job: str | None
    at: float
    wall_timestamp: str
    event: Event


@dataclass(frozen=True, slots=True)
class DamagedRow:
    """A row that cannot be decoded. `data` is what remains of its event."""

    n: int
    job: str | None
    problem: str
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class StateRow:
    """A job's serialized state after event `n`. `shape` identifies its schema, which may differ between releases."""

    job: str
    n: int
    shape: str
    state: bytes


@dataclass(frozen=True, slots=True)
class Listener:
    """Callbacks, invoked on the writer thread."""

    on_committed: Callable[[int], None]
    """Gets the number up to which all events are durable."""
    on_error_changed: Callable[[str | None], None]
    """Gets the error when commits begin to fail, and None once a retry has succeeded."""
    on_leadership_lost: Callable[[str], None] = lambda _why: None


class Journal:
    """Numbers events and queues them for the writer thread, so that `append` never waits for the store.

    Call `replay()` once, then `start(listener)`, then `append` from one thread, and `close()` at the end. `where` is
    the path of a SQLite file, or a store that is open already.
    """

    def __init__(self, where: Path | Store) -> None:
        self._store: Store = SqliteStore(where) if isinstance(where, Path) else where
        self._waiting: queue.SimpleQueue[dict[str, Any] | StateRow | None] = queue.SimpleQueue()
        """Pending event rows and saved states; an empty row only wakes the writer, and None stops it."""
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        self._committing_since: float | None = None
        self.last_event_number = 0
        self.last_event_at = 0.0
        self._next_event_number = 1

    @property
    def shared(self) -> bool:
        """Whether another coordinator may take over, in which case no action may precede its commit."""
        return self._store.shared

    @property
    def stalled(self) -> bool:
        """Whether the current commit has not returned for STALL_S."""
        since = self._committing_since
        return since is not None and time.monotonic() - since >= STALL_S

    def has_saved_states(self) -> bool:
        """Return whether the journal has a saved state, of any schema. Raises JournalError."""
        try:
            return self._store.has_saved_states()
        except self._store.retryable_errors as error:
            raise self._store.unreadable_error(_cause(error)) from error

    def saved_states(self, shape: str) -> list[StateRow]:
        """Load the saved states of the schema `shape`, and delete all others. Raises JournalError.

        Call it before `replay`, which skips the events that they cover.
        """
        try:
            return [StateRow(*row) for row in self._store.saved_states(shape)]
        except self._store.retryable_errors as error:
            raise self._store.unreadable_error(_cause(error)) from error

    def save_state(self, saved_state: StateRow) -> None:
        """Queue a saved state behind all earlier events. Thread-safe."""
        self._waiting.put(saved_state)

    def discard_saved_states(self) -> None:
        """Delete all saved states, so that `replay` yields every event. Raises JournalError."""
        # No state has the empty schema, so this deletes them all.
        self.saved_states("")

    def replay(self, on_damage: Callable[[DamagedRow], None] | None = None) -> Iterator[Entry]:
        """All entries in order. Rows that cannot be decoded go to `on_damage`.

        Raises JournalError for a hole, a damaged page, a newer release's events, or such a row without `on_damage`.
        """
        errors: tuple[type[Exception], ...] = (*self._store.retryable_errors, ValueError)
        try:
            last_number, count, newest_at = self._store.read_event_stats()
            # Events are numbered from 1 without gaps.
            if last_number != count:
                raise self._store.unreadable_error(f"{last_number - count} of {last_number} events are missing")
            for row in self._store.rows():
                if (entry := self._decode(row, on_damage)) is not None:
                    self.last_event_at = entry.at
                    yield entry
            self.last_event_number = last_number
            self._next_event_number = last_number + 1
            # The newest event may be covered by a saved state, and so not be yielded. Use its time unless damaged.
            self.last_event_at = newest_at if isinstance(newest_at, float) else self.last_event_at
        except errors as error:
            raise self._store.unreadable_error(_cause(error)) from error

    def start(self, listener: Listener) -> None:
        self._thread = threading.Thread(target=self._write, args=(listener,), name="journal-writer", daemon=True)
        self._thread.start()

    def append(self, job: str | None, at: float, event: Event) -> Entry:
        """Number an event and queue it. It is durable once the listener receives its number.

        Raises UnicodeEncodeError or OverflowError, without side effects, if the event cannot be encoded.
        """
        packed = _encoder.encode(event)
        entry = Entry(self._next_event_number, job, at, current_timestamp(), event)
        self._next_event_number += 1
        self.last_event_number = entry.n
        self.last_event_at = at
        self._waiting.put({"n": entry.n, "job": job, "at": at, "wall": entry.wall_timestamp, "event": packed})
        return entry

    def restore_file(self) -> None:
        """Have the writer thread create a deleted journal file again, with all its events."""
        if isinstance(self._store, SqliteStore):
            self._store.restore_wanted.set()
            self._waiting.put({})  # wakes the writer

    def close(self) -> None:
        """Flush pending events, without retrying failures, and close the store."""
        self._closing.set()
        if self._thread is not None:
            self._waiting.put(None)
            self._thread.join()
        self._store.close()

    def _decode(self, row: EventRow, on_damage: Callable[[DamagedRow], None] | None) -> Entry | None:
        try:
            # The timestamp is parsed only to detect damage.
            datetime.fromisoformat(row.wall)
            entry = Entry(row.n, row.job, float(row.at), row.wall, upgrade_event(_decoder.decode(row.event), row.job))
        except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
            if on_damage is None:
                problem = f"event {row.n} is damaged or was written by a newer zrun: {error}"
                raise self._store.unreadable_error(problem) from error
            on_damage(DamagedRow(row.n, row.job, str(error), row.event if isinstance(row.event, bytes) else b""))
            return None

        if isinstance(entry.event, CoordinatorStarted) and is_older_version(RELEASE, entry.event.release):
            newer = entry.event.release
            raise JournalError(f"a newer zrun, {newer}, has written to the journal", f"use zrun {newer} or later")
        return entry

    def _write(self, listener: Listener) -> None:
        ending = False
        try:
            while not ending:
                rows, states, ending = self._next_batch()
                if not self._commit_with_retries(rows, states, listener):
                    return
        except LeadLostError as error:
            listener.on_leadership_lost(str(error))

    def _next_batch(self) -> tuple[list[dict[str, Any]], list[StateRow], bool]:
        """Wait for work. Returns the pending rows, the pending saved states and whether to stop."""
        batch: list[dict[str, Any] | StateRow | None] = []
        with contextlib.suppress(queue.Empty):
            batch.append(self._waiting.get(timeout=BEAT_S if self.shared else None))
            while True:
                batch.append(self._waiting.get_nowait())

        rows = [row for row in batch if row and isinstance(row, dict)]
        newest_states = {row.job: row for row in batch if isinstance(row, StateRow)}
        return rows, list(newest_states.values()), None in batch

    def _commit_with_retries(self, rows: list[dict[str, Any]], states: list[StateRow], listener: Listener) -> bool:
        """Commit with retries. Returns False if the journal is closed first. Raises LeadLostError."""
        has_failed = False
        while True:
            try:
                self._commit(rows, states)
            except self._store.retryable_errors as error:
                if not has_failed:
                    has_failed = True
                    listener.on_error_changed(_cause(error))
                if self._closing.wait(RETRY_S):
                    return False
                continue

            if has_failed:
                listener.on_error_changed(None)
            if rows:
                listener.on_committed(rows[-1]["n"])
            return True

    def _commit(self, rows: list[dict[str, Any]], states: list[StateRow]) -> None:
        self._committing_since = time.monotonic()
        try:
            if rows or states:
                self._store.commit(rows, [asdict(state) for state in states])
            else:
                # PostgreSQL shows that the leader is alive. SQLite serves `restore_file`.
                self._store.do_periodic_work()
        finally:
            self._committing_since = None


def _cause(error: Exception) -> str:
    """Return the database's own words, to which SQLAlchemy adds the statement and its values."""
    return str(getattr(error, "orig", error))


__all__ = ["DamagedRow", "Entry", "Journal", "JournalError", "Listener", "StateRow"]
