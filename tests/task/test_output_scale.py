"""Outputs that are not logits: how their scale is decided, checked and stored. See also `test_output_readers`."""

import json
import logging
import pickle

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.nn import functional

import fedsim
from fedsim.core import ScenarioError
from fedsim.core.outputs import Outputs
from fedsim.engine.experiment.warnings import log_warnings
from fedsim.participation.selectors.oort import Oort
from fedsim.scenario import from_dict, scenario_hash
from fedsim.task.losses.cross_entropy import CrossEntropy
from tests.engine.matrix import full_except
from tests.task.helpers import IMAGES, ROWS, Pixels, build, make_scenario, train

pytestmark = pytest.mark.slow

X = torch.tensor(ROWS)
ILL = (ROWS[:, 0] > 0.8).astype(int)
KINDS = np.digitize(ROWS[:, 0], [0, 1])
FLAGS = (ROWS[:, :2] > 0.6).astype(int)
COUNTS = np.random.default_rng(0).poisson(np.exp(2 + 0.5 * ROWS[:, 0]))
ONE_HOT = np.eye(3, dtype=int)[KINDS]
SKEWED = {"data__partition": {"kind": "dirichlet", "alpha": 0.5}, "client__lr": 0.3}


class NarrowSigmoid(nn.Module):
    def forward(self, x):
        return 0.001 + 0.998 * x.sigmoid()


LAYERS = {
    "narrow_sigmoid": NarrowSigmoid(),
    "sigmoid": nn.Sigmoid(),
    "softmax": nn.Softmax(1),
    "log_softmax": nn.LogSoftmax(1),
    "log_sigmoid": nn.LogSigmoid(),
    "softplus": nn.Softplus(),
    "": nn.Identity(),
}


def head(width: int, last: str = "", bias: float | None = None):
    """With `bias`, the first logits all have that value."""
    layer = nn.Linear(5, width)
    if bias is not None:
        nn.init.zeros_(layer.weight)
        nn.init.constant_(layer.bias, bias)
    return nn.Sequential(layer, LAYERS[last])


def model(width, last="", **options):
    return {"name": head, "width": width, "last": last, **options}


def weights(run):
    return nn.utils.parameters_to_vector(run.load_model().parameters()).detach().numpy()


def warn(caplog, y, **keys):
    experiment = build(ROWS, y, **keys)
    caplog.clear()
    with caplog.at_level(logging.WARNING, "fedsim"):
        log_warnings(experiment)
    return caplog.text


def of_probabilities(output, y):
    p = output.reshape(y.shape)
    return -(y * p.log() + (1 - y) * (1 - p).log()).reshape(len(y), -1).mean(1)


def of_log_probabilities(output, y):
    return of_probabilities(output.exp(), y)


def clamps_probabilities(output, y):
    return of_probabilities(output.clamp(1e-6, 1 - 1e-6), y)


def hinge(output, y):
    return (1 - (2 * y - 1) * output.reshape(-1)).relu()


def calls_bce(output, y):
    return functional.binary_cross_entropy(output, y.float(), reduction="none").mean(1)


def focal(output, y):
    loss = functional.binary_cross_entropy_with_logits(output.reshape(-1), y.float(), reduction="none")
    return (1 - torch.exp(-loss)) ** 2 * loss


def picks_probability(output, y):
    return functional.nll_loss(output.log(), y, reduction="none")


def calls_nll(output, y):
    return functional.nll_loss(output, y, reduction="none")


def calls_cross_entropy(output, y):
    return functional.cross_entropy(output, y.float() if y.ndim > 1 else y, reduction="none")


def poisson(output, y):
    return output[:, 0].exp() - y * output[:, 0]


def squares(output, y):
    return (output - y).square().mean(1)


def two_tasks(output, y):
    first = functional.binary_cross_entropy_with_logits(output[:, 0], y[:, 0].sigmoid(), reduction="none")
    return first + (output[:, 1] - y[:, 1]).square()


# One model, written in three ways

