"""An input for which a new run is refused keeps its usual reading in a stored run, in whatever order both are built."""

from pathlib import Path

import numpy as np
import pytest

from fedsim import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from fedsim.scenario.loading import from_stored_dict

X = np.random.default_rng(0).normal(size=(90, 2)).astype(np.float32)
Y = np.arange(90) % 2
TABLE = {"dataset": "table", "path": "rows.csv", "label": "y", "client": "site"}
CASES = {
    "data.client": {"data": TABLE | {"path": "totals.csv"}},
    "data.missing_values": {"data": {"dataset": "npz", "path": "codes.npz", "clients": 3}},
    "data.dataset": {"data": {"dataset": {"x": X, "y": Y, "clinet": Y}, "clients": 3}},
    "client_ids": {"data": TABLE, "participation": {"kind": "trace", "file": "names.csv", "round_s": 1}},
    "groups.a.clients": {"data": TABLE, "groups": {"a": {"clients": [1]}, "b": {}}},
    "time_unit": {
        "data": TABLE,
        "groups": {"a": {"size": 2, "participation": {"kind": "trace", "file": "ms.csv", "round_s": 1}}, "b": {}},
    },
}


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = "a,y,site\n" + "".join(
        f"{x:.3f},{y},{1 + row // 30}\n" for row, (x, y) in enumerate(zip(X[:, 0], Y, strict=True))
    )
    Path("rows.csv").write_text(rows)
    Path("totals.csv").write_text(rows.replace(",3\n", ",Total\n"))
    np.savez("codes.npz", x=np.where(np.arange(90)[:, None] < 3, -9999, X), y=Y)
    Path("names.csv").write_text("client,start_s,end_s\n1,0,9\n")
    Path("ms.csv").write_text("client,start_s,end_s\n" + "".join(f"{name},1.7e12,1.8e12\n" for name in (1, 2, 3)))


@pytest.mark.parametrize("key", CASES)
def test_only_a_new_run_is_refused(key):
    mapping = {"name": "a", "rounds": 1, "model": "linear", **CASES[key]}
    for _ in range(2):
        with pytest.raises(ScenarioError, match=key):
            build_experiment(from_dict(mapping))
        experiment = build_experiment(from_stored_dict(mapping, "."), is_stored=True)
        assert experiment.data.num_clients == 3
    if key == "client_ids":
        # The client with the name 1 has the position 0.
        assert experiment.process.cohort(1).tolist() == [0]
