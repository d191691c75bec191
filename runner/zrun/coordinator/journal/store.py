"""The journal's tables, the SQL that all stores share, and its SQLite implementation.

The SQL is plain text, because importing SQLAlchemy would delay every job. Only the PostgreSQL store uses that.

An event's row has its number `n`, its time `at` on the state machines' clock, and the timestamp `wall`. The table
`snapshots` holds the jobs' *saved states*, and has nothing to do with snapshots of a training.
"""

import contextlib
import fcntl
import os
import sqlite3
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from zrun.coordinator.journal.lease_file import LeaseFile
from zrun.core.errors import ZrunError
from zrun.core.host import locks
from zrun.core.host.file_system import is_network
from zrun.core.storage import reads
from zrun.formats.logs.process_log import log_line

FORMAT: Final = 2
"""Format 1 has the same tables, so only its number changes. That keeps out the releases that would misread it now."""
LEASE_LOST: Final = 75
"""Exit code of a coordinator whose journal was taken over."""

TABLES: Final = {
    "events": "n {number} PRIMARY KEY, job TEXT, at FLOAT NOT NULL, wall TEXT NOT NULL, event {bytes} NOT NULL",
    "snapshots": "job TEXT NOT NULL PRIMARY KEY, n BIGINT NOT NULL, shape TEXT NOT NULL, state {bytes} NOT NULL",
    "meta": "key TEXT NOT NULL PRIMARY KEY, value TEXT",
}
"""A saved state is that of a job after event `n`. It replaces the earlier events in a replay. `shape` is its schema."""
_SQLITE_TYPES: Final = {"number": "INTEGER", "bytes": "BLOB"}
_EVENTS_TO_REPLAY: Final = (
    "SELECT events.n, events.job, at, wall, event FROM events LEFT JOIN snapshots ON snapshots.job = events.job "
    "WHERE snapshots.n IS NULL OR events.n > snapshots.n ORDER BY events.n"
)
_ADD_EVENT: Final = (
    "INSERT INTO events (n, job, at, wall, event) VALUES (:n, :job, :at, :wall, :event) ON CONFLICT DO NOTHING"
)
_SAVE_STATE: Final = (
    "INSERT INTO snapshots (job, n, shape, state) VALUES (:job, :n, :shape, :state) "
    "ON CONFLICT (job) DO UPDATE SET n = excluded.n, shape = excluded.shape, state = excluded.state"
)


class EventRow(NamedTuple):
    """A row of `events`. In a damaged SQLite file, a value may have any type."""

    n: int
    job: str | None
    at: float
    wall: str
    event: bytes


class Connection(Protocol):
    """The part of a sqlite3 connection that the shared SQL needs. Parameters are written `:name`."""

    def execute(self, sql: str, values: Mapping[str, Any] = ..., /) -> Iterable[Any]: ...
    def executemany(self, sql: str, rows: Sequence[Mapping[str, Any]], /) -> object: ...


class JournalError(ZrunError):
    """The journal cannot be read, or belongs to another coordinator."""


class LeadLostError(JournalError):
    """Another coordinator is the leader; this one must stop writing and acting."""


