"""A run on another machine writes the same metrics to the service's store as to its own."""

import json
import socket
from pathlib import Path

import numpy as np
import pytest

from fedsim.cli import main
from fedsim.core.run_files import SERVICE_SPOOL_FILE
from fedsim.engine.run.run import execute_run
from fedsim.scenario import from_dict
from fedsim.store.database import Store
from tests.service.conftest import TOKEN, AccessRules, listening


@pytest.mark.slow
@pytest.mark.quick
def test_remote_run_is_stored_completely(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAB", TOKEN)
    with listening(store, AccessRules(token=TOKEN)) as address:
        scenario = from_dict(
            {
                "name": "toy",
                "rounds": 30,
                "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
                "model": {"name": "point", "init": [4.0]},
                "participation": {"kind": "bernoulli", "probabilities": 0.5},
                "strategy": {"name": "mifa"},
                "evaluate": {"every": 3},
                "metrics": {"service": address, "token_env": "LAB"},
            }
        )
        run = execute_run(scenario, out=tmp_path / "elsewhere" / "one")
    with Store(run.store, create=False) as own:
        assert store.values() == own.values()
        (ours,), (theirs,) = store.runs(), own.runs()
        assert ours == theirs
        assert ours.status == "completed"
        here, there = store.vectors(run.id, "participants"), own.vectors(run.id, "participants")
        assert all(np.array_equal(here[r], there[r]) for r in range(1, 31))
    assert not (run.folder / SERVICE_SPOOL_FILE).exists()
    assert TOKEN not in (run.folder / "scenario.yaml").read_text()


def write_scenario(folder: Path, **metrics: str | None) -> str:
    scenario = {"name": "toy", "rounds": 2, "data": {"dataset": "digits", "clients": 2}, "model": {"name": "linear"}}
    (folder / "s.yaml").write_text(json.dumps(scenario | {"metrics": metrics, "sweep": {"seed": [1, 2]}}))
    return str(folder / "s.yaml")


@pytest.mark.slow
@pytest.mark.parametrize(("command", "variable"), [("run", "LAB"), ("run", None), ("sweep", "LAB")])
def test_a_wrong_token_is_rejected_before_a_run_begins(store, tmp_path, monkeypatch, capsys, command, variable):
    monkeypatch.setenv("LAB", "outdated")
    with listening(store, AccessRules(token=TOKEN)) as address:
        scenario = write_scenario(tmp_path, service=address, token_env=variable)
        assert main([command, scenario, "--out", str(tmp_path / "out")]) == 2
    message = capsys.readouterr().err
    assert message.count("metrics.token_env: ") == 1
    assert "outdated" not in message
    assert not [*tmp_path.rglob("rounds.csv")]


@pytest.mark.slow
def test_a_stored_run_continues_with_an_outdated_token(store, tmp_path, monkeypatch):
    monkeypatch.setenv("LAB", TOKEN)
    out = tmp_path / "out"
    with listening(store, AccessRules(token=TOKEN)) as address:
        assert main(["run", write_scenario(tmp_path, service=address, token_env="LAB"), "--out", str(out)]) == 0
        monkeypatch.setenv("LAB", "outdated")
        assert main(["resume", str(out), "--rounds", "3"]) == 0
    assert (out / SERVICE_SPOOL_FILE).exists()


@pytest.mark.slow
def test_a_run_begins_while_the_service_is_down(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        scenario = write_scenario(tmp_path, service=f"http://127.0.0.1:{closed.getsockname()[1]}")
        assert main(["run", scenario, "--out", str(tmp_path / "out")]) == 0
    assert (tmp_path / "out" / SERVICE_SPOOL_FILE).exists()