SPELLINGS = {
    "classes": (KINDS, 3, [("", "cross_entropy"), ("softmax", picks_probability), ("log_softmax", nn.NLLLoss())]),
    "labels": (FLAGS, 2, [("", "bce"), ("sigmoid", nn.BCELoss()), ("log_sigmoid", of_log_probabilities)]),
    "binary": (ILL, 1, [("", "bce"), ("sigmoid", of_probabilities), ("log_sigmoid", of_log_probabilities)]),
}


@pytest.mark.parametrize(
    ("task", "keys"),
    full_except(
        [
            ("classes", {"strategy": "fedlc"}),
            ("labels", {}),
            ("binary", {"attack": {"kind": "backdoor", "clients": [0], "target": 1, "size": 1}}),
            ("classes", {}),
            ("classes", {"strategy": "fedntd"}),
            ("classes", {"strategy": "fedlc", "client__kernel": "native"}),
            ("classes", {"personal": {"method": "fedproto", "feature_layer": "0"}, "evaluate": {"clients": "all"}}),
        ],
        0,
        1,
    ),
)
def test_logits_probabilities_and_their_logarithms_give_one_result(task, keys, tmp_path):
    y, width, spellings = SPELLINGS[task]
    keys = keys | (SKEWED if y.ndim == 1 else {"client__lr": 0.3})
    results = []
    for last, loss in spellings:
        task = {"loss": loss, "metrics": ["accuracy", "auroc", "f1_macro"]}
        run = train(tmp_path, ROWS, y, model=model(width, last), task=task, **keys)
        scores = {name: value for name, value in run.final.items() if name.startswith(("test", "personal", "attack"))}
        results.append((weights(run), scores, run.predict(ROWS)))
    for params, scores, frame in results[1:]:
        np.testing.assert_allclose(params, results[0][0], atol=1e-5)
        assert scores == pytest.approx(results[0][1], abs=1e-5, nan_ok=True)
        pd.testing.assert_frame_equal(frame, results[0][2], atol=1e-5)


@pytest.mark.parametrize("meaning", ["class", "labels"])
@pytest.mark.parametrize("scale", ["logits", "probabilities", "log_probabilities"])
def test_the_conversions_undo_each_other(meaning, scale):
    outputs = Outputs(meaning, scale)
    due = X.softmax(-1) if meaning == "class" else X.sigmoid()
    output = outputs.from_logits(X)
    torch.testing.assert_close(outputs.to_prediction(output), due)
    torch.testing.assert_close(Outputs(meaning, "logits").to_prediction(outputs.to_logits(output)), due)
    assert (output is X and outputs.to_logits(X) is X) == (scale == "logits")


# Deciding the outputs


@pytest.mark.parametrize(
    ("y", "network", "task", "meaning", "scale"),
    [
        (FLAGS, model(2, "sigmoid"), {"loss": calls_bce}, "labels", "probabilities"),
        (FLAGS, model(2, "sigmoid"), {"loss": of_probabilities}, "labels", "probabilities"),
        (FLAGS, model(2, "narrow_sigmoid"), {"loss": of_probabilities}, "labels", "probabilities"),
        (ILL, model(1, "narrow_sigmoid"), {"loss": clamps_probabilities}, "labels", "probabilities"),
        (ILL, model(1, "narrow_sigmoid"), {"loss": hinge}, "labels", "logits"),
        (FLAGS, model(2), {"loss": squares, "metrics": ["mse"]}, "labels", "linear"),
        (ILL, model(1, bias=0.5), {"loss": focal}, "labels", "logits"),
        (ILL, "linear", {"loss": focal}, "labels", "logits"),
        (ILL, "linear", {"loss": calls_cross_entropy}, "class", "logits"),
        (ILL, model(2, bias=0.5), {}, "class", "logits"),
        (KINDS, model(3, bias=-np.log(3).item()), {"loss": "cross_entropy"}, "class", "logits"),
        (KINDS, model(3, "log_softmax"), {}, "class", "logits"),
        (KINDS, model(3, "log_softmax"), {"loss": calls_cross_entropy}, "class", "logits"),
        (KINDS, model(3, "log_softmax"), {"loss": calls_nll}, "class", "log_probabilities"),
        (ONE_HOT, model(3), {"loss": calls_cross_entropy}, "distribution", "logits"),
        (ONE_HOT * 0.7 + 0.1, model(3, "softmax"), {"loss": squares}, "numbers", "linear"),
        (ROWS[:, :2], model(2), {"loss": two_tasks}, "numbers", "linear"),
        (COUNTS, "linear-regression", {"loss": poisson, "output_scale": "log"}, "numbers", "log"),
        (COUNTS, model(1, "softplus"), {"loss": nn.PoissonNLLLoss(log_input=False)}, "numbers", "linear"),
    ],
)
def test_a_right_model_gets_its_outputs_and_no_warning(y, network, task, meaning, scale, caplog):
    assert not warn(caplog, y, model=network, task=task)
    experiment = build(ROWS, y, model=network, task=task)
    assert experiment.task_choice.outputs == experiment.client_setup.outputs == Outputs(meaning, scale)


