"""The journal's tables, the SQL that all stores share, and its SQLite implementation."""

import contextlib
import fcntl
import os
import sqlite3
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import sqlalchemy as sa
from sqlalchemy import event as listen
from sqlalchemy.dialects.sqlite import insert

from zrun.coordinator.journal.lease_file import LeaseFile
from zrun.core.errors import ZrunError
from zrun.core.host import locks
from zrun.core.host.file_system import is_network
from zrun.formats.logs.process_log import log_line

FORMAT: Final = 1
ROWS_AT_ONCE: Final = 1000
LEASE_LOST: Final = 75
"""Exit code of a coordinator whose journal was taken over."""

tables = sa.MetaData()
events = sa.Table(
    "events",
    tables,
    sa.Column("n", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True, autoincrement=False),
    sa.Column("job", sa.Text, nullable=True),
    sa.Column("at", sa.Float, nullable=False),
    sa.Column("wall", sa.Text, nullable=False),
    sa.Column("event", sa.LargeBinary, nullable=False),
)
saved_states = sa.Table(
    "snapshots",
    tables,
    sa.Column("job", sa.Text, primary_key=True),
    sa.Column("n", sa.BigInteger, nullable=False),
    sa.Column("shape", sa.Text, nullable=False),
    sa.Column("state", sa.LargeBinary, nullable=False),
)
"""A job's state after event `n`, replacing its earlier events in a replay. `shape` is the schema of `state`."""
meta = sa.Table("meta", tables, sa.Column("key", sa.Text, primary_key=True), sa.Column("value", sa.Text))


class JournalError(ZrunError):
    """The journal cannot be read, or belongs to another coordinator."""


class LeadLostError(JournalError):
    """Another coordinator is the leader; this one must stop writing and acting."""


class Store(ABC):
    """Used by one thread at a time. `commit` and `beat` raise SQLAlchemyError for retryable failures."""

    shared: bool
    """Whether another coordinator may take over, in which case no action may precede its commit."""
    _insert: Callable[..., Any]
    """The database's own `insert`, which can handle conflicts."""

    def saved_states(self, shape: str) -> list[sa.Row[Any]]:
        """Return the saved states with this schema and delete all others."""
        with self._writing() as connection:
            connection.execute(saved_states.delete().where(saved_states.c.shape != shape))
            return list(connection.execute(sa.select(saved_states)))

    def rows(self) -> Iterator[sa.Row[Any]]:
        """Yield the events in order, except those covered by a saved state."""
        uncovered = sa.or_(saved_states.c.n.is_(None), events.c.n > saved_states.c.n)
        wanted = sa.select(events).outerjoin(saved_states, saved_states.c.job == events.c.job).where(uncovered)
        with self._reading() as connection:
            yield from connection.execute(wanted.order_by(events.c.n).execution_options(yield_per=ROWS_AT_ONCE))

    def last(self) -> tuple[int, int, float]:
        """(number of the newest event, how many there are, its machine time)."""
        with self._reading() as connection:
            count = connection.execute(sa.select(sa.func.count()).select_from(events)).scalar() or 0
            last = connection.execute(sa.select(events.c.n, events.c.at).order_by(events.c.n.desc()).limit(1)).first()
        return (last.n, count, last.at) if last is not None else (0, 0, 0.0)

    def commit(self, rows: Sequence[dict[str, Any]], states: Sequence[dict[str, Any]] = ()) -> None:
        with self._writing() as connection:
            # A failed commit may still have been applied, so retries must be idempotent.
            if rows:
                connection.execute(self._insert(events).on_conflict_do_nothing(), rows)
            for one in states:
                statement = self._insert(saved_states).values(one)
                connection.execute(statement.on_conflict_do_update(index_elements=["job"], set_=one))

    @abstractmethod
    def _reading(self) -> AbstractContextManager[sa.Connection]: ...
    @abstractmethod
    def _writing(self) -> AbstractContextManager[sa.Connection]: ...
    @abstractmethod
    def beat(self) -> None: ...
    @abstractmethod
    def damaged(self, what: str) -> JournalError: ...
    @abstractmethod
    def close(self) -> None: ...


