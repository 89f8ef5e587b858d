"""Create the SQLAlchemy engine of the results database, with settings that suit its file system or server."""

from __future__ import annotations

import logging
import os
import sqlite3
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal
from urllib.parse import quote

from sqlalchemy import URL, Connection, Engine, create_engine, event
from sqlalchemy.exc import DBAPIError

from fedsim.core.errors import ScenarioError
from fedsim.metrics.database_address import get_sqlite_file
from fedsim.system.filesystems import find_mount, supports_cross_machine_locks

log = logging.getLogger(__name__)

JOURNAL_VARIABLE = "FEDSIM_SQLITE_JOURNAL"
"""The environment variable that overrides the choice of SQLite's journal mode: `wal` or `delete`."""
ROLLBACK_LOCK_TIMEOUT_S = 4.0
"""The minimum lock timeout in seconds with a rollback journal, where readers block writers and commits are slow."""
CONNECT_TIMEOUT_S = 5
TCP_LIMITS = {"tcp_user_timeout": 15_000, "keepalives_idle": 10, "keepalives_interval": 2, "keepalives_count": 3}
"""The defaults with which libpq gives up on a connection that a firewall has dropped in silence."""
POSTGRES_TIMEOUTS_MS = {"statement_timeout": 60_000, "lock_timeout": 10_000}
"""The default PostgreSQL timeouts. They apply unless the URL, PGOPTIONS or the server sets its own value."""

JournalMode = Literal["wal", "delete"]


def check_database_setup(url: URL) -> None:
    """Raise ScenarioError if the Python package for the database is missing or the SQLite journal mode is invalid."""
    if get_sqlite_file(url) is not None:
        _read_requested_journal_mode()
    elif find_spec("psycopg") is None:
        raise ScenarioError("metrics.store: PostgreSQL needs the package psycopg: pip install 'psycopg[binary]'")


def create_store_engine(url: URL, busy_s: float, writes: bool) -> Engine:
    """Create the SQLAlchemy engine for a database URL.

    Two arguments apply only to SQLite: `busy_s` is the lock timeout in seconds, and `writes` enables writing.
    """
    check_database_setup(url)
    return _create_postgres_engine(url) if get_sqlite_file(url) is None else _create_sqlite_engine(url, busy_s, writes)


def is_locked(error: BaseException) -> bool:
    """Return whether a statement failed only because another connection was writing."""
    cause = error.orig if isinstance(error, DBAPIError) else error
    if isinstance(cause, sqlite3.OperationalError):
        return "is locked" in str(cause)
    return type(cause).__name__ in ("LockNotAvailable", "DeadlockDetected")


def _read_requested_journal_mode() -> JournalMode | None:
    value = os.environ.get(JOURNAL_VARIABLE, "")
    modes: dict[str, JournalMode | None] = {"": None, "wal": "wal", "delete": "delete"}
    if value.lower() not in modes:
        raise ScenarioError(f"{JOURNAL_VARIABLE} must be wal or delete, got {value!r}")
    return modes[value.lower()]


def _create_sqlite_engine(url: URL, busy_s: float, writes: bool) -> Engine:
    file = Path(str(url.database))
    folder = Path(os.path.realpath(file)).parent
    mount = find_mount(folder)
    lockable = supports_cross_machine_locks(folder)
    # WAL keeps its index in shared memory, so all of its users must be on one machine.
    mode = _read_requested_journal_mode() if lockable else "delete"
    if not mode:
        mode = "delete" if mount.is_network_filesystem else None
    read_only_folder = not writes and not os.access(folder, os.W_OK)

    parameters = {}
    if read_only_folder:
        # A reader of WAL, or of a lock folder, writes beside the file, unless the file is opened as immutable.
        if not lockable or (_uses_write_ahead_log(file) and not Path(f"{file}-wal").exists()):
            parameters = {"immutable": "1"}
    elif not lockable:
        parameters = {"vfs": "unix-dotfile"}  # SQLite locks by creating the folder FILE.lock
        if mount.is_network_filesystem and mount.type != "lustre":
            _warn_about_missing_file_locks(file, mount.type)
    if parameters:
        url = url.set(database=f"file:{quote(str(file))}").update_query_dict({**parameters, "uri": "true"})
    timeout = max(busy_s, ROLLBACK_LOCK_TIMEOUT_S) if mode == "delete" else busy_s
    # Without an isolation level the driver starts no transactions; `begin` below does.
    engine = create_engine(url, connect_args={"timeout": timeout, "isolation_level": None})

    @event.listens_for(engine, "connect")
    def configure(connection: Any, _: Any) -> None:
        if "vfs" in parameters:
            _disable_write_ahead_log(connection)
        if writes:
            _set_journal_mode(connection, mode)
        else:
            connection.execute("PRAGMA query_only=ON")

    @event.listens_for(engine, "begin")
    def begin(connection: Connection) -> None:
        # A writer locks at once. A transaction that reads first and then writes can fail without waiting.
        immediate = connection.get_execution_options().get("fedsim_writes", False)
        connection.exec_driver_sql("BEGIN IMMEDIATE" if immediate else "BEGIN")

    return engine


