"""Per-client evaluation of the global model: its statistics, its sampling, and that training is unaffected."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

import fedsim
from fedsim.api import read
from fedsim.clients.client_evaluation import average_by_participation_decile, summarize_per_client_metric
from fedsim.clients.training import Trainer
from fedsim.core import FedsimError, LocalTrainingConfig, ScenarioError, rng
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.run.run import resume

SCENARIO: dict[str, Any] = {
    "name": "own",
    "seed": 4,
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 12, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 8, "lr": 0.2},
    "participation": {"kind": "bernoulli", "probabilities": [round(0.05 * k, 2) for k in range(12, 0, -1)]},
    "strategy": {"name": "fedavg"},
    "engine": {"kind": "serial"},
}
WITH_TEST_SPLIT = SCENARIO | {"data": SCENARIO["data"] | {"test_per_client": 0.25}}
EVALUATE = {"every": 2, "clients": "all", "personal_epochs": 1}


def build_with_evaluation(settings: dict[str, Any] = SCENARIO, **evaluate: Any) -> Experiment:
    return build_experiment(read(settings | {"evaluate": {"every": 2, "clients": "all"} | evaluate}, {}))


def params_of(experiment: Experiment) -> npt.NDArray[np.float32]:
    size = experiment.trainer.layout.size
    return np.random.default_rng(0).standard_normal(size).astype(np.float32)


def accuracy(params: npt.NDArray[np.float32], experiment: Experiment, data: Any, client: int) -> float:
    """Return a linear model's accuracy on what one client holds in `data`, by hand."""
    weight, bias = experiment.trainer.layout.split_into_views(params).values()
    count = int(data.num_examples[client])
    rows = data.rows(np.array([client]), np.arange(count)[None])
    x = rows.x.reshape(count, -1).astype(np.float64)
    return float(((x @ weight.T + bias).argmax(axis=1) == rows.y[0]).mean())


@pytest.mark.parametrize("settings", [SCENARIO, WITH_TEST_SPLIT], ids=["training examples", "own test part"])
def test_client_metrics_match_loop_over_clients(settings: dict[str, Any]) -> None:
    experiment = build_with_evaluation(settings)
    assert experiment.client_evaluation is not None
    params, data = params_of(experiment), experiment.data
    held: Any = data if settings is SCENARIO else data.own_test  # type: ignore[attr-defined]
    each = np.array([accuracy(params, experiment, held, client) for client in range(12)])
    found, _ = experiment.client_evaluation.evaluate(((params, None),), 0)
    wanted = {"mean": each.mean(), "sd": each.std(), "worst_decile": np.sort(each)[:2].mean()}  # 12 / 10, rounded up
    wanted |= {f"q{q}": np.quantile(each, q / 100) for q in (10, 50, 90)}
    for key, value in wanted.items():
        assert found[f"client_accuracy_{key}"] == pytest.approx(value, abs=1e-12), key
    # ids fall as p_i rises: tenths by p_i are [11, 10], [9, 8], [7], [6], ...
    assert found["client_accuracy_p1"] == pytest.approx(each[[11, 10]].mean(), abs=1e-12)
    assert found["client_accuracy_p3"] == pytest.approx(each[7], abs=1e-12)
    assert found["client_accuracy_p10"] == pytest.approx(each[0], abs=1e-12)
    on = "the training examples of each client" if settings is SCENARIO else "the own test part of each client"
    assert dict(experiment.client_evaluation.description) == {"metric": "accuracy", "clients": 12, "on": on}
    assert set(found) == set(experiment.client_evaluation.metric_names)


def test_personal_metrics_match_separate_fine_tuning() -> None:
    experiment = build_with_evaluation(WITH_TEST_SPLIT, personal_epochs=2)
    assert experiment.client_evaluation is not None
    params, data, scenario = params_of(experiment), experiment.data, experiment.scenario
    work = LocalTrainingConfig(local_epochs=2, batch_size=8, lr=0.2)
    trainer = Trainer(scenario.model, work, data, rng.derive_rng_key(4, "evaluate.personal") >> 65)
    each = []
    for client in range(12):
        (lane,) = trainer.train_lanes(params, np.array([client]), 3)
        each.append(accuracy(params + lane.deltas[0], experiment, data.own_test, client))  # type: ignore[attr-defined]
    found, _ = experiment.client_evaluation.evaluate(((params, None),), 3)
    assert found["personal_accuracy_mean"] == pytest.approx(np.mean(each), abs=1e-12)
    assert found["personal_accuracy_sd"] == pytest.approx(np.std(each), abs=1e-12)
    assert found["personal_accuracy_mean"] > found["client_accuracy_mean"]


