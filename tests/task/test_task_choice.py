"""A run says how it reads its targets, refuses a doubtful guess, and forces no shapes."""

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.core import ScenarioError
from fedsim.metrics.registry import higher_is_better
from fedsim.task.metrics import configured_metrics
from tests.task.helpers import IMAGES, ROWS, build, find_refusal, find_warnings, make_scenario, train

BINARY = (ROWS[:, :3] > 0) * 1
UNKNOWN = np.random.default_rng(2).random(BINARY.shape) < 0.2
UNCERTAIN = np.where(UNKNOWN, -1, BINARY)
SOFT = np.where(BINARY, 0.95, 0.05)


def test_the_first_lines_name_the_task_and_the_loss(tmp_path, capsys):
    fedsim.run(make_scenario(ROWS, SOFT, client__lr=0.1), out=tmp_path / "run", verbose=True)
    assert "regression, loss mse" in "".join(capsys.readouterr()).splitlines()[1]


@pytest.mark.parametrize(
    ("y", "model", "value"),
    [
        (UNCERTAIN, "linear", "-1"),
        (UNCERTAIN[:, 0], "linear", "-1"),
        (np.where(UNKNOWN, -1, SOFT), "linear", "-1"),
        (np.eye(3, dtype=int)[ROWS[:, :3].argmax(1)], "linear", "one-hot"),
        (np.arange(200) % 25 * 100, "linear", "2400"),
        (np.c_[BINARY[:, 0], np.exp(ROWS[:, 1])], "linear", "cox"),
    ],
)
@pytest.mark.slow
def test_a_doubtful_guess_names_the_value(y, model, value):
    assert value in find_refusal(ROWS, y, model__name=model)
    assert not find_warnings(ROWS, y, model__name=model, task__loss="mse")


@pytest.mark.parametrize("y", [BINARY, SOFT, 2 * BINARY[:, 0] - 1, ROWS, ROWS.argmax(1), np.abs(ROWS[:, 0]) / 9])
def test_ordinary_targets_get_no_warning(y):
    assert not find_warnings(ROWS, y)


@pytest.mark.parametrize(
    ("y", "loss"),
    [
        (SOFT, "bce"),
        (UNCERTAIN, None),
        (UNCERTAIN[:, 0], "bce"),
        (UNCERTAIN[:, 0], None),
        (np.where(UNKNOWN, -1, SOFT), None),
    ],
)
@pytest.mark.slow
def test_soft_and_unknown_targets_are_learned_in_lanes_as_alone(y, loss, tmp_path):
    keys = {"task": {"loss": loss, "ignore_index": -1}, "client__lr": 0.5, "evaluate__clients": "all"}
    alone, together = (train(tmp_path, ROWS + np.sign(ROWS), y, client__lane=lane, **keys).final for lane in (1, 2))
    assert alone["test_accuracy"] == alone["client_accuracy_mean"] == 1
    assert together["test_loss"] == pytest.approx(alone["test_loss"], rel=1e-4)


def shaped(shape: tuple[int, ...] = ()):
    return nn.Sequential(nn.Linear(5, int(np.prod(shape))), nn.Unflatten(1, shape) if shape else nn.Flatten(0))


def squares(output, y):
    return (output - y).square().flatten(1).mean(1)


class Squares(nn.Module):
    def forward(self, output, y):
        return squares(output, y)


FORECASTS = IMAGES.ravel()[:2400].reshape(200, 4, 3)


@pytest.mark.parametrize("loss", [None, "huber", squares, Squares])
def test_axes_in_another_order_are_rejected_with_both_shapes(loss):
    with pytest.raises(ScenarioError, match=r"3, 4\).*4, 3\)") as caught:
        build(ROWS, FORECASTS, model={"name": shaped, "shape": [3, 4]}, task__loss=loss)
    assert caught.value.exit_code == 2
    assert ("task.loss" in str(caught.value)) == (loss is None)


@pytest.mark.parametrize(
    ("y", "loss", "shapes"), [(FORECASTS, "mse", [[4, 3], [12], [1, 4, 1, 3]]), (BINARY[:, 0], "bce", [[1], []])]
)
@pytest.mark.slow
def test_flat_outputs_and_axes_of_size_one_change_nothing(y, loss, shapes):
    experiments = [build(ROWS, y, model={"name": shaped, "shape": shape}, task__loss=loss) for shape in shapes]
    assert len({one.evaluator.evaluate(one.trainer.create_initial_model())["loss"] for one in experiments}) == 1


@pytest.mark.parametrize("name", ["dice", "iou", "c_index"])
@pytest.mark.slow
def test_a_users_metric_may_have_the_name_of_a_newer_built_in(name, tmp_path, monkeypatch):
    def own(output, y):
        return torch.full((len(y),), 7.0)

    own.name, own.better = name, "lower"
    monkeypatch.setitem(configured_metrics, name, None)
    assert train(tmp_path, ROWS, BINARY, task__metrics=[own]).final[f"test_{name}"] == 7
    assert not higher_is_better(f"test_{name}")