@pytest.mark.parametrize(
    ("y", "network", "task", "remedy"),
    [
        (ILL, model(1, "sigmoid"), {"loss": "bce"}, "BCELoss"),
        (ILL, model(1, "sigmoid"), {"loss": focal}, "task.output_scale"),
        (ILL, model(2, "softmax"), {}, "softmax"),
        (ILL, model(2, "softmax"), {"loss": "torch.nn:NLLLoss"}, "LogSoftmax"),
        (ILL, "linear", {"loss": "torch.nn:NLLLoss"}, "cross_entropy"),
        (ILL, "linear", {"loss": "torch.nn:NLLLoss"}, "the loss torch.nn:NLLLoss"),
        (ILL, "linear", {"loss": calls_nll}, "LogSoftmax"),
        (COUNTS, model(1, "softplus"), {"loss": "torch.nn:PoissonNLLLoss"}, "log_input"),
        (FLAGS, model(2), {"loss": "torch.nn:CrossEntropyLoss"}, "bce"),
    ],
)
def test_outputs_that_contradict_the_loss_are_refused_with_the_remedy(y, network, task, remedy):
    with pytest.raises(ScenarioError, match=f"task.loss.*{remedy}"):
        build(ROWS, y, model=network, task=task)


@pytest.mark.parametrize(
    ("y", "keys", "key"),
    [
        (ILL, {"task": {"loss": "torch.nn:BCELoss"}}, "task.loss.*logits"),
        (ILL, {"task": {"loss": "torch.nn:BCELoss"}, "model": model(1, bias=2.0)}, "task.loss.*Sigmoid"),
        (ILL, {"task": {"loss": "bce", "output_scale": "probabilities"}}, "task.output_scale"),
        (ILL, {"task": {"output_scale": "log"}}, "task.output_scale"),
        (ILL, {"task": {"loss": focal, "output_scale": "odds"}}, "task.output_scale"),
        (ILL, {"task": {"loss": focal}, "strategy": "fedntd"}, "fedntd"),
        (ILL, {"task": {"loss": "torch.nn:BCEWithLogitsLoss"}, "strategy": "fedntd"}, "fedntd"),
        (ILL, {"task": {"loss": "torch.nn:BCEWithLogitsLoss"}, "strategy": "fedlc"}, "fedlc"),
        (KINDS, {"task": {"loss": calls_nll}, "model": model(3, "log_softmax"), "strategy": "fedrs"}, "fedrs"),
        (KINDS, {"task": {"loss": "cross_entropy"}, "stop": {"metric": "test_loss", "target": -1}}, "stop.target"),
    ],
)
def test_what_would_fail_or_do_nothing_is_refused(y, keys, key):
    with pytest.raises(ScenarioError, match=key) as caught:
        build(ROWS, y, **keys)
    assert caught.value.exit_code == 2


@pytest.mark.parametrize("loss", ["torch.nn:SoftMarginLoss", "torch.nn:HingeEmbeddingLoss"])
def test_errors_against_signs_get_a_warning(loss, caplog):
    signs = 2 * ILL - 1
    assert "task.metrics: warning" in warn(caplog, signs, model=model(1), task={"loss": loss})
    assert not warn(caplog, signs, model=model(1), task={"loss": loss, "metrics": [squares]})