class Store(ABC):
    """A database that holds the journal. Subclasses supply the connections. Only one thread at a time may use it."""

    shared: bool
    """Whether another coordinator may take over, in which case no action may precede its commit."""
    retryable_errors: tuple[type[Exception], ...]
    """What a failed read or write raises. `commit` and `do_periodic_work` may then be retried."""

    def has_saved_states(self) -> bool:
        with self._reading() as connection:
            return bool(list(connection.execute("SELECT n FROM snapshots LIMIT 1")))

    def saved_states(self, shape: str) -> list[tuple[str, int, str, bytes]]:
        """Return the saved states with this schema, each as (job, n, shape, state).

        Any others, such as those of another release, are deleted. Their jobs are then replayed from the events.
        """
        with self._writing() as connection:
            connection.execute("DELETE FROM snapshots WHERE shape != :shape", {"shape": shape})
            return list(connection.execute("SELECT job, n, shape, state FROM snapshots"))

    def rows(self) -> Iterator[EventRow]:
        """Yield the events in order, except those covered by a saved state."""
        with self._reading() as connection:
            yield from map(EventRow._make, connection.execute(_EVENTS_TO_REPLAY))

    def read_event_stats(self) -> tuple[int, int, float]:
        """Return the newest event's number `n`, the count of all events, and the newest event's time `at`."""
        with self._reading() as connection:
            [(count,)] = connection.execute("SELECT count(*) FROM events")
            [(n, at)] = list(connection.execute("SELECT n, at FROM events ORDER BY n DESC LIMIT 1")) or [(0, 0.0)]
        return n, count, at

    def commit(self, rows: Sequence[dict[str, Any]], states: Sequence[dict[str, Any]] = ()) -> None:
        with self._writing() as connection:
            # A failed commit may still have been applied, so retries must be idempotent.
            if rows:
                connection.executemany(_ADD_EVENT, rows)
            if states:
                connection.executemany(_SAVE_STATE, states)

    @abstractmethod
    def _reading(self) -> AbstractContextManager[Connection]: ...
    @abstractmethod
    def _writing(self) -> AbstractContextManager[Connection]: ...
    @abstractmethod
    def do_periodic_work(self) -> None:
        """Do the store's periodic work. The journal calls this when it wakes with nothing to commit."""

    @abstractmethod
    def unreadable_error(self, what: str) -> JournalError:
        """Return the error for a journal that cannot be read because of `what`."""

    @abstractmethod
    def close(self) -> None: ...


class SqliteStore(Store):
    """A journal file that only one coordinator may use.

    On a local disk, a lock file keeps others out, and SQLite uses its write-ahead log (WAL). With `exclusive`, not even
    a reader is admitted, so that SQLite need not map the log's index into memory. A write to that mapping would kill
    the process with SIGBUS if the file system turned read-only.

    On a network file system, a dead machine's lock would block its successor. So SQLite uses neither locks nor WAL
    there, and the owner holds a *lease*: a file that it keeps rewriting (lease_file.py). The lease is confirmed around
    every transaction, which stops a coordinator that was frozen and replaced in the meantime.
    """

    shared = False
    # OSError is raised if the lease cannot be read, because its file server is unreachable.
    retryable_errors = (sqlite3.Error, OSError)

    def __init__(self, path: Path, *, exclusive: bool = False) -> None:
        self._path = path
        self._exclusive = exclusive
        self._connection: sqlite3.Connection | None = None
        self.restore_wanted = threading.Event()
        """Set it if the file was deleted. The next `commit` or `do_periodic_work` then writes it again."""
        self._open()

    def _open(self) -> None:
        path = self._path
        self._lease = _take_lease(path) if is_network(path.parent) else None
        self._unlock: Callable[[], None] = self._lease.release if self._lease else _take_lock(path)
        try:
            with self._transaction() as connection:
                present = [name for (name,) in connection.execute("SELECT name FROM sqlite_master")]
                prepare(connection, str(path), present, _SQLITE_TYPES)
        except self.retryable_errors as error:
            self.close()
            raise self.unreadable_error(str(error)) from error
        except BaseException:
            self.close()
            raise

    def _connected(self) -> sqlite3.Connection:
        if self._connection is None:
            self._connection = _connect(self._path, networked=self._lease is not None, exclusive=self._exclusive)
        return self._connection

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with self._connected() as connection:  # which commits, or else rolls back
            self._confirm_lease()
            connection.execute("BEGIN")
            yield connection
            self._confirm_lease()

    def _confirm_lease(self) -> None:
        """End this process if another coordinator has taken the lease."""
        if self._lease is not None:
            self._lease.confirm()

    def _reading(self) -> AbstractContextManager[sqlite3.Connection]:
        self._confirm_lease()
        return contextlib.nullcontext(self._connected())

    def _writing(self) -> AbstractContextManager[sqlite3.Connection]:
        # Restore a deleted file first, if that was requested.
        self.do_periodic_work()
        return self._transaction()

    def do_periodic_work(self) -> None:
        """Write the journal's file again if it was deleted and `restore_wanted` is set.

        PostgreSQL's store sends a heartbeat here, but no other coordinator watches this one.
        """
        if not self.restore_wanted.is_set():
            return
        self.restore_wanted.clear()

        copy = self._path.with_name(f".{self._path.name}.restored")
        with contextlib.suppress(OSError, sqlite3.Error, JournalError):  # the caller asks again
            if not reads.exists(self._path):
                self._copy_to(copy)
                self.close()  # first, because SQLite deletes its write-ahead log by name
                copy.replace(self._path)
                self._open()

    def _copy_to(self, copy: Path) -> None:
        """Copy the database through the open connection, which can still read the deleted file."""
        # Create the file ourselves, so that only its owner can read it. With unix-none, SQLite takes no file locks.
        os.close(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600))
        target = sqlite3.connect(f"{copy.absolute().as_uri()}?vfs=unix-none", uri=True)
        with contextlib.closing(target):
            self._connected().backup(target)

    def unreadable_error(self, what: str) -> JournalError:
        path = self._path
        if "disk is full" in what:
            return JournalError(f"the journal {path} cannot be opened: {what}", "free disk space; nothing is damaged")
        return JournalError(
            f"the journal {path} cannot be read: {what}",
            f"move it aside to start without its history: mv {path} {path}.damaged (and {path.name}-wal, -shm); "
            "checkpoints are not touched, and jobs resume from the newest one",
        )

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
        unlock, self._unlock = self._unlock, lambda: None
        unlock()