def test_worst_decile_follows_metric_direction_and_ignores_nan() -> None:
    values = np.array([3.0, np.nan, 1.0, 2.0])
    assert summarize_per_client_metric("client_mse", values, "lower")["client_mse_worst_decile"] == 3.0
    assert summarize_per_client_metric("client_r2", values, "higher")["client_r2_worst_decile"] == 1.0
    assert summarize_per_client_metric("client_r2", values, "higher")["client_r2_mean"] == 2.0
    assert summarize_per_client_metric("client_auroc", np.array([np.nan]), "higher") == {}
    deciles = average_by_participation_decile("m", np.arange(11.0), np.full(11, 0.5) + np.arange(11) * 0.01)
    assert [deciles["m_p1"], deciles["m_p2"], deciles["m_p10"]] == [0.5, 2.0, 10.0]


def test_evaluated_clients_are_sampled_by_seed() -> None:
    few = build_with_evaluation(clients=5).client_evaluation
    assert few is not None
    assert len(few.evaluator.clients) == 5
    again, other = (
        build_with_evaluation(clients=5).client_evaluation,
        build_with_evaluation(SCENARIO | {"seed": 5}, clients=5).client_evaluation,
    )
    assert again is not None
    assert other is not None
    np.testing.assert_array_equal(few.evaluator.clients, again.evaluator.clients)
    assert few.evaluator.clients.tolist() != other.evaluator.clients.tolist()
    assert len(few.description["missing_tenths"]) >= 5


def test_first_task_metric_names_client_metrics(tmp_path: Path) -> None:
    stream = np.random.default_rng(2)
    x = stream.standard_normal((120, 3)).astype(np.float32)
    y = (x @ np.array([1.0, -2.0, 0.5]) + 0.1).astype(np.float32)
    settings = SCENARIO | {"model": {"name": "linear-regression"}, "participation": {"kind": "full"}}
    settings["evaluate"] = {"every": 2, "clients": 4}
    np.savez(tmp_path / "numbers.npz", x=x, y=y, client=np.arange(120) % 6)
    partition = {"kind": "natural", "column": "client"}
    settings["data"] = {"dataset": "npz", "path": str(tmp_path / "numbers.npz"), "partition": partition}
    final = fedsim.run(settings, out=tmp_path / "run").summary["final"]
    assert final["client_mae_worst_decile"] > final["client_mae_q90"] > final["client_mae_mean"] > 0
    assert not any(name.startswith("client_accuracy") for name in final)


@pytest.mark.slow
def test_client_evaluation_keeps_results_and_resumes_identically(tmp_path: Path) -> None:
    plain = fedsim.run(SCENARIO, out=tmp_path / "plain").summary
    evaluate = EVALUATE | {"on_training_examples": True}
    evaluated = fedsim.run(SCENARIO, out=tmp_path / "judged", evaluate=evaluate).summary
    for key in ("params_sha256", "scenario_hash", "schedule_hash"):
        assert evaluated[key] == plain[key], key
    assert plain["final"].items() <= evaluated["final"].items()
    assert evaluated["judged"]["on"] == "the training examples of each client"
    half = fedsim.run(SCENARIO, out=tmp_path / "half", evaluate=evaluate, rounds=2, checkpoint={"every": 2})
    assert resume(half.folder, rounds=4).summary["final"] == evaluated["final"]
    columns = (tmp_path / "judged" / "rounds.csv").read_text().splitlines()[0].split(",")
    assert {"client_accuracy_mean", "client_accuracy_p10", "personal_accuracy_mean"} <= set(columns)


