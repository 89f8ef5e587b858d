import itertools
from pathlib import Path

import pytest
import yaml

import fedsim
from tests.combinations.cases import Result, change

NETS = Path(__file__).with_name("nets.py")
QUADRATIC = {
    "name": "trace",
    "rounds": 5,
    "data": {"dataset": "quadratic", "centers": [[0.0], [4.0]], "curvature": [1.0, 3.0]},
    "model": {"name": "point", "init": [1.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "participation": {"kind": "schedule", "cohorts": [[0], [1], [0, 1], [0], [0, 1]]},
    "evaluate": {"every": 1},
    "engine": {"kind": "serial"},
}
DIGITS = QUADRATIC | {
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "linear"},
    "participation": {"kind": "bernoulli", "probabilities": [0.9, 0.7, 0.5, 0.3]},
}


def private(kind, **options):
    return {"privacy": {"kind": kind, "clip": 0.5, "noise": 4.0, "delta": 1e-5, **options}}


def read_two_epsilons(result):
    """Return the epsilons of two clients, the larger first."""
    final = result.summary["final"]
    return final["dp_epsilon"], 2 * final["dp_epsilon_mean"] - final["dp_epsilon"]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that writes a scenario with some changed keys to a file, and runs it."""
    monkeypatch.chdir(tmp_path)
    numbers = itertools.count()

    def run(scenario, keys=None):
        name = f"run{next(numbers)}"
        Path(f"{name}.yaml").write_text(yaml.safe_dump(change(scenario, keys or {})))
        return Result(fedsim.run(f"{name}.yaml", out=name))

    return run


@pytest.fixture
def uploads(monkeypatch):
    """The updates that the server receives, as a list of arrays (clients, d)."""
    from fedsim.pipeline.sums import RunningSums

    received, add = [], RunningSums.add

    def record(self, lane, vectors, squares=None):
        received.append(vectors["delta"].copy())
        return add(self, lane, vectors, squares)

    monkeypatch.setattr(RunningSums, "add", record)
    return received


@pytest.fixture
def states(monkeypatch):
    """The server's state after each round."""
    from fedsim.server.strategy import RuleStrategy

    seen, step = [], RuleStrategy.step

    def record(self, *arguments):
        result = step(self, *arguments)
        seen.append(self.state)
        return result

    monkeypatch.setattr(RuleStrategy, "step", record)
    return seen
