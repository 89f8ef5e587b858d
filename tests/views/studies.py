"""A small study, and the commands that show it."""

import io
import json
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path

import httpx

from fedsim.cli import main
from fedsim.store.database import Store
from tests.service.conftest import listening

BASE = {
    "name": "trial",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 6, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 16, "lr": 0.3},
    "participation": {"kind": "uniform", "size": 3},
    "engine": {"kind": "serial", "nodes": 1},
}


def call(*words, code=0):
    """Return all that a command prints."""
    with redirect_stdout(io.StringIO()) as printed, redirect_stderr(printed):
        assert main([*words]) == code, printed.getvalue()
    return printed.getvalue()


def study(command, keys, *options, code=0):
    """Run a study into the folder `out`."""
    Path("trial.yaml").write_text(json.dumps(BASE | keys))
    return call(command, "trial.yaml", "--out=out", "--parallel=1", *options, code=code)


def unwrap(text):
    return " ".join(text.split())


@contextmanager
def serving():
    """Yield a function that asks a route about all runs in the working folder's database."""
    with (
        Store("fedsim.db") as store,
        listening(store) as address,
        httpx.Client(base_url=address, timeout=120) as client,
    ):
        ids = [row.run for row in sorted(store.runs(), key=lambda row: row.started)]
        yield lambda route, **query: client.get(f"/api/{route}", params={"run": ids, **query}).json()
