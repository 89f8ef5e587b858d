"""The scenario of the fault tests, and assertions that a run ended like the undisturbed run."""

from __future__ import annotations

import os
import signal
import time
from functools import cache
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import pandas as pd

import fedsim
from fedsim.backends.host import Host
from fedsim.clients.training import Trainer
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.run.run import Run, open_existing_run
from fedsim.store.database import Store

ROUNDS = 12
ENDLESS = 100_000
"""The rounds of a run that is killed from outside. It cannot finish first, however slow the test is."""
BAD, ROUND = 4, 5
"""The client that crashes its host, and the round in which it does."""
COHORTS = [[0, 3, 4, 8], [1, 2, 9], [4, 5, 16], [0, 6, 13], [2, 4, 7, 8]]
STRATEGIES: dict[str, dict[str, Any]] = {
    "fedavg": {"name": "fedavg"},
    "fedstale": {"name": "fedstale", "beta": 0.5},
    "gossip": {"name": "gossip"},
}


def build_scenario(strategy: str, **changes: Any) -> dict[str, Any]:
    """Return the common scenario: 20 clients of digits, 12 rounds, a checkpoint every third."""
    return {
        "name": f"faults-{strategy}",
        "seed": 4,
        "rounds": ROUNDS,
        "data": {"dataset": "digits", "clients": 20, "partition": {"kind": "dirichlet", "alpha": 0.5}},
        "model": {"name": "linear"},
        "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
        "participation": {"kind": "bernoulli", "probabilities": 0.4},
        "strategy": STRATEGIES[strategy],
        "evaluate": {"every": 4},
        "checkpoint": {"every": 3, "keep": 2},
        **changes,
    }


@cache
def undisturbed(strategy: str) -> Run:
    """Return the serial run without faults."""
    return fedsim.run(build_scenario(strategy), out=Path(mkdtemp(prefix="fedsim-undisturbed-")) / "run")


def reproducible(names: pd.Series) -> pd.Series:
    """Return which metrics do not depend on the machine's speed."""
    return ~names.str.endswith("_s") | (names == "virtual_s")


def rows_in_store(run: Run) -> pd.DataFrame:
    """Return the run's rows in the store, sorted and with any duplicates."""
    rows = run.rounds[reproducible(run.rounds["metric"])]
    return rows.sort_values(["metric", "round"])[["round", "metric", "value"]].reset_index(drop=True)


def rows_in_file(run: Run) -> pd.DataFrame:
    """Return rounds.csv as text, without the timing columns."""
    table = pd.read_csv(run.folder / "rounds.csv", dtype=str)
    return table[[name for name, keep in zip(table, reproducible(table.columns.to_series()), strict=True) if keep]]


def assert_as_undisturbed(run: Run, other: Run) -> None:
    """Assert that two runs have identical results and rows, and that the first left no temporary file."""
    for key in ("status", "rounds", "params_sha256", "schedule_hash", "final"):
        assert run.summary[key] == other.summary[key], key
    pd.testing.assert_frame_equal(rows_in_store(run), rows_in_store(other), check_exact=True)
    pd.testing.assert_frame_equal(rows_in_file(run), rows_in_file(other))
    assert not list(run.folder.rglob("*.tmp"))


def assert_resumes_as_undisturbed(folder: Path, strategy: str) -> None:
    """Resume a killed endless run for a few more rounds, and compare it with a serial run of that length."""
    last_round = (folder / "rounds.csv").read_text().count("\n") + 5

    def is_last(round: int, metrics: dict[str, float]) -> bool:
        return round == last_round

    serial = fedsim.run(
        build_scenario(strategy, rounds=ENDLESS), out=folder.parent / "serial" / "run", callbacks=is_last
    )
    with open_existing_run(folder, callbacks=Callbacks.from_argument(is_last)) as session:
        resumed = Run.from_session(session, session.run())
    assert resumed.summary["rounds"] == last_round
    assert_as_undisturbed(resumed, serial)


def notices(run: Run) -> list[dict[str, Any]]:
    with Store(run.store, create=False) as store:
        return store.notices(run.id)


def build_scheduled_scenario(strategy: str, cohorts: list[list[int]], **changes: Any) -> dict[str, Any]:
    named = {"name": "fedstale", "probabilities": [0.4] * 20} if strategy == "fedstale" else {"name": strategy}
    participation = {"kind": "schedule", "cohorts": cohorts}
    return build_scenario("fedavg") | {"strategy": named, "participation": participation, "rounds": 8, **changes}


def build_faulty_host_class(fault: str) -> type[Host]:
    """Return a host class whose client `BAD` kills the host or hangs in round `ROUND`. It is pickled by value."""
    bad, bad_round = BAD, ROUND

    class FaultyHost(Host):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            trainer: Trainer = self.trainer
            train = trainer.train_order

            def faulty_train_order(order: Any) -> Any:
                if order.round == bad_round and bad in order.clients:
                    if fault == "kills":
                        os.kill(os.getpid(), signal.SIGKILL)
                    while True:
                        try:
                            time.sleep(600.0)
                        except Exception:  # Ignore the timeout's exception, like a client that is stuck in native code.
                            continue
                return train(order)

            trainer.train_order = faulty_train_order  # type: ignore[method-assign]
            trainer.lane_splitter = None  # Turn off streamed training, so that all lanes go through `train`.

    return FaultyHost