def test_a_loss_that_used_two_outputs_keeps_them():
    def of_difference(output, y):
        return focal(output[:, 1] - output[:, 0], y)

    of_difference.model_output_kind = "yes or no"
    assert build(ROWS, ILL, task={"loss": of_difference}).trainer.layout.size == 12
    assert build(ROWS, ILL, task={"loss": focal}).trainer.layout.size == 6


def test_the_scale_enters_the_hash_only_if_it_is_set():
    def compute_hash(**task):
        return scenario_hash(from_dict(make_scenario(ROWS, ILL, task={"loss": focal, **task})))

    assert compute_hash() == compute_hash(output_scale=None) != compute_hash(output_scale="logits")


def test_a_mask_from_a_sigmoid_is_scored_above_one_half():
    def network(input_shape):
        return nn.Sequential(Pixels(input_shape, 1), nn.Sigmoid())

    masks = (IMAGES[:, 0] > 0.5).astype(int)
    experiment = build(IMAGES, masks, model={"name": network}, task={"loss": of_probabilities})
    start, test = experiment.trainer.create_initial_model(), experiment.data.test
    predicted = experiment.create_server_context(0, start).predict(test.x)[:, 0].numpy() > 0.5
    assert experiment.evaluator.evaluate(start)["accuracy"] == pytest.approx((predicted == test.y).mean())


# Whole runs


def test_a_loss_of_ones_own_trains_one_logit(tmp_path):
    run = train(tmp_path, ROWS, ILL, model=model(1), task={"loss": focal, "metrics": ["auroc"]}, **SKEWED)
    test = build(ROWS, ILL, **SKEWED).data.test
    assert run.final["test_auroc"] == pytest.approx(roc_auc_score(test.y, run.predict(test.x).probability_1))
    stored = json.loads((run.folder / "preprocessing.json").read_text())["model"]
    assert (stored["meaning"], stored["scale"], stored["outputs"]) == ("labels", "logits", 1)


@pytest.mark.parametrize("y", [ILL, FLAGS, 1 / (1 + np.exp(-ROWS[:, 0]))], ids=["one", "several", "soft"])
def test_predict_leaves_probabilities_as_they_are(y, tmp_path):
    width = y[0].size
    run = train(tmp_path, ROWS, y, model=model(width, "sigmoid"), task={"loss": nn.BCELoss()}, client__lr=0.3)
    due = run.load_model()(X).detach().numpy()
    frame = fedsim.open_run(run.folder).predict(ROWS, model=head)
    np.testing.assert_allclose(frame.filter(like="probability").iloc[:, -width:], due, atol=1e-6)
    np.testing.assert_array_equal(frame.filter(like="prediction"), due > 0.5)


def test_one_hot_columns_are_classes_by_their_names(tmp_path):
    names = ["low", "middle", "high"]
    table = pd.DataFrame(np.hstack([ROWS, ONE_HOT]), columns=[*"abcde", *names])
    table.to_csv(tmp_path / "rows.csv", index=False)
    files = dict.fromkeys(("path", "test_path"), str(tmp_path / "rows.csv"))
    data = {"dataset": "table", "label": names, "clients": 2, **files}
    run = train(tmp_path, ROWS, ONE_HOT, data=data, model=model(3), task={"loss": nn.CrossEntropyLoss()})
    frame = run.predict(table)
    assert run.final["test_accuracy"] == pytest.approx((frame.prediction == np.array(names)[KINDS]).mean())
    assert run.final["test_accuracy"] > 0.7
    np.testing.assert_allclose(frame[[f"probability_{name}" for name in names]].sum(axis=1), 1)


