"""Parse and display the address of the results database (the store), which is a file path or a URL.

Stored files have `***` in place of a URL's password. If `fedsim.core.addresses` cannot restore it, the URL connects
with that of PGPASSWORD or ~/.pgpass.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from sqlalchemy import URL, make_url
from sqlalchemy.exc import ArgumentError

from fedsim.core.addresses import hide_address_password, remember_password
from fedsim.core.addresses import restore_password as restore_password
from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import ScenarioError
from fedsim.system.files import check_path_is_valid


def parse_store_address(store: str | Path, start: str = "") -> URL:
    """Convert the path or URL of a results database to an SQLAlchemy URL.

    Relative paths are resolved against `start`, which defaults to the working directory.

    >>> parse_store_address("/tmp/runs/fedsim.db").render_as_string()
    'sqlite:////tmp/runs/fedsim.db'
    >>> parse_store_address("postgresql://me@db/fedsim").drivername
    'postgresql+psycopg'

    Raises
    ------
    ScenarioError : for anything other than a path, `sqlite:///FILE` or `postgresql://...`.
    """
    allowed = "give a file (runs/fedsim.db), sqlite:///FILE or postgresql://USER@HOST/DATABASE"
    if not str(store).strip():
        raise ScenarioError(f"metrics.store: the database address is empty; {allowed}")
    if isinstance(store, Path) or "://" not in store:
        return URL.create("sqlite", database=_resolve_database_path(store, start))
    try:
        url = make_url(restore_password(store))
    except (ArgumentError, ValueError) as error:
        raise ScenarioError(f"metrics.store: {hide_address_password(store)!r} is not a URL; {allowed}") from error
    kind = url.get_backend_name()
    if kind in ("postgresql", "postgres"):
        remember_password(store)
        password = None if url.password == "***" else url.password
        query = {name: value for name, value in url.query.items() if value != "***"}
        return URL.create("postgresql+psycopg", url.username, password, url.host, url.port, url.database, query)
    if kind != "sqlite":
        raise ScenarioError(f"metrics.store: the database type {kind!r} is not supported; {allowed}")
    if url.database in (None, "", ":memory:"):
        raise ScenarioError(f"metrics.store: an in-memory database would be lost when the run ends; {allowed}")
    return url.set(database=_resolve_database_path(str(url.database), start))


def _resolve_database_path(path: str | Path, start: str) -> str:
    return str(check_path_is_valid(resolve_path(path, start).absolute(), "metrics.store"))


def get_sqlite_file(url: URL) -> Path | None:
    """Return the file of an SQLite database URL, or None if the URL names a database server."""
    return Path(str(url.database)) if url.get_backend_name() == "sqlite" else None


def hide_password(url: URL) -> str:
    """Return a database's address for display, without the password."""
    file = get_sqlite_file(url)
    return hide_address_password(url.render_as_string().replace("+psycopg", "")) if file is None else str(file)


def identify_database(address: str) -> str:
    """Return a text that is equal for two results of `hide_password` if only one of them had a password."""
    with suppress(ArgumentError, ValueError):
        url = make_url(address).difference_update_query(["password", "sslpassword"])
        return url.render_as_string().replace(":***@", "@")
    return address
