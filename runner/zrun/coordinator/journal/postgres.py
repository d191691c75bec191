"""A PostgreSQL journal store with leader election among several coordinators.

One row names the leader. Every write locks that row and checks it in the same transaction, so a deposed leader commits
nothing. A follower replaces the row when its heartbeat has stopped.

A directly connected leader also holds an advisory lock, whose release shows its death at once. Behind a connection
pooler, sessions are shared and outlive their clients, so no session state is used there.

The advisory lock only speeds up a failover. The row alone decides who leads, without a consensus service. A leader that
freezes has its connection terminated by the follower. Its next commit then fails, and it becomes the follower.

Three methods carry the election. A follower polls `try_to_lead`. Once it leads, each write goes through `_writing`,
which checks the row and advances its heartbeat. `_leader_connection` reconnects after a failed write. Throughout,
a `pid` is that of the server's process for a connection, and 0 means that the connection goes through a pooler.
"""

import contextlib
import json
import re
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

import sqlalchemy as sa

from zrun.coordinator.journal.store import TABLES, JournalError, LeadLostError, Store, prepare
from zrun.core.errors import UsageError

LOCK: Final = 0x7A72756E
"""The first of the advisory lock's two keys: "zrun" in ASCII.

The second is a hash of the schema's name, so that several clusters can share a database.
"""
FROZEN_S: Final = 4.0
"""A leader without a heartbeat for this long is considered frozen."""
REPLAY_S: Final = 120.0
"""The heartbeat timeout while the leader replays the journal."""
_SESSION_SETTINGS: Final = {"tcp_keepalives_idle": "2", "tcp_keepalives_interval": "1", "tcp_keepalives_count": "2"}
"""With these settings, the server notices within 4 s that a leader's machine is gone."""
_TRANSACTION_SETTINGS: Final = {"lock_timeout": "5s", "idle_in_transaction_session_timeout": f"{FROZEN_S:.0f}s"}
"""With these settings, a coordinator that freezes in a transaction loses its row locks."""
_CLIENT_DEFAULTS: Final = {
    "connect_timeout": 3,
    "keepalives_idle": 2,
    "keepalives_interval": 1,
    "keepalives_count": 4,
    "tcp_user_timeout": 10_000,
}
"""Defaults for libpq, so that a request to a vanished server fails within seconds."""
_TERMINATE_LOCK_HOLDER: Final = sa.text(
    "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = :pid "
    "AND classid::bigint = :lock AND objid = hashtext(current_schema())::oid AND pid <> pg_backend_pid() "
    "AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
).bindparams(lock=LOCK)
"""Ends a backend only if it holds the lock: a stored pid may belong to another client by now."""
_LEADER_ROW: Final = "SELECT value FROM meta WHERE key = 'leader'"
_PUBLISH: Final = sa.text(
    "INSERT INTO meta (key, value) VALUES ('leader', :value) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
)
_TYPES: Final = {"number": "BIGINT", "bytes": "BYTEA"}
_ROWS_AT_ONCE: Final = 1000
_LOCK_KEYS: Final = (sa.literal(LOCK, sa.Integer), sa.func.hashtext(sa.func.current_schema()))


@dataclass(frozen=True, slots=True)
class Leader:
    """The record that the leader publishes. `address` is empty while it replays the journal."""

    who: str = ""
    """The random id of the leading store, or "" if nobody leads."""
    address: str = ""
    beat: int = 0
    """The heartbeat: a count that each of the leader's transactions advances."""
    pid: int = 0
    """The server backend that holds the advisory lock, or 0 behind a pooler."""
    proof: str = ""
    """Lets followers check that they have the same token."""


class _TextConnection:
    """Runs the SQL that all stores share. One that `streams` fetches a query's rows in parts."""

    def __init__(self, connection: sa.Connection, *, streams: bool = False) -> None:
        self._connection = connection
        self._options = {"yield_per": _ROWS_AT_ONCE} if streams else {}

    def execute(self, sql: str, values: Mapping[str, Any] | None = None) -> Iterable[Any]:
        return self._connection.execute(sa.text(sql), values, execution_options=self._options)

    def executemany(self, sql: str, rows: Sequence[Mapping[str, Any]]) -> None:
        self._connection.execute(sa.text(sql), rows)


