"""Losses whose examples depend on each other see one client's batch, or the whole test set."""

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.core import ScenarioError
from fedsim.plugins.errors import PluginError
from fedsim.task.losses.cox import Cox
from fedsim.task.metrics.c_index import CIndex
from tests.task.helpers import ROWS, build, find_refusal, train

TARGETS = np.c_[ROWS[:, 4] < 0.5, np.ceil(20 * np.exp(0.3 * ROWS[:, 3] - ROWS[:, 0]))]


def pairwise(output, y):
    risk, at_risk = output[:, 0], y[None, :, 1] >= y[:, None, 1]
    return y[:, 0] * ((at_risk * risk.exp()).sum(1).log() - risk)


def declared(output, y):
    return pairwise(output, y).sum() / y[:, 0].sum().clamp(min=1)


declared.couples_examples = True
declared.model_output_kind = "risk"


def hazard(output, y):
    return output[:, 0].exp() * y[:, 1] - y[:, 0] * output[:, 0]


def one_risk():
    return nn.Linear(5, 1)


@pytest.mark.parametrize("loss", ["cox", declared])
@pytest.mark.parametrize("model", ["linear", one_risk])
@pytest.mark.slow
def test_a_step_sees_one_whole_batch_and_the_test_loss_the_whole_test_set(loss, model):
    client = {"local_steps": 1, "batch_size": 2000, "lr": 1.0, "lane": 3}
    keys = {"task__loss": loss, "model__name": model, "data__clients": 3, "evaluate__batch_size": 70}
    experiment = build(np.tile(ROWS, (20, 1)), np.tile(TARGETS, (20, 1)), client=client, **keys)
    data, params = experiment.data, experiment.trainer.create_initial_model()
    assert 1024 < data.num_examples.min() < data.num_examples.max()
    weights = torch.tensor(params, requires_grad=True)

    def compute(x, y):
        return declared(torch.tensor(x) @ weights[:5, None], torch.tensor(y))

    for number, delta in enumerate(experiment.trainer.train(params, np.arange(3), 1).deltas):
        rows = data.rows(np.array([number]), np.arange(data.num_examples[number])[None])
        np.testing.assert_allclose(-delta, torch.autograd.grad(compute(rows.x[0], rows.y[0]), weights)[0], atol=1e-5)
    assert experiment.evaluator.evaluate(params)["loss"] == pytest.approx(compute(data.test.x, data.test.y).item())


@pytest.mark.parametrize("batch_size", [16, 1100])
def test_the_fastest_kernel_of_a_wide_network_equals_the_plain_loop(batch_size):
    keys = {"task__loss": "cox", "model": {"name": "mlp", "hidden": [128, 128]}}
    deltas = []
    for kernel in ({}, {"kernel": "torch"}):
        client = {"local_steps": 1, "batch_size": batch_size, "lr": 0.1} | kernel
        trainer = build(np.tile(ROWS, (15, 1)), np.tile(TARGETS, (15, 1)), client=client, **keys).trainer
        deltas.append(trainer.train(trainer.create_initial_model(), np.arange(2), 1).deltas)
    np.testing.assert_allclose(*deltas, atol=1e-6)


@pytest.mark.parametrize("events", [[0, 0, 0], [1, 1, 0], [1]])
def test_batches_with_nothing_to_learn_are_harmless(events):
    output = torch.tensor([1e4, 0, -1e4][: len(events)], requires_grad=True)
    y = torch.tensor([events, range(len(events))]).T.float()
    loss = Cox().compute_batch_mean(output, y)
    loss.backward()
    assert loss == 0
    assert output.grad.abs().max() < 1e-9
    assert np.isnan(CIndex().value(CIndex().measure(output, y))) == (sum(events) < 2)


def test_default_metrics_that_do_not_fit_are_left_out_with_a_note(tmp_path, caplog):
    final = train(tmp_path, ROWS, TARGETS / [1, 99], task__loss=hazard, model__name=one_risk, client__lr=0.01).final
    assert [name for name in final if name.startswith("test_")] == ["test_loss"]
    assert "task.metrics" in caplog.text


