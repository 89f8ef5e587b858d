"""Connection settings of a PostgreSQL store, directly and through PgBouncer."""

from __future__ import annotations

import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import make_url

from fedsim.core import ScenarioError
from fedsim.core.run_files import SPOOL_FILE
from fedsim.store import sqlalchemy_engines
from fedsim.store.database import Store
from fedsim.store.sink import DatabaseSink
from tests.declared import find_program
from tests.metrics.conftest import ON_POSTGRESQL, done, started

on_postgresql = pytest.mark.parametrize("address", [ON_POSTGRESQL], indirect=True)


def settings(store: Store) -> tuple[str, ...]:
    """Return the statement, lock and connection timeouts that are in effect."""
    with store.read_connection() as connection:
        shown = [connection.exec_driver_sql(f"SHOW {name}_timeout").scalar_one() for name in ("statement", "lock")]
        return *shown, connection.connection.driver_connection.info.get_parameters()["connect_timeout"]


@on_postgresql
def test_timeouts_have_defaults(store: Store) -> None:
    assert settings(store) == ("1min", "10s", "5")


@on_postgresql
def test_options_in_the_url_reach_the_server(address: str) -> None:
    options = {"options": "-csearch_path=mine -cstatement_timeout=0", "connect_timeout": "30"}
    with psycopg.connect(address, autocommit=True) as direct:
        direct.execute("CREATE SCHEMA mine")
        try:
            with Store(make_url(address).update_query_dict(options).render_as_string(False)) as store:
                store.write([started(), done(1)])
                assert settings(store) == ("0", "10s", "30")
            schemas = direct.execute("SELECT schemaname FROM pg_tables WHERE tablename = 'metrics'").fetchall()
            assert schemas == [("mine",)]
        finally:
            direct.execute("DROP SCHEMA mine CASCADE")


@on_postgresql
def test_the_variables_of_libpq_reach_the_server(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGOPTIONS", "-clock_timeout=3s")
    monkeypatch.setenv("PGCONNECT_TIMEOUT", "17")
    with Store(address) as store:
        assert settings(store) == ("1min", "3s", "17")


@pytest.fixture(params=["session", "transaction"])
def pgbouncer(request: pytest.FixtureRequest, address: str) -> Iterator[str]:
    """The URL of a PgBouncer. With transaction pooling, all its clients share one server connection."""
    program = find_program("pgbouncer")
    url = make_url(address)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    password = f" password={url.password}" if url.password else ""
    with tempfile.TemporaryDirectory(prefix="fedsim-pgbouncer-") as folder:
        os.chmod(folder, 0o755)
        Path(folder, "pgbouncer.ini").write_text(
            f"[databases]\nlab = host={url.host} port={url.port or 5432} dbname={url.database} user={url.username}"
            f"{password}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = any\npool_mode = {request.param}\n"
            f"default_pool_size = {1 if request.param == 'transaction' else 5}\n"
        )
        user = ["-u", "nobody"] if os.getuid() == 0 else []  # PgBouncer does not run as root
        with subprocess.Popen([program, "-q", *user, f"{folder}/pgbouncer.ini"]) as server:
            try:
                while server.poll() is None and not is_listening(port):
                    time.sleep(0.02)
                yield f"postgresql://fedsim@127.0.0.1:{port}/lab"
            finally:
                server.kill()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@on_postgresql
@pytest.mark.needs("pgbouncer")
def test_two_writers_work_through_pgbouncer(pgbouncer: str) -> None:
    with Store(pgbouncer) as first, Store(pgbouncer) as second:
        first.write([started("a"), started("b")])
        for round in range(1, 13):  # psycopg would prepare a statement after five executions
            first.write([done(round, "a")])
            second.write([done(round, "b")])
        assert first.values() == [(run, round, "train_loss", 1 / round) for run in "ab" for round in range(1, 13)]
        assert settings(second) == ("1min", "10s", "5")
        with psycopg.connect(pgbouncer) as other_client:
            assert other_client.execute("SHOW statement_timeout").fetchone() == ("0",)


def test_a_missing_driver_stops_a_new_run_but_not_a_resumed_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closed_address: str
) -> None:
    monkeypatch.setattr(sqlalchemy_engines, "find_spec", lambda name: None)
    with pytest.raises(ScenarioError, match=r"^metrics\.store: .*psycopg"):
        DatabaseSink(f"postgresql://me@{closed_address}/lab", tmp_path / SPOOL_FILE)
    (tmp_path / "rounds.csv").touch()
    sink = DatabaseSink(f"postgresql://me@{closed_address}/lab", tmp_path / SPOOL_FILE)
    sink.write([started()])
    sink.close()
    assert (tmp_path / SPOOL_FILE).exists()