class PostgresStore(Store):
    """The store of one candidate for leadership. It is usable once `try_to_lead()` has returned True.

    A failed write drops the connection, and the next one connects again.

    The base class has the journal's SQL, and runs it inside the overrides `_reading` and `_writing`. The journal
    repeats a write that raises one of `retryable_errors`.
    """

    shared = True
    retryable_errors = (sa.exc.SQLAlchemyError,)

    def __init__(self, url: str) -> None:
        self._url = _parse_url(url)
        defaults = {name: value for name, value in _CLIENT_DEFAULTS.items() if name not in self._url.query}
        self._engine = sa.create_engine(
            self._url,
            poolclass=sa.NullPool,
            isolation_level="READ COMMITTED",
            connect_args={**defaults, "prepare_threshold": None},  # prepared statements are session state
        )
        self._name = self._url.render_as_string(hide_password=True)

        self._connection: sa.Connection | None = None
        self._own_row = Leader(secrets.token_hex(8))
        """What this store publishes once it leads."""
        self._address_and_proof = ("", "")
        self._seen_row = Leader()
        """What it has last read as a follower."""
        self._seen_row_changed_at = 0.0

    def try_to_lead(self) -> bool:
        """Try to become the leader. Raises SQLAlchemyError if unreachable, JournalError for another format.

        What it takes depends on the row:

            it names nobody, or us              the advisory lock
            a directly connected leader         the advisory lock, which the server releases when that leader dies
            a leader behind a pooler            waiting for its heartbeat to stop, since it holds no advisory lock
            a leader whose heartbeat stopped    the advisory lock, after ending the connection that may still hold it
        """
        with contextlib.ExitStack() as cleanup:
            connection, pid = self._connect(cleanup)
            leader = _read_leader_row(connection)
            expired = self._has_expired(leader)
            if expired:
                connection.execute(_TERMINATE_LOCK_HOLDER, {"pid": leader.pid})
            elif not leader.pid and leader.who not in {"", self._own_row.who}:
                # Another coordinator leads from behind a pooler, and its heartbeat has not timed out.
                return False
            if not _try_advisory_lock(connection, pid):
                return False

            existing_tables = filter(sa.inspect(connection).has_table, TABLES)
            # Create the missing tables, and check the journal's format.
            prepare(_TextConnection(connection), self._name, existing_tables, _TYPES)
            if _lock_leader_row(connection) != leader:
                # Another coordinator has written the row since we read it.
                return False

            self._own_row = replace(self._own_row, pid=pid)
            _publish(connection, self._own_row)
            connection.commit()
            # We lead, so the connection stays open, and with it the session's lock.
            cleanup.pop_all()
        self._connection = connection
        return True

    @property
    def leader(self) -> Leader:
        """As last seen by `try_to_lead`."""
        return self._seen_row

    def set_published_address(self, address: str, proof: str) -> None:
        """Set the address and token proof to publish with the next heartbeat."""
        self._address_and_proof = (address, proof)

    @contextlib.contextmanager
    def _reading(self) -> Iterator[_TextConnection]:
        connection = self._leader_connection()
        yield _TextConnection(connection, streams=True)
        connection.rollback()

    def do_periodic_work(self) -> None:
        """Advance the heartbeat. The journal calls this each second in which it has nothing to commit."""
        self.commit(())

    def unreadable_error(self, what: str) -> JournalError:
        return JournalError(
            f"the journal at {self._name} cannot be read: {what}",
            "keep it for inspection and use another database; job history is lost, but checkpoints are not touched",
        )

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(sa.exc.SQLAlchemyError):
                # Behind a pooler, no released lock shows that we have gone. Clear the row instead, so that the follower
                # need not wait for the heartbeat timeout.
                if not self._own_row.pid:
                    _configure(connection, _TRANSACTION_SETTINGS, local=True)
                    if _lock_leader_row(connection).who == self._own_row.who:
                        _publish(connection, Leader())
                    connection.commit()
            _disconnect(connection)
        self._engine.dispose()

    def _connect(self, cleanup: contextlib.ExitStack) -> tuple[sa.Connection, int]:
        """Begin a transaction on a new connection. Return it with its backend's pid, or with 0 behind a pooler."""
        connection = self._engine.connect()
        cleanup.callback(_disconnect, connection)
        _configure(connection, _TRANSACTION_SETTINGS, local=True)
        pid, search_path = connection.execute(sa.text("SELECT pg_backend_pid(), current_setting('search_path')")).one()

        driver: Any = connection.connection.driver_connection
        if pid == driver.info.backend_pid:  # a pooler announces a made-up pid
            _configure(connection, _SESSION_SETTINGS, local=False)
            return connection, pid

        # The URL may choose the journal's schema with `options=-csearch_path=NAME`, which a pooler may drop.
        requested_path = re.search(r"search_path=(\S+)", driver.info.options)
        if requested_path and requested_path[1] != search_path.replace(" ", ""):
            raise JournalError(
                f"the connection pooler at {self._name} ignores search_path, so another journal would be used",
                "set it with ALTER ROLE … SET search_path, or connect directly",
            )
        return connection, 0

    @contextlib.contextmanager
    def _writing(self) -> Iterator[_TextConnection]:
        """A transaction that commits, with a heartbeat, only if this is the leader. Raises LeadLostError."""
        connection = self._leader_connection()
        try:
            _configure(connection, _TRANSACTION_SETTINGS, local=True)
            self._require_lead(_lock_leader_row(connection))
            yield _TextConnection(connection)
            address, proof = self._address_and_proof
            own = replace(self._own_row, beat=self._own_row.beat + 1, address=address, proof=proof)
            _publish(connection, own)
            connection.commit()
            self._own_row = own
        except BaseException:
            self._connection = None
            _disconnect(connection)
            raise

    def _require_lead(self, leader: Leader) -> None:
        if leader.who != self._own_row.who:
            raise LeadLostError(f"the coordinator at {leader.address or 'an unknown address'} is now the leader")
        # The database has gone back in time, as after a failover to a lagging replica. Appending would leave a hole.
        if leader.beat < self._own_row.beat:
            raise LeadLostError("the database has lost recent commits, so the journal must be replayed")

    def _leader_connection(self) -> sa.Connection:
        """Return the leader's connection, reconnecting unless another leader took over (LeadLostError)."""
        if self._connection is not None:
            return self._connection
        with contextlib.ExitStack() as cleanup:
            connection, pid = self._connect(cleanup)
            self._require_lead(_read_leader_row(connection))
            if not _try_advisory_lock(connection, pid):
                # The holder is our own dead connection, or a coordinator that is taking over.
                connection.execute(_TERMINATE_LOCK_HOLDER, {"pid": self._own_row.pid})
                # The journal retries after this kind of error.
                raise sa.exc.OperationalError("the lead", None, ConnectionError("an old connection still has the lock"))
            connection.commit()
            cleanup.pop_all()
        self._own_row = replace(self._own_row, pid=pid)
        self._connection = connection
        return connection

    def _has_expired(self, leader: Leader) -> bool:
        """Record the leader's row, and return whether its heartbeat has stopped."""
        now = time.monotonic()
        if leader != self._seen_row:
            self._seen_row = leader
            self._seen_row_changed_at = now
        return now - self._seen_row_changed_at > (FROZEN_S if leader.address else REPLAY_S)