DP_SGD = {"kind": "dp_sgd", "clip": 1.0, "noise": 1.0}


@pytest.mark.parametrize(
    ("y", "keys", "pattern"),
    [
        (TARGETS, {"data__partition": {"kind": "shards"}}, r"data\.partition.*2 whole numbers"),
        (TARGETS, {"task__loss": pairwise}, r"task\.loss.*couples_examples"),
        (TARGETS, {"task__loss": "cox", "privacy": DP_SGD}, r"privacy\.kind.*cox"),
        (TARGETS, {"task__loss": declared, "privacy": DP_SGD}, r"privacy\.kind.*declared"),
        (TARGETS, {"task__loss": "cox", "client__accumulate": 2}, r"client\.accumulate"),
        (TARGETS, {"task": {"loss": hazard, "metrics": ["mse"]}}, r"task\.metrics\.0"),
        (TARGETS, {}, r"task\.loss: cox"),
        (TARGETS[:, ::-1], {"task__loss": "cox"}, r"task\.loss.*swap"),
        (TARGETS[:, 1], {"task__loss": "cox"}, r"task\.loss"),
        (TARGETS * [0, 1], {"task__loss": "cox"}, r"task\.loss"),
    ],
)
def test_refusals_name_the_cause(y, keys, pattern):
    with pytest.raises(ScenarioError, match=pattern):
        build(ROWS, y, model__name=one_risk, **keys)


def test_batches_of_one_are_refused():
    assert "client.batch_size" in find_refusal(ROWS, TARGETS, task__loss="cox", client__batch_size=1)


def test_a_scalar_loss_is_told_how_to_declare_itself():
    def scalar(output, y):
        return declared(output, y)

    def coupled(output, y):
        return declared(output, y)

    coupled.couples_examples = True
    with pytest.raises(PluginError, match="couples_examples"):
        build(ROWS, TARGETS, task__loss=scalar)
    assert build(ROWS, TARGETS, task__loss=coupled).task_choice.describe().startswith("task: custom")


def write_table(folder, event=int, label=("event", "time"), **keys):
    rows = [[*map(repr, x.tolist()), event(y[0]), y[1]] for x, y in zip(ROWS, TARGETS, strict=True)]
    (folder / "t.csv").write_text("a,b,c,d,e,event,time\n" + "".join(",".join(map(str, row)) + "\n" for row in rows))
    return {"dataset": "table", "path": str(folder / "t.csv"), "label": list(label), "clients": 2, **keys}


@pytest.mark.parametrize(
    "keys", [{}, {"event": bool}, {"event": {0: "alive", 1: "dead"}.get, "rename_labels": {"alive": 0, "dead": 1}}]
)
@pytest.mark.slow
def test_a_table_trains_as_the_same_arrays(tmp_path, keys):
    np.savez(tmp_path / "d.npz", x=ROWS, y=TARGETS)
    arrays = {"dataset": "npz", "path": str(tmp_path / "d.npz"), "clients": 2}
    table, expected = (
        train(tmp_path, ROWS, TARGETS, data=data, task__loss="cox", client__lr=0.1).summary
        for data in (write_table(tmp_path, **keys), arrays)
    )
    assert table["params_sha256"] == expected["params_sha256"]
    assert table["final"]["test_c_index"] == expected["final"]["test_c_index"] > 0.9


@pytest.mark.parametrize(
    ("keys", "pattern"),
    [
        ({"event": {0: "alive", 1: "dead"}.get}, r"data\.label.*rename_labels"),
        ({"event": {0: "", 1: 1}.get}, r"data\.label.*data\.missing"),
        ({"label": ("event", "days")}, r"data\.label.*days"),
        ({"label": ("time", "event")}, r"task\.loss.*swap"),
    ],
)
def test_a_bad_survival_table_names_the_cause(tmp_path, keys, pattern):
    with pytest.raises(ScenarioError, match=pattern):
        build(ROWS, TARGETS, data=write_table(tmp_path, **keys), task__loss="cox")