def prepare(connection: Connection, name: str, present: Iterable[str], types: Mapping[str, str]) -> None:
    """Create the tables that are not `present`. Raises JournalError if the journal has another format.

    `types` are the database's words for the placeholders in TABLES.
    """
    for table in sorted(TABLES.keys() - present):
        connection.execute(f"CREATE TABLE {table} ({TABLES[table].format_map(types)})")

    [(stored_format,)] = list(connection.execute("SELECT value FROM meta WHERE key = 'format'")) or [(None,)]
    if stored_format is None:
        connection.execute("INSERT INTO meta (key, value) VALUES ('format', :format)", {"format": str(FORMAT)})
    elif stored_format == "1":
        connection.execute("UPDATE meta SET value = :format WHERE key = 'format'", {"format": str(FORMAT)})
    elif stored_format != str(FORMAT):
        raise JournalError(
            f"{name} has journal format {stored_format}; this zrun reads format {FORMAT}",
            "run the zrun version that wrote it, or move the journal aside to start without its history",
        )


def _connect(path: Path, *, networked: bool, exclusive: bool) -> sqlite3.Connection:
    """Open a connection whose commits are durable. It waits 5 s for a lock."""
    uri = path.absolute().as_uri() + ("?vfs=unix-none" if networked else "")
    connection = sqlite3.connect(uri, uri=True, timeout=5.0, check_same_thread=False)
    try:
        if exclusive or networked:
            connection.execute("PRAGMA locking_mode=EXCLUSIVE")
        connection.execute(f"PRAGMA journal_mode={'DELETE' if networked else 'WAL'}")
        connection.execute("PRAGMA synchronous=FULL")
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def _take_lease(path: Path) -> LeaseFile:
    """Acquire the lease used on network file systems, where a dead host's lock may persist."""

    def lost() -> None:
        fields = {"why": f"another coordinator has taken {path}; exiting"}
        print(log_line("coordinator", "critical", "journal lease lost", fields), file=sys.stderr, flush=True)
        os._exit(LEASE_LOST)

    try:
        return LeaseFile(path.with_name(path.name + ".lease"), lost, guarded=path)
    except BlockingIOError as error:
        raise _in_use_error(path) from error
    except OSError as error:
        raise _open_error(path, error) from error


def _in_use_error(path: Path) -> JournalError:
    return JournalError(f"another coordinator holds {path}", "stop it first, or use another --dir")


def _open_error(path: Path, error: OSError) -> JournalError:
    return JournalError(f"the journal {path} cannot be opened: {error.strerror}", "make its directory writable")


def _take_lock(path: Path) -> Callable[[], None]:
    """Lock the journal against a second coordinator and return the function that unlocks it."""
    try:
        handle = os.open(path.with_name(path.name + ".lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        # Create the journal's file here, because SQLite would let other users read it.
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
    except OSError as error:
        raise _open_error(path, error) from error

    try:
        locks.lock_within(handle, fcntl.LOCK_EX, path.parent, 2.0)  # the previous coordinator may still be exiting
    except locks.NoLocksError as error:
        os.close(handle)
        raise JournalError(str(error), "keep the journal on a local disk: `zrun coordinator --dir`") from error
    except OSError as error:
        os.close(handle)
        raise _in_use_error(path) from error
    return partial(os.close, handle)
