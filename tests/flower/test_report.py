"""The code in a tuned study's report deploys what was simulated."""

import re
from html import unescape

import numpy as np
import pytest

import fedsim
import fedsim.flower
from tests.flower.superlink import SuperLink, build_record

DEPLOYABLE = [
    {"name": "fedavg", "weights": "examples"},
    {"name": "fedavg", "server_optimizer": {"kind": "adam", "tau": 0.01}, "server_lr": 1.0},
    {"name": "fedstale", "beta": 0.25, "probabilities": "estimated", "cutoff": None},
    {"name": "fedavgm"},
]


@pytest.mark.slow
def test_report_has_a_working_call_for_each_tuned_method_that_can_be_deployed(tmp_path, quick_studies, monkeypatch):
    (tmp_path / "log.csv").write_text("client,start,end\n" + "".join(f"{k},0,90000\n" for k in range(4)))
    scenario = {
        "name": "fleet",
        "rounds": 2,
        "data": {"dataset": "digits", "clients": 4},
        "model": "linear",
        "client": {"local_steps": 2, "momentum": 0.5},
        "participation": {"kind": "trace", "file": str(tmp_path / "log.csv"), "round_s": 600, "select": {"size": 2}},
        "devices": {"deadline_s": 240},
        "server": {"average_rounds": 5},
        "compare": [*DEPLOYABLE, "scaffold", "centralized", "local"],
    }
    study = fedsim.compare(scenario, seeds=1, tune={"client.lr": [0.03, 0.3]}, out=tmp_path / "study", parallel=1)
    page = (study.folder / "comparison.html").read_text()
    blocks = [unescape(code) for code in re.findall("<pre>(.*?)</pre>", page, re.DOTALL)]
    waits = []
    monkeypatch.setattr("fedsim.flower.rounds.time.sleep", waits.append)
    for (label, rule), code in zip(list(study.strategies.items())[: len(DEPLOYABLE)], blocks, strict=True):
        grid = SuperLink({500: 0, 600: 1, 700: 3}, "partition-id")
        names = {"grid": grid, "initial_arrays": build_record(x=np.zeros(3, np.float32)), "num_examples": [1] * 4}
        exec(code, {"fedsim": fedsim}, names)
        assert names["strategy"].rule == rule
        assert len(grid.trained) == 4
        assert waits.pop() == pytest.approx(600, abs=60)
        assert grid.received[-1].metadata.ttl == pytest.approx(1.1 * 240)
        rate = study.tuning.best_settings_by_method[label].values["client.lr"]
        assert grid.received[-1].content["config"]["lr"] == rate
        assert all(text in code for text in ("local_steps: 2", "momentum: 0.5", "average_rounds=5"))