def test_label_flip_reverses_a_one_hot_row(tmp_path):
    results = []
    for y in (KINDS, ONE_HOT):
        np.savez(tmp_path / "data.npz", x=ROWS, y=y, client=np.arange(len(y)) % 2, x_test=ROWS, y_test=y)
        data = {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": "natural"}
        keys = {"model": model(3), "attack": {"kind": "label_flip", "clients": [0]}, "client__lr": 0.3}
        run = train(tmp_path, ROWS, y, data=data, task={"loss": nn.CrossEntropyLoss()}, **keys)
        assert "look one-hot" not in (run.folder / "events.jsonl").read_text()
        results.append(weights(run))
    np.testing.assert_allclose(*results, atol=1e-5)


def test_a_run_stops_at_a_negative_loss(tmp_path):
    keys = {"model": "linear-regression", "task": {"loss": "torch.nn:PoissonNLLLoss"}, "client__lr": 0.003}
    stop = {"metric": "test_loss", "target": -5}
    run = train(tmp_path, ROWS, COUNTS, rounds=30, evaluate={"every": 1}, stop=stop, **keys)
    assert run.status == "stopped"
    assert run.final["test_loss"] <= -5


@pytest.mark.parametrize(
    "task",
    [
        {"ignore_index": 0},
        {"loss": {"kind": "torch.nn:CrossEntropyLoss", "ignore_index": 0}},
        {"loss": {"kind": "torch.nn:CrossEntropyLoss", "ignore_index": 0, "reduction": "none"}},
    ],
)
def test_oort_and_label_flip_leave_an_ignored_label_alone(task, tmp_path, monkeypatch):
    observe, states = Oort.observe, []
    monkeypatch.setattr(Oort, "observe", lambda *arguments: states.append(observe(*arguments)) or states[-1])
    keys = {
        "rounds": 1,
        "task": task,
        "client": {"local_steps": 1, "batch_size": 200},
        "attack": {"kind": "label_flip", "clients": [0]},
        "participation": {"kind": "full", "select": {"how": "oort", "size": 2}},
    }
    train(tmp_path, ROWS, KINDS, **keys)
    experiment = build(ROWS, KINDS, **keys)
    data, server = experiment.data, experiment.create_server_context(0, experiment.trainer.create_initial_model())
    for client, count in enumerate(data.num_examples):
        rows = data.rows(np.array([client]), np.arange(count)[None])
        known = rows.y[0] >= 0
        y = torch.tensor(rows.y[0][known])
        y = data.num_classes - 1 - y if client == 0 else y
        losses = functional.cross_entropy(server.predict(rows.x[0][known]), y, reduction="none")
        assert not known.all()
        assert states[-1].utilities[client] == pytest.approx(count * losses.square().mean().sqrt().item(), rel=1e-5)


@pytest.mark.parametrize("reduction", ["mean", "none"])
@pytest.mark.parametrize("weighted", [False, True])
def test_pytorchs_cross_entropy_trains_a_language_model(reduction, weighted):
    tokens = np.random.default_rng(0).integers(4, size=(40, 6))
    options = {"label_smoothing": 0.1, "ignore_index": 1, "weight": [1.0, 2.0, 5.0, 3.0] if weighted else None}
    loss = {"kind": "torch.nn:CrossEntropyLoss", "reduction": reduction, **options}
    experiment = build(tokens, np.roll(tokens, 1, 1), model={"name": "embedding-gru", "hidden": 4}, task={"loss": loss})
    start, test = experiment.trainer.create_initial_model(), experiment.data.test
    logits = experiment.create_server_context(0, start).predict(test.x).transpose(1, 2)
    weight = torch.tensor(options["weight"]) if weighted else None
    due = functional.cross_entropy(logits, torch.tensor(test.y), weight, reduction=reduction, label_smoothing=0.1)
    due = due[test.y >= 0].mean() if reduction == "none" else due
    assert experiment.evaluator.evaluate(start)["loss"] == pytest.approx(due.item(), rel=1e-5)
    assert np.abs(experiment.trainer.train(start, np.array([0]), 1).deltas).max() > 0


def test_labels_with_a_decimal_point_are_classes_under_pytorchs_cross_entropy(tmp_path):
    pd.DataFrame({"a": ROWS[:, 0], "kind": KINDS.astype(float)}).to_csv(tmp_path / "rows.csv", index=False)
    data = {"dataset": "table", "path": str(tmp_path / "rows.csv"), "label": "kind", "clients": 2}
    assert build(ROWS, KINDS, data=data, task={"loss": "torch.nn:CrossEntropyLoss"}).data.num_classes == 3


def test_the_built_in_cross_entropy_applies_its_options_outside_a_run():
    output, y = X[:, :3], torch.tensor(KINDS)
    loss = CrossEntropy(label_smoothing=0.1)
    due = functional.cross_entropy(output, y, reduction="none", label_smoothing=0.1)
    torch.testing.assert_close(loss.compute_per_example(output, y), due)
    weighted = CrossEntropy(class_weights=(1.0, 2.0, 5.0))
    due = functional.cross_entropy(output, y, torch.tensor([1.0, 2.0, 5.0]))
    torch.testing.assert_close(weighted.compute_batch_mean(output, y), due)


def test_a_loss_takes_its_outputs_to_other_processes():
    task = build(ROWS, COUNTS, model="linear-regression", task={"loss": poisson, "output_scale": "log"}).task
    loss = pickle.loads(pickle.dumps(task)).loss
    assert (vars(loss)["_outputs"], loss.model_output_kind) == (Outputs("numbers", "log"), "numbers")


@pytest.mark.full
def test_engines_and_resumed_runs_have_equal_bits(tmp_path, quick_hosts):
    np.savez(tmp_path / "data.npz", x=ROWS, y=KINDS)
    data = {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 4}
    own = tmp_path / "own.py"
    own.write_text(
        "from torch import nn\n"
        "def net(): return nn.Sequential(nn.Linear(5, 3), nn.Softmax(1))\n"
        "def loss(output, y): return nn.functional.nll_loss(output.log(), y, reduction='none')\n"
    )
    keys = {"model": {"name": f"{own}:net"}, "task": {"loss": f"{own}:loss"}, "strategy": "fedlc"}
    scenario = make_scenario(ROWS, KINDS, data=data, engine__nodes=2, **keys, **SKEWED)
    serial = fedsim.run(scenario, out=tmp_path / "serial")
    resumed = fedsim.resume(fedsim.run(scenario, rounds=1, out=tmp_path / "resumed").folder, rounds=3)
    hosts = fedsim.run(scenario, engine={"kind": "processes", "hosts": 2, "nodes": 2}, out=tmp_path / "hosts")
    assert len({(run.summary["params_sha256"], run.final["test_loss"]) for run in (serial, resumed, hosts)}) == 1


@pytest.mark.parametrize(
    ("y", "network", "task", "passes_loss"),
    full_except(
        [
            (ILL, model(1, "sigmoid"), {"loss": nn.BCELoss()}, False),
            (FLAGS, model(2, "sigmoid"), {"loss": of_probabilities}, False),
            (KINDS, model(3, "softmax"), {"loss": picks_probability}, False),
            (ONE_HOT, model(3), {"loss": nn.CrossEntropyLoss()}, False),
            (ONE_HOT, model(3), {"loss": calls_cross_entropy}, True),
            (COUNTS, model(1), {"loss": nn.PoissonNLLLoss()}, False),
            (COUNTS, model(1, "softplus"), {"loss": nn.PoissonNLLLoss(log_input=False)}, False),
            (COUNTS, model(1, bias=9.0), {"loss": nn.PoissonNLLLoss(log_input=False)}, True),
            (ILL, model(1, "sigmoid"), {"loss": "bce", "output_scale": "logits"}, False),
            (ROWS[:, 0], model(1, "sigmoid"), {}, False),
        ],
        1,
        3,
        5,
    ),
)
def test_predict_recovers_the_outputs_that_a_record_lacks(y, network, task, passes_loss, tmp_path):
    run = train(tmp_path, ROWS, y, rounds=1, model=network, task=task, client__lr=0.01)
    due = run.predict(ROWS)
    record = json.loads((run.folder / "preprocessing.json").read_text())
    del record["model"]["meaning"], record["model"]["scale"]
    (run.folder / "preprocessing.json").write_text(json.dumps(record))
    pd.testing.assert_frame_equal(run.predict(ROWS, **task if passes_loss else {}), due)
