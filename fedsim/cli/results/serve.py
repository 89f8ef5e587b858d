"""`fedsim serve`: serve the dashboard and the REST API for a results database."""

from __future__ import annotations

import gc
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import DatabaseOption, choose_database

if TYPE_CHECKING:
    from fastapi import FastAPI

    from fedsim.store.database import Store

TOKEN_ENV = "FEDSIM_TOKEN"


def serve(
    store: DatabaseOption = None,
    host: Annotated[str, typer.Option(help="The address to listen on; any but loopback needs a token.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="The port; 0 picks a free one.")] = 8080,
    token_env: Annotated[
        str,
        typer.Option(metavar="NAME", help="The environment variable with the access token, or comma-separated tokens."),
    ] = TOKEN_ENV,
    tokens: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="A file with lines `NAME TOKEN [read-only]`. Runs belong to the name."),
    ] = None,
    frame_origin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ORIGIN", help="Let the pages of this origin show the dashboard in a frame. May be repeated."
        ),
    ] = None,
) -> None:
    """Start the live dashboard and the REST API. Other machines can send their runs to this server.

    Examples
    --------
    fedsim serve --port 0
    """
    from fedsim.core import ScenarioError
    from fedsim.service.access_control import LOOPBACK, AccessRules, is_loopback_host
    from fedsim.service.tokens import adopt_runs, read_token_file

    token = os.environ.get(token_env, "").strip() or None
    named = [] if tokens is None else read_token_file(tokens)
    if not (token or named or is_loopback_host(host)):
        raise ScenarioError(
            f"--host {host}: other machines can reach this address, so an access token is required; "
            f"set one in the environment, e.g. {token_env}=$(openssl rand -hex 16)"
        )
    # A token protects the server, so any Host header is accepted, such as the one that a proxy passes on.
    hosts = () if token or named else (*LOOPBACK, host)
    access = AccessRules(token, hosts, named_tokens=named, frame_origins=frame_origin or ())
    database, writes = _open_database(choose_database(store, "serve"))
    from fedsim.service.app import create_app

    with database:
        if writes and named:
            adopt_runs(database, named)
        _serve_until_signal(
            create_app(database, access, writes=writes), host, port, f"{database}" + ("" if writes else ", read only")
        )


def _open_database(store: str) -> tuple[Store, bool]:
    """Open the results database, read-only if it cannot be written. Return it, and whether it is writable."""
    from sqlalchemy.exc import OperationalError, SQLAlchemyError

    from fedsim.analysis.frames import open_database_for_reading, resolve_database_location
    from fedsim.core import ScenarioError
    from fedsim.core.config.input_files import resolve_path
    from fedsim.metrics.passwords import describe_error, hide_address_password
    from fedsim.store.database import Store
    from fedsim.store.rights import WRITE
    from fedsim.store.schema import StoreError, runs

    address = resolve_database_location(store)
    is_new = "://" not in store and not os.path.exists(resolve_path(store))
    if is_new and not os.path.exists(address):
        _note_new_database(store)
    try:
        database = Store(address, busy_s=10.0)
    except (OperationalError, OSError):
        return open_database_for_reading(address), False
    except (SQLAlchemyError, StoreError) as error:
        raise ScenarioError(
            f"{hide_address_password(str(address))}: cannot be used as a database: {describe_error(error)}"
        ) from error
    return database, database.rights.allow(WRITE, runs)


def _note_new_database(store: str) -> None:
    from fedsim.core.config.input_files import resolve_path
    from fedsim.plugins.typo_suggestions import did_you_mean
    from fedsim.run_folder.discovery import is_study
    from fedsim.system.terminal import escape_control_characters

    path = resolve_path(store)
    known = [other.name for other in path.parent.glob("*") if other.suffix == ".db" or is_study(other)]
    hint = did_you_mean(path.name, known)
    typer.echo(
        escape_control_characters(f"{store}: does not exist, so a new, empty database is created{hint}"), err=True
    )


def _serve_until_signal(app: FastAPI, host: str, port: int, description: str) -> None:
    """Start the dashboard's web server, print its address, and serve requests until a stop signal such as Ctrl-C."""
    from fedsim.analysis.results.omitted_values import list_omitted_settings
    from fedsim.core import ScenarioError
    from fedsim.service.http_server import Server, open_listening_socket

    try:
        listener = open_listening_socket(host, port)
    except OSError as error:
        reason = error.strerror or str(error)
        raise ScenarioError(f"--host {host} --port {port}: cannot listen on this address: {reason}") from error
    # This imports every config class. The collector would scan the modules many times while thousands of runs are read.
    list_omitted_settings()
    gc.freeze()
    gc.set_threshold(100_000)
    with listener:
        shown = f"[{host}]" if ":" in host else host
        typer.echo(f"serving {description} at http://{shown}:{listener.getsockname()[1]}/ (press Ctrl-C to stop)")
        sys.stdout.flush()  # A program that reads this output through a pipe is waiting for the address.
        Server(app).run(sockets=[listener])