def _try_advisory_lock(connection: sa.Connection, pid: int) -> bool:
    """Take the advisory lock for the session or, behind a pooler, only for this transaction."""
    lock = sa.func.pg_try_advisory_lock if pid else sa.func.pg_try_advisory_xact_lock
    return bool(connection.execute(sa.select(lock(*_LOCK_KEYS))).scalar())


def _configure(connection: sa.Connection, settings: dict[str, str], *, local: bool) -> None:
    """Apply server settings: with `local` for this transaction, and otherwise for the session."""
    connection.execute(sa.select(*(sa.func.set_config(name, value, local) for name, value in settings.items())))


def _disconnect(connection: sa.Connection) -> None:
    with contextlib.suppress(sa.exc.SQLAlchemyError):
        connection.close()


def _publish(connection: sa.Connection, leader: Leader) -> None:
    connection.execute(_PUBLISH, {"value": json.dumps(asdict(leader))})


def _read_leader_row(connection: sa.Connection) -> Leader:
    exists = sa.inspect(connection).has_table("meta")
    return _decode(connection.execute(sa.text(_LEADER_ROW)).scalar() if exists else None)


def _lock_leader_row(connection: sa.Connection) -> Leader:
    return _decode(connection.execute(sa.text(f"{_LEADER_ROW} FOR UPDATE")).scalar())


def _decode(value: str | None) -> Leader:
    return Leader(**json.loads(value)) if value else Leader()


def _parse_url(text: str) -> sa.URL:
    hint = "for example postgresql://zrun@db.example/zrun; put the password in ~/.pgpass or PGPASSWORD"
    try:
        url = sa.make_url(text)
    except sa.exc.ArgumentError as error:
        raise UsageError("--journal takes the address of a PostgreSQL database", hint) from error
    if url.drivername not in {"postgresql", "postgres"}:
        raise UsageError(f"--journal takes a postgresql:// address, not {url.drivername}://", hint)
    return url.set(drivername="postgresql+psycopg")