class SqliteStore(Store):
    """A journal file for one coordinator, guarded by a lock file or, on a network file system, a lease.

    An `exclusive` one admits no other reader, and in return maps no file: once a file system turns read-only, a write
    to the mapped index of the write-ahead log kills the process with SIGBUS.
    """

    shared, _insert = False, staticmethod(insert)

    def __init__(self, path: Path, *, exclusive: bool = False) -> None:
        self._path, self._exclusive = path, exclusive
        self.restore_wanted = threading.Event()
        """Set it if the file was deleted. The next `commit` or `beat` then writes it again."""
        self._open()

    def _open(self) -> None:
        path = self._path
        lease = _take_lease(path) if is_network(path.parent) else None
        self._unlock: Callable[[], None] = lease.release if lease else _take_lock(path)
        self._engine = _engine(path, lease, exclusive=self._exclusive or lease is not None)
        try:
            with self._engine.begin() as connection:
                prepare(connection, str(path))
        except sa.exc.DBAPIError as error:
            self.close()
            raise self.damaged(str(error.orig)) from error
        except BaseException:
            self.close()
            raise

    def _reading(self) -> AbstractContextManager[sa.Connection]:
        return self._engine.connect()

    def _writing(self) -> AbstractContextManager[sa.Connection]:
        self.beat()
        return self._engine.begin()

    def beat(self) -> None:
        """No follower watches this store, so there is only a deleted file to restore."""
        if not self.restore_wanted.is_set():
            return
        self.restore_wanted.clear()
        copy = self._path.with_name(f".{self._path.name}.restored")
        with contextlib.suppress(OSError, sqlite3.Error, JournalError):  # the caller asks again
            if not self._path.exists():
                self._copy_to(copy)
                self.close()  # first, because SQLite deletes its write-ahead log by name
                copy.replace(self._path)
                self._open()

    def _copy_to(self, copy: Path) -> None:
        """The open connection can still read the deleted file."""
        os.close(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600))
        target = sqlite3.connect(f"{copy.absolute().as_uri()}?vfs=unix-none", uri=True)
        with contextlib.closing(target), contextlib.closing(self._engine.raw_connection()) as source:
            cast("sqlite3.Connection", source.driver_connection).backup(target)

    def damaged(self, what: str) -> JournalError:
        path = self._path
        if "disk is full" in what:
            return JournalError(f"the journal {path} cannot be opened: {what}", "free disk space; nothing is damaged")
        return JournalError(
            f"the journal {path} cannot be read: {what}",
            f"move it aside to start without its history: mv {path} {path}.damaged (and {path.name}-wal, -shm); "
            "checkpoints are not touched, and jobs resume from the newest one",
        )

    def close(self) -> None:
        self._engine.dispose()
        unlock, self._unlock = self._unlock, lambda: None
        unlock()


def prepare(connection: sa.Connection, name: str) -> None:
    """Create any missing tables. Raises JournalError if the journal has another format."""
    tables.create_all(connection)
    found = connection.execute(sa.select(meta.c.value).where(meta.c.key == "format")).scalar()
    if found is None:
        connection.execute(meta.insert().values(key="format", value=str(FORMAT)))
    elif found != str(FORMAT):
        raise JournalError(
            f"{name} has journal format {found}; this zrun reads format {FORMAT}",
            "run the zrun version that wrote it, or move the journal aside to start without its history",
        )


def _engine(path: Path, lease: LeaseFile | None, *, exclusive: bool) -> sa.Engine:
    """With a lease (a network file system), SQLite uses neither WAL's shared memory nor locks of its own.

    A dead machine's lock would block its successor. Instead, the lease is confirmed around every transaction, which
    stops a coordinator that was frozen and replaced in the meantime.
    """
    url = sa.URL.create("sqlite", database=str(path))
    networked = lease is not None
    if lease is None:
        engine = sa.create_engine(url, pool_size=1, max_overflow=0 if exclusive else 10)
    else:
        uri = f"{path.absolute().as_uri()}?vfs=unix-none"
        connect = partial(sqlite3.connect, uri, uri=True, check_same_thread=False)
        engine = sa.create_engine(url, creator=connect, pool_size=1, max_overflow=0)
        for moment in ("begin", "commit"):
            listen.listen(engine, moment, partial(_confirm, lease))

    @listen.listens_for(engine, "connect")
    def _durable(connection: Any, _record: object) -> None:
        cursor = connection.cursor()
        if exclusive:
            cursor.execute("PRAGMA locking_mode=EXCLUSIVE")
        cursor.execute(f"PRAGMA journal_mode={'DELETE' if networked else 'WAL'}")
        cursor.execute("PRAGMA synchronous=FULL")
        cursor.execute("PRAGMA busy_timeout=5000")
        cursor.close()

    return engine


def _confirm(lease: LeaseFile, _connection: sa.Connection) -> None:
    try:
        lease.confirm()
    except OSError as error:  # the server is unreachable: retried like any failed write
        raise sa.exc.OperationalError(None, None, error) from error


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
