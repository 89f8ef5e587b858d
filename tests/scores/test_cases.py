"""Under default settings, a run reports the right score, or is refused with the key that decides."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, scenario_hash
from tests.scores.conftest import describe, train

ROWS = {"path": "rows.csv", "label": "y"}
A = np.random.default_rng(0).normal(size=600)


def write(**columns):
    pd.DataFrame(columns).to_csv("rows.csv", index=False)


def validate(scenario):
    Path("s.yaml").write_text(json.dumps(scenario))
    return main(["validate", "s.yaml"])


@pytest.mark.parametrize("task", [{"metrics": ["recall"]}, {"loss": {"kind": "bce", "pos_weight": 2}}])
def test_the_alphabet_does_not_pick_the_positive_class(task):
    write(a=A, y=np.where(np.arange(600) % 20, "legit", "fraud"))
    with pytest.raises(ScenarioError, match=r"task\.positive: 'fraud'"):
        train(describe(ROWS, task=task))
    assert not Path("run").exists()
    assert validate(describe(ROWS, task=task)) == 2
    task = task | {"positive": "fraud", "metrics": ["recall"]}
    assert train(describe(ROWS, task=task)).final["test_recall"] == 0


@pytest.mark.parametrize(("names", "metric"), [(("No", "Yes"), "recall"), (("cat", "dog"), "auroc")])
def test_usual_pairs_and_symmetric_scores_need_no_positive_class(names, metric):
    write(a=A, y=np.array(names)[(A > 0).astype(int)])
    assert train(describe(ROWS, task={"metrics": [metric]})).final[f"test_{metric}"] > 0.9


def test_an_undefined_f1_is_left_out_of_the_clients_mean():
    site = np.arange(600) % 4
    y = ((site < 3) & (A > 0.5)).astype(int)
    write(site=site, a=4 * y - 2 + 0.1 * A[::-1], y=y)
    task = {"metrics": ["f1_binary", "accuracy"]}
    final = train(describe(ROWS | {"client": "site"}, task=task, evaluate={"clients": "all"})).final
    assert final["test_accuracy"] == final["client_f1_binary_mean"] == final["client_f1_binary_worst_decile"] == 1


def test_a_label_without_positives_does_not_lower_a_perfect_score():
    y = (A > 0).astype(int)
    write(a=4 * y - 2 + 0.1 * A[::-1], y=y, never=0)
    task = {"metrics": ["f1", "f1_macro", "recall", "precision"]}
    final = train(describe(ROWS | {"label": ["y", "never"]}, task=task)).final
    assert [final[f"test_{name}"] for name in task["metrics"]] == [1] * 4


@pytest.mark.slow
def test_the_first_metric_ranks_a_study():
    write(a=A, y=(A > 1.5).astype(int))
    scenario = describe(ROWS, rounds=2, task={"metrics": ["f1_macro", "accuracy"]})
    fedsim.compare(scenario, "fedavg,fedavgm", 2, parallel=1, out="study")
    assert json.loads(Path("study/comparison.json").read_text())["main_metric"] == "test_f1_macro"


def test_masks_are_ranked_by_dice():
    images = np.random.default_rng(0).normal(size=(40, 1, 8, 8)).astype("float32")
    np.savez("masks.npz", x=images, y=np.digitize(images[:, 0], [1.5, 2]))
    assert train(describe({"path": "masks.npz"}, rounds=1), model=nn.Conv2d(1, 3, 1)).summary["score"] == "test_dice"


def test_a_regression_scores_its_clients_by_mae():
    write(a=A, y=2 * A)
    run = train(describe(ROWS, model="linear-regression", evaluate={"clients": "all"}))
    assert "client_mae_mean" in run.final


@pytest.mark.parametrize(("layer", "width", "loss"), [(nn.Sigmoid(), 1, "bce"), (nn.Softmax(1), 2, None)])
def test_a_last_layer_that_contradicts_the_loss_is_refused(layer, width, loss):
    write(a=A, y=(A > 0.8).astype(int))
    model = nn.Sequential(nn.Linear(1, width), layer)
    with pytest.raises(ScenarioError, match=type(layer).__name__.lower()):
        train(describe(ROWS, task={"loss": loss}), model=model)
    assert train(describe(ROWS, task={"loss": loss, "output_scale": "logits"}), model=model).status == "completed"


def poisson(output, y):
    return torch.exp(output.squeeze(-1)) - y * output.squeeze(-1)


def poisson_of_rates(output, y):
    return output.squeeze(-1) - y * output.squeeze(-1).clamp(min=1e-6).log()


def pinball(output, y):
    error = y - output.squeeze(-1)
    return torch.maximum(0.9 * error, -0.1 * error)


def penalized(output, y):
    return (output.squeeze(-1) - y) ** 2 + 0.01 * output.squeeze(-1) ** 2


def describe_counts(level, **keys):
    write(a=A, y=np.random.default_rng(1).poisson(np.exp(level + 0.5 * A)).astype(float))
    return describe(ROWS, model="linear-regression", client={"local_steps": 20, "lr": 0.01}, **keys)


@pytest.mark.parametrize("level", [-1, 3, 6])
def test_a_loss_of_logarithms_needs_its_scale(level):
    with pytest.raises(ScenarioError, match=r"task\.output_scale"):
        train(describe_counts(level), loss=poisson)


def test_a_loss_of_logarithms_is_scored_on_counts():
    assert train(describe_counts(3, task={"output_scale": "log"}), loss=poisson).final["test_r2"] > 0.7


@pytest.mark.parametrize("loss", [poisson_of_rates, pinball, penalized])
def test_a_loss_that_is_least_near_the_target_needs_no_scale(loss):
    assert "test_r2" in train(describe_counts(-1, rounds=1), loss=loss).final


def test_a_code_for_missing_readings_must_be_declared():
    write(a=np.where(np.arange(600) % 30, A, -9999), y=A)
    data = ROWS | {"missing": "drop", "normalize": "channel"}
    with pytest.raises(ScenarioError, match=r'missing_values: \{"a": \[-9999\]\}'):
        train(describe(data, model="linear-regression"))
    assert train(describe(data | {"missing_values": [-9999]}, model="linear-regression")).final["test_r2"] > 0.99
    assert from_dict(describe(data | {"missing_values": []})).load_data().x.min() == -9999


def test_a_final_period_makes_no_new_class():
    rows = pd.DataFrame({"a": A, "y": np.where(A > 0, ">50K", "<=50K")})
    rows[:400].to_csv("rows.csv", index=False)
    rows[400:].assign(y=rows.y + ".").to_csv("test.csv", index=False)
    data = ROWS | {"test_path": "test.csv"}
    assert train(describe(data)).final["test_accuracy"] > 0.9
    assert from_dict(describe(data | {"rename_labels": {}})).load_data().num_classes == 4


@pytest.mark.slow
def test_a_comparison_names_an_undefined_score():
    write(a=A, y=(A > 2).astype(int))
    pd.DataFrame({"a": A[:80], "y": 0}).to_csv("test.csv", index=False)
    scenario = describe(ROWS | {"test_path": "test.csv"}, rounds=2, task={"metrics": ["auroc"]})
    assert "test_auroc is undefined" in str(fedsim.compare(scenario, "fedavg,fedavgm", 2, parallel=1, out="study"))


@pytest.mark.parametrize(("scale", "starts"), [("client", [3e8, 4e8, 5e8]), ("channel", [3e9] * 3)])
def test_readings_are_scaled_before_they_are_rounded(scale, starts):
    used = np.random.default_rng(0).uniform(0, 2, (3, 400)).cumsum(1).round(2)
    data = ROWS | {"client": "meter", "time": "hour", "window": 4, "features": ["y"]}
    data |= {"normalize": scale, "scale_label": True}
    results = []
    for offsets in np.zeros((3, 1)), np.array(starts)[:, None]:
        write(meter=np.repeat([0, 1, 2], 400), hour=np.tile(np.arange(400), 3), y=(used + offsets).ravel())
        run = train(describe(data, model="linear-regression", client={"local_steps": 5, "lr": 0.05}))
        results.append((run.final["test_mae"], run.predict("rows.csv").prediction.to_numpy().reshape(3, -1) - offsets))
    (due, forecast), (got, shifted) = results
    assert got == pytest.approx(due, rel=1e-3)
    assert shifted == pytest.approx(forecast, abs=0.01)


def test_rows_are_scaled_before_they_are_rounded():
    write(a=1.7e9 + 50 * A, y=A)
    run = train(describe(ROWS | {"normalize": "channel"}, model="linear-regression"))
    assert run.final["test_mae"] < 1e-4
    assert run.predict("rows.csv").prediction.to_numpy() == pytest.approx(A, abs=1e-3)


def test_whole_prices_are_a_regression_or_refused():
    write(a=A, y=(300_000 + 50_000 * A).round(-2).astype(int))
    assert train(describe(ROWS, model="linear-regression")).final["test_r2"] > 0.99
    with pytest.raises(ScenarioError, match=r"task\.loss: mse"):
        train(describe(ROWS))
    assert validate(describe(ROWS)) == 2
    assert validate(describe(ROWS, model="linear-regression")) == 0
    assert "test_accuracy" in train(describe(ROWS, rounds=1, task={"loss": "cross_entropy"})).final


@pytest.mark.parametrize("dtype", [int, float])
def test_ratings_are_classes(dtype, caplog):
    write(a=A, y=(np.digitize(A, [-1, -0.3, 0.3, 1]) + 1).astype(dtype))
    assert train(describe(ROWS)).final["test_accuracy"] > 0.5
    assert "task.loss" not in caplog.text


def test_ignore_index_is_hashed():
    write(a=A, y=np.arange(600) % 3)
    tasks = None, {"ignore_index": 0}, {"ignore_index": 1}
    assert len({scenario_hash(from_dict(describe(ROWS, task=task))) for task in tasks}) == 3
