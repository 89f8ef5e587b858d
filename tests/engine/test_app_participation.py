"""A Flower app with intermittently available nodes: which nodes it sees, what is recorded, and reproducibility."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.backends.flower.app_participation import FlowerAppParticipationTracker, FlowerAppRoundRecord
from tests.engine.apps import read_results, run_with_fedsim, write

BODY = """
@client.train()
def train(msg, context):
    who = context.node_config["partition-id"]
    model = msg.content["arrays"].to_numpy_ndarrays()[0] + np.random.normal() + who
    metrics = MetricRecord({"num-examples": 1, "train_loss": float(who)})
    return Message(RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics}), reply_to=msg)

@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=MIN_NODES)
    found = strategy.start(
        grid=grid, initial_arrays=ArrayRecord([np.zeros(1)]), num_rounds=4,
        evaluate_fn=lambda round, arrays: MetricRecord({"accuracy": round / 10, "size": 3.0}))
    print("RESULT", found.arrays.to_numpy_ndarrays()[0].tolist())
"""
MARKOV = "{kind: markov, probabilities: 0.5, activation: 0.3}"


def run(folder: Path, out: str, *options: str, participation: str = MARKOV) -> tuple[list[str], list[dict[str, str]]]:
    printed = read_results(
        run_with_fedsim(folder, "--participation", participation, "--seed", "4", "--out", str(folder / out), *options)
    )
    with (folder / out / "rounds.csv").open() as rows:
        return printed, list(csv.DictReader(rows))


@pytest.fixture
def app(tmp_path: Path) -> Path:
    return write(tmp_path / "app", BODY.replace("MIN_NODES", "1"))


@pytest.mark.slow
def test_app_sees_only_available_nodes_and_rounds_are_recorded(app: Path) -> None:
    printed, rows = run(app, "one")
    again, same = run(app, "two")
    assert (printed, rows) == (again, same)
    store: Any = fedsim.load(str(app / "fedsim.db"))
    first = store[store["run"] == json.loads((app / "one" / "summary.json").read_text())["run"]]
    by = {name: part.sort_values("round")["value"].tolist() for name, part in first.groupby("metric")}
    assert by["server.size"] == [3.0] * 5
    assert by["test_accuracy"] == [0.0, 0.1, 0.2, 0.3, 0.4]
    assert [float(row["test_accuracy"]) for row in rows] == [0.1, 0.2, 0.3, 0.4]
    assert [int(row["cohort_size"]) for row in rows] == by["cohort_size"]
    assert any(size < 4 for size in by["cohort_size"])
    assert by["train_loss"] == by["client.train_loss"]
    summary = json.loads((app / "one" / "summary.json").read_text())
    assert (summary["status"], summary["rounds"], summary["clients"]) == ("completed", 4, 4)
    with np.load(app / "one" / "params.npz") as params:
        assert len(params.files) == 1


@pytest.mark.full
@pytest.mark.ray
def test_two_hosts_give_same_participants_and_results(app: Path) -> None:
    assert run(app, "hosts", "--hosts", "2") == run(app, "here")


@pytest.mark.slow
def test_waiting_for_more_nodes_advances_availability(tmp_path: Path) -> None:
    app = write(tmp_path / "app", BODY.replace("MIN_NODES", "2"))
    cohorts = "{kind: schedule, cohorts: [[0], [1, 2], [3], [0, 1, 3], [2, 3], [0, 2]]}"
    _, rows = run(app, "run", participation=cohorts)
    # Round 1 sees one node, waits for [1, 2] and samples one of them. Round 2 sees [3], waits for [0, 1, 3] and samples
    # one again. Rounds 3 and 4 see [2, 3] and [0, 2].
    assert [int(row["cohort_size"]) for row in rows] == [1, 1, 2, 2]
    losses = [float(row["train_loss"]) for row in rows]
    assert losses[0] in (1.0, 2.0)
    assert losses[1] in (0.0, 1.0, 3.0)
    assert losses[2:] == [2.5, 1.0]


@pytest.mark.slow
def test_invalid_participation_is_rejected_with_suggestion(app: Path) -> None:
    done = run_with_fedsim(app, "--participation", "{kind: bernouli, probabilities: 0.5}")
    assert done.returncode == 2
    assert "did you mean 'bernoulli'?" in done.stderr


class Alternating:
    num_clients, probabilities = 4, None

    def cohort(self, round: int) -> Any:
        return np.array([0, 1] if round % 2 else [2, 3])


def test_round_ends_when_strategy_configures_next_round() -> None:
    observed: list[FlowerAppRoundRecord] = []
    participation = FlowerAppParticipationTracker(Alternating(), observed.append)

    def configure(round: int, looks: int = 1) -> list[int]:
        with participation.selecting_round_clients(round):
            return [participation.list_available_nodes(is_poll=True).tolist() for _ in range(looks)][-1]

    assert [configure(1), configure(1), configure(2)] == [[0, 1], [0, 1], [2, 3]]
    assert [one.round for one in observed] == [1]
    participation.record_metrics("server", {"accuracy": 0.5, "list": [1]}, 2)
    participation.close()
    assert observed[1].metrics == {"server": {"accuracy": 0.5}}
    assert observed[1].available.tolist() == [2, 3]
    # A strategy that lists the nodes more than twice is waiting for them, so the availability advances by one round.
    assert [configure(3, looks=2), configure(4, looks=3), configure(5)] == [[0, 1], [0, 1], [2, 3]]


FEDSIM_STRATEGY = """
import fedsim.flower

@client.train()
def train(msg, context):
    model = msg.content["arrays"].to_numpy_ndarrays()[0] + 1
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics}), reply_to=msg)

@server.main()
def main(grid, context):
    strategy = fedsim.flower.strategy("fedavg", num_clients=4, fraction_evaluate=0.0)
    for first in (0.0, 100.0):
        start = ArrayRecord([np.full(1, first)])
        found = strategy.start(grid=grid, initial_arrays=start, num_rounds=2)
        print("RESULT", found.arrays.to_numpy_ndarrays()[0].tolist())
"""


@pytest.mark.slow
def test_fedsim_strategy_uses_available_nodes_and_can_restart(tmp_path: Path) -> None:
    folder = write(tmp_path / "app", FEDSIM_STRATEGY)
    printed, rows = run(folder, "run", participation="{kind: uniform, size: 2}")  # The four are never all available.
    assert printed == ["[2.0]", "[102.0]"]
    assert "4" not in {row["cohort_size"] for row in rows}