def _set_journal_mode(connection: Any, mode: JournalMode | None) -> None:
    """Set the journal mode of an SQLite database: write-ahead log (WAL) or rollback journal.

    The mode is stored in the file. If `mode` is None, a new file gets WAL and an existing file keeps its mode.
    """
    # An existing file is never switched back to WAL automatically. An NFS server sees the file on a local disk, but
    # other machines may use the same file over the network, where WAL is unsafe.
    if mode is None and connection.execute("PRAGMA page_count").fetchone()[0] == 0:
        mode = "wal"  # lets readers work while a run writes
    current = connection.execute("PRAGMA journal_mode").fetchone()[0]
    if mode not in (None, current):
        current = connection.execute(f"PRAGMA journal_mode={mode}").fetchone()[0]
    # With WAL and NORMAL a power failure may lose the last rows, which runs write again, but cannot damage the file.
    # A rollback journal needs FULL for that guarantee.
    connection.execute(f"PRAGMA synchronous={'NORMAL' if current == 'wal' else 'FULL'}")


def _disable_write_ahead_log(connection: Any) -> None:
    """Turn off the write-ahead log (WAL) of an SQLite file that was copied to a file system without locks.

    On such a file system, SQLite can open a WAL file only in exclusive mode.
    """
    for pragma in ("locking_mode=EXCLUSIVE", "journal_mode=DELETE", "locking_mode=NORMAL"):
        connection.execute(f"PRAGMA {pragma}").fetchall()
    connection.execute("SELECT count(*) FROM sqlite_master").fetchall()  # the next read releases the lock


def _uses_write_ahead_log(file: Path) -> bool:
    """Return whether an SQLite file uses a write-ahead log (WAL), according to its header."""
    try:
        with file.open("rb") as stream:
            return stream.read(19)[18:] == b"\2"
    except OSError:
        return False


@cache
def _warn_about_missing_file_locks(file: Path, file_system: str) -> None:
    # NFS and SMB clients refresh their cache when they take a lock on the server. Lustre's cache is always coherent.
    log.warning(
        "%s is on a file system (%s) without locks between machines, so only one machine at a time may use it; "
        "to use several machines, set metrics.store to PostgreSQL or to one file per job",
        file,
        file_system,
    )


def _create_postgres_engine(url: URL) -> Engine:
    """Create the SQLAlchemy engine for a PostgreSQL results database.

    It keeps no state in the server's session, so that it also works through the connection pooler PgBouncer.
    """
    # The driver's error would show the end of the password as the host's name.
    if "@" in (url.host or ""):
        raise ScenarioError("metrics.store: write the character @ in a password as %40")
    # Prepared statements belong to a session. In the encoding SQL_ASCII, the driver would return text as bytes.
    arguments: dict[str, Any] = {"prepare_threshold": None, "client_encoding": "utf8"}
    arguments |= {name: value for name, value in TCP_LIMITS.items() if name not in url.query}
    if "connect_timeout" not in url.query and "PGCONNECT_TIMEOUT" not in os.environ:
        arguments["connect_timeout"] = CONNECT_TIMEOUT_S
    engine = create_engine(url, pool_pre_ping=True, connect_args=arguments)

    @event.listens_for(engine, "connect")
    def find_unset_timeouts(connection: Any, record: Any) -> None:
        query = "SELECT name FROM pg_settings WHERE name = ANY(%s) AND source = 'default'"
        names = [name for (name,) in connection.execute(query, [list(POSTGRES_TIMEOUTS_MS)])]
        connection.rollback()
        record.info["timeouts"] = "; ".join(f"SET LOCAL {name} = {POSTGRES_TIMEOUTS_MS[name]}" for name in names)

    @event.listens_for(engine, "begin")
    def set_timeouts(connection: Connection) -> None:
        # Set for each transaction: PgBouncer rejects start-up options, and gives a session to other clients afterward.
        if statements := connection.info["timeouts"]:
            connection.exec_driver_sql(statements)

    return engine
