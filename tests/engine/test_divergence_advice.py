"""Training that overflows names its remedy, and dropping the clients does not hide it."""

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.core import NonFiniteError


@pytest.fixture
def homes(tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"area": rng.uniform(40, 250, 300).round(1), "year": rng.integers(1950, 2020, 300)})
    table["price"] = 50_000 + 2500 * table.area + 600 * (table.year - 1950) + rng.normal(0, 20_000, 300)
    table.assign(city=np.arange(300) % 3).to_csv(tmp_path / "homes.csv", index=False)
    data = {"dataset": "table", "path": str(tmp_path / "homes.csv"), "label": "price", "client": "city"}
    data["normalise"] = "channel"
    return {"name": "s", "rounds": 15, "engine": {"kind": "serial", "nodes": 1}, "data": data, "model": "mlp"}


def test_the_error_names_the_rate_and_the_scale_of_the_label(homes, tmp_path):
    with pytest.raises(NonFiniteError, match=r"client\.lr.*scale_label"):
        fedsim.run(homes, out=tmp_path / "run")


@pytest.mark.parametrize("keys", [{}, {"participation": {"kind": "uniform", "size": 1}}, {"strategy": "median"}])
def test_a_run_whose_clients_all_overflow_has_diverged(homes, keys, tmp_path, caplog):
    run = fedsim.run(homes | keys, on_client_error="drop", out=tmp_path / "run")
    assert run.status == "diverged"
    assert "client.lr" in run.summary["reason"]
    assert "participation:" not in caplog.text


class FaultyFirstClient:
    def train(self, module, batches, start, round, rng, state, client):
        return fedsim.LocalTrainingResult(np.full(len(start), 0.1 if client else np.nan))


def test_a_faulty_client_that_is_alone_in_its_rounds_is_only_dropped(tmp_path):
    scenario = {"name": "s", "rounds": 4, "data": {"dataset": "digits", "clients": 3}, "model": "linear"}
    scenario |= {"participation": {"kind": "schedule", "cohorts": [[0], [1], [0], [0]]}, "engine": {"kind": "serial"}}
    run = fedsim.run(scenario, client={"work": FaultyFirstClient()}, on_client_error="drop", out=tmp_path / "run")
    assert run.status == "completed"