def test_two_hosts_equal_serial(two_hosts: dict[str, Any], tmp_path: Path) -> None:
    alone = fedsim.run(WITH_TEST_SPLIT, out=tmp_path / "alone", evaluate=EVALUATE).summary
    hosts = fedsim.run(WITH_TEST_SPLIT, out=tmp_path / "hosts", evaluate=EVALUATE, engine=two_hosts).summary
    assert hosts["final"] == alone["final"]
    assert hosts["params_sha256"] == alone["params_sha256"]


def test_client_test_split_is_disjoint_from_training_data() -> None:
    whole, apart = build_with_evaluation().data, build_with_evaluation(WITH_TEST_SPLIT).data
    own: Any = apart.own_test  # type: ignore[attr-defined]
    np.testing.assert_array_equal(own.num_examples, np.floor(whole.num_examples * 0.25 + 1e-9))
    np.testing.assert_array_equal(own.num_examples + apart.num_examples, whole.num_examples)
    for client in range(12):
        a, b, c = (
            data.order[data.offsets[client] : data.offsets[client + 1]]  # type: ignore[attr-defined]
            for data in (apart, own, whole)
        )
        assert sorted([*a, *b]) == sorted(c)
    test, other = whole.test, apart.test
    assert test is not None
    assert other is not None
    np.testing.assert_array_equal(test.x, other.x)


def test_custom_data_can_mark_client_test_examples(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(
        "import numpy as np\n"
        "def load(broken=False):\n"
        "    x = np.arange(40, dtype=np.float32).reshape(20, 2)\n"
        "    test = np.arange(20) % 5 == 0\n"
        "    client = np.arange(20) // 5\n"
        "    return {'x': x, 'y': np.arange(20) % 2, 'client': client, 'test': test[1:] if broken else test}\n"
    )
    data = {"dataset": "./mine.py:load", "partition": {"kind": "natural", "column": "client"}}
    settings = SCENARIO | {"data": data, "participation": {"kind": "full"}, "evaluate": {"every": 2, "clients": "all"}}
    (tmp_path / "own.yaml").write_text(json.dumps(settings))  # JSON is YAML
    experiment = build_experiment(read(tmp_path / "own.yaml", {}))
    own: Any = experiment.data.own_test  # type: ignore[attr-defined]
    assert own.num_examples.tolist() == [1, 1, 1, 1]
    assert experiment.data.num_examples.tolist() == [4, 4, 4, 4]
    assert own.rows(np.array([2]), np.array([[0]])).x.tolist() == [[[20.0, 21.0]]]
    assert experiment.data.test is not None
    assert len(experiment.data.test) == 4  # no x_test: the own parts of all
    with pytest.raises(FedsimError, match=r"test .*\(20,\).*\(19,\)"):
        build_experiment(read(tmp_path / "own.yaml", {"data__broken": True}))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"evaluate": {"clients": 13}}, "evaluate.clients: .*12.*got 13"),
        ({"evaluate": {"personal_epochs": 1}}, "evaluate.clients: .*personal_epochs"),
        (
            {"evaluate": {}, "stop": {"metric": "client_accuracy_mean", "target": 0.5}},
            "stop.metric: .*evaluate.clients",
        ),
        ({"task": {"metrics": []}}, "evaluate.clients: .*task.metrics"),
        (
            {
                "data": {"dataset": "quadratic", "centers": [[0.0], [1.0]], "curvature": [1.0, 1.0]},
                "model": {"name": "point", "init": [0.0]},
                "participation": {"kind": "full"},
            },
            "evaluate.clients: .*quadratic",
        ),
    ],
    ids=["too many", "no clients", "stop", "no metric", "quadratic"],
)
def test_unsupported_client_evaluation_is_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ScenarioError, match=message):
        read(SCENARIO | {"evaluate": {"clients": "all"}} | changes, {})


def test_empty_client_test_split_is_rejected() -> None:
    data = SCENARIO["data"] | {"test_per_client": 0.001}
    with pytest.raises(ScenarioError, match=r"data.test_per_client: .*0.001"):
        build_experiment(read(SCENARIO | {"data": data}, {}))
