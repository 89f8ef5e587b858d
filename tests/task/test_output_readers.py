"""Every accepted loss meets every reader of the outputs. Each pair equals a plain calculation, or is refused.

The lists come from the catalogs and from `torch.nn`, so a new loss or reader fails here until it has a reference.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import get_args

import numpy as np
import pytest
import torch
from sklearn import metrics as sk
from torch import nn
from torch.nn import functional

import fedsim
from fedsim import attacks
from fedsim.core import ScenarioError
from fedsim.core import objective as objectives
from fedsim.core.needs import collect_needs
from fedsim.core.outputs import Scale
from fedsim.engine.experiment.warnings import log_warnings
from fedsim.participation import selectors
from fedsim.strategies import get_catalog as get_strategies
from fedsim.task import losses, metrics
from fedsim.task.pytorch_losses import find_pytorch_class_name
from tests.engine.matrix import full_except
from tests.task.helpers import build, make_scenario

COUNT, TRAINED, LR = 72, 48, 0.2
GENERATOR = np.random.default_rng(3)
X = GENERATOR.normal(size=(COUNT, 5)).astype("f")
SCORES = X[:, :3] + 0.7 * GENERATOR.normal(size=(COUNT, 3)).astype("f")
# The first client lacks class 2, or FedRS would have nothing to do.
CLASSES = np.where(np.arange(COUNT) < TRAINED // 2, SCORES[:, :2].argmax(1), SCORES.argmax(1))
TARGETS = {
    "class": CLASSES,
    "binary": (SCORES[:, 0] > 0.3).astype(int),
    "labels": (SCORES > 0.3).astype(int),
    "distribution": torch.tensor(SCORES).softmax(1).numpy(),
    "numbers": SCORES[:, 0],
    "signs": np.sign(SCORES[:, 0]).astype(int),
    "counts": GENERATOR.poisson(np.exp(0.5 * X[:, 0])),
    "risk": np.column_stack([SCORES[:, 1] > -0.5, np.exp(-SCORES[:, 0])]).astype("f"),
    "tokens": np.column_stack([CLASSES, SCORES.argmin(1)]),
}
WIDTHS = {"class": 3, "labels": 3, "distribution": 3, "tokens": 6}
ENDINGS = {
    "sigmoid": torch.sigmoid,
    "softmax": lambda z: z.softmax(-1),
    "log_softmax": lambda z: z.log_softmax(-1),
    None: lambda z: z,
}


class Net(nn.Module):
    def __init__(self, task: str, ending: str | None = None):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, WIDTHS.get(task, 1)))
        self.task, self.ending = task, ending

    def compute_logits(self, x):
        return self.body(x).reshape(-1, 2, 3) if self.task == "tokens" else self.body(x)

    def forward(self, x):
        return ENDINGS[self.ending](self.compute_logits(x))


@dataclass(frozen=True)
class Case:
    """`plain` is the mean loss of the model's outputs. `link` turns the last linear layer's into the prediction."""

    task: str
    plain: Callable
    ending: str | None = None
    link: Callable = ENDINGS[None]
    keys: dict | None = None

    @property
    def is_classifier(self):
        return self.task in ("class", "binary", "labels", "distribution", "tokens")


def alike(function):
    return lambda output, y: function(output.reshape(y.shape), y.float())


def cox(output, y):
    at_risk = y[None, :, 1] >= y[:, None, 1]
    return ((at_risk * output.T.exp()).sum(1).log() - output[:, 0])[y[:, 0] == 1].mean()


def dice(output, y):
    p = output.sigmoid()
    return (1 - (2 * (p * y).sum(1) + 1e-5) / (p.sum(1) + y.sum(1) + 1e-5)).mean()


def tokens(output, y):
    return functional.cross_entropy(output.transpose(1, 2), y)


def pick(output, y):
    return output.gather(1, y[:, None])[:, 0]


SOFTMAX, SIGMOID = ENDINGS["softmax"], torch.sigmoid
KNOWN = {
    "cross_entropy": Case("class", functional.cross_entropy, link=SOFTMAX),
    "token_cross_entropy": Case("tokens", tokens, link=SOFTMAX),
    "bce": Case("binary", alike(functional.binary_cross_entropy_with_logits), link=SIGMOID),
    "dice": Case("labels", dice, link=SIGMOID),
    "mse": Case("numbers", alike(functional.mse_loss)),
    "huber": Case("numbers", alike(functional.huber_loss)),
    "cox": Case("risk", cox),
    "CrossEntropyLoss": Case("class", functional.cross_entropy, link=SOFTMAX),
    "NLLLoss": Case("class", functional.nll_loss, "log_softmax", SOFTMAX),
    "MultiMarginLoss": Case("class", functional.multi_margin_loss, link=SOFTMAX),
    "MultiLabelMarginLoss": Case("labels", functional.multilabel_margin_loss, link=SIGMOID),
    "KLDivLoss": Case(
        "distribution", lambda o, y: functional.kl_div(o, y, reduction="none").mean(), "log_softmax", SOFTMAX
    ),
    "BCELoss": Case("binary", alike(functional.binary_cross_entropy), "sigmoid", SIGMOID),
    "BCEWithLogitsLoss": Case("binary", alike(functional.binary_cross_entropy_with_logits), link=SIGMOID),
    "MultiLabelSoftMarginLoss": Case("labels", alike(functional.multilabel_soft_margin_loss), link=SIGMOID),
    "L1Loss": Case("numbers", alike(functional.l1_loss)),
    "MSELoss": Case("numbers", alike(functional.mse_loss)),
    "SmoothL1Loss": Case("numbers", alike(functional.smooth_l1_loss)),
    "HuberLoss": Case("numbers", alike(functional.huber_loss)),
    "PoissonNLLLoss": Case("counts", alike(functional.poisson_nll_loss), link=torch.exp),
    "SoftMarginLoss": Case("signs", alike(functional.soft_margin_loss)),
    "HingeEmbeddingLoss": Case("signs", alike(functional.hinge_embedding_loss)),
}
# These call no function from which fedsim could learn the scale.
OWN = {
    "logits": ("binary", lambda o, y: (1 + o[:, 0].exp()).log() - y * o[:, 0], None, SIGMOID),
    "probabilities": ("class", lambda o, y: -pick(o, y).log(), "softmax", SOFTMAX),
    "log_probabilities": ("class", lambda o, y: -pick(o, y), "log_softmax", SOFTMAX),
    "log": ("counts", lambda o, y: o[:, 0].exp() - y * o[:, 0], None, torch.exp),
    "linear": ("counts", lambda o, y: (o[:, 0] - y).abs(), None, ENDINGS[None]),
}
PYTORCH = [name for name in dir(nn) if find_pytorch_class_name(getattr(nn, name)) == name]
LOSSES = [
    *losses.get_catalog(),
    *(f"{name} {reduction}" for name in PYTORCH for reduction in ("mean", "none")),
    *(
        f"{name} {reduction} {task}"
        for name in ["CrossEntropyLoss"]
        for reduction in ("mean", "none")
        for task in ("tokens", "distribution")
    ),
    *(f"own {scale}" for scale in get_args(Scale)),
]


def find_case(name):
    kind, *options = name.split()
    if kind == "own":
        task, loss, ending, link = OWN[options[0]]
        return Case(task, lambda o, y: loss(o, y).mean(), ending, link, {"loss": loss, "output_scale": options[0]})
    case = KNOWN[kind]
    if options[1:]:
        case = replace(case, task=options[1], plain=tokens if options[1] == "tokens" else case.plain)
    return replace(case, keys={"loss": {"kind": f"torch.nn:{kind}", "reduction": options[0]} if options else kind})


class Setting:
    """Two clients take two steps on all their examples, in one round."""

    def __init__(self, case, folder):
        self.case, self.folder = case, folder
        self.y = TARGETS[case.task]
        owners = np.arange(TRAINED) // (TRAINED // 2)
        np.savez(
            folder / "d.npz",
            x=X[:TRAINED],
            y=self.y[:TRAINED],
            client=owners,
            x_test=X[TRAINED:],
            y_test=self.y[TRAINED:],
        )
        self.keys = {
            "rounds": 1,
            "data": {"dataset": "npz", "path": str(folder / "d.npz"), "partition": "natural"},
            "model": {"name": Net, "task": case.task, "ending": case.ending},
            "client": {"local_steps": 2, "batch_size": TRAINED, "lr": LR},
            "task": case.keys,
        }
        self.experiment = self.build()
        self.start = self.experiment.trainer.create_initial_model()
        self.clients = [
            (torch.tensor(X[:TRAINED][owners == k]), torch.tensor(self.y[:TRAINED][owners == k])) for k in (0, 1)
        ]
        self.test = torch.tensor(X[TRAINED:]), torch.tensor(self.y[TRAINED:])

    def build(self, **keys):
        return build(X, self.y, **self.keys | keys)

    def run(self, **keys):
        return fedsim.run(make_scenario(X, self.y, **self.keys | keys), out=self.folder / "run", overwrite=True)

    def accepts(self, **keys):
        try:
            experiment = self.build(**keys)
            _ = experiment.hook_list, experiment.evaluator.evaluate(self.start)
        except ScenarioError:
            return False
        return True

    def create_module(self):
        module = Net(self.case.task, self.case.ending)
        nn.utils.vector_to_parameters(torch.tensor(self.start), module.parameters())
        return module

    def compute_loss(self, module, x, y):
        return self.case.plain(module(x), y)

    def train(self, x, y, compute_loss=None):
        module = self.create_module()
        optimizer = torch.optim.SGD(module.parameters(), LR)
        for _ in range(2):
            optimizer.zero_grad()
            (compute_loss or self.compute_loss)(module, x, y).backward()
            optimizer.step()
        return module

    def average(self, compute_loss=None, clients=None):
        return np.mean([flatten(self.train(x, y, compute_loss)) for x, y in clients or self.clients], axis=0)

    def predict(self, module, x):
        return self.case.link(module.compute_logits(x)).detach().double().numpy()


def flatten(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach().numpy()


def read_weights(run):
    return flatten(run.load_model())


# Metrics


def compute_concordance(risk, y):
    is_earlier = (y[:, None, 0] == 1) & (y[:, None, 1] < y[None, :, 1])
    return (risk[:, None] > risk[None])[is_earlier].mean()


def score_plainly(name, case, predicted, y):
    """Return a metric from scikit-learn, or None if it has no meaning for this task."""
    if case.task == "risk":
        return compute_concordance(predicted[:, 0], y) if name == "c_index" else None
    errors = {"mse": sk.mean_squared_error, "mae": sk.mean_absolute_error, "r2": sk.r2_score}
    # With several outputs, scikit-learn would average their roots.
    errors["rmse"] = lambda y, predicted: sk.root_mean_squared_error(y.ravel(), predicted.ravel())
    if name in errors:
        return errors[name](y, predicted.reshape(y.shape)) if predicted.size == y.size else None
    if not case.is_classifier or name == "c_index":
        return None
    if case.keys["loss"] == "dice":
        # The row is one mask, whose pixels are pooled.
        case, predicted, y = replace(case, task="binary"), predicted.reshape(-1, 1), y.ravel()
    if case.task in ("binary", "labels"):
        truth = y.reshape(predicted.shape)
        chosen = predicted > 0.5
    else:
        predicted = predicted.reshape(-1, 3)
        y = y.argmax(1) if case.task == "distribution" else y.ravel()
        truth, chosen = np.eye(3, dtype=int)[y], np.eye(3, dtype=int)[predicted.argmax(1)]
        of_classes = {
            "accuracy": partial(sk.accuracy_score, y, predicted.argmax(1)),
            "balanced_accuracy": partial(sk.balanced_accuracy_score, y, predicted.argmax(1)),
            "top_2": partial(sk.top_k_accuracy_score, y, predicted, k=2, labels=range(3)),
            "perplexity": lambda: np.exp(-np.log(predicted[np.arange(len(y)), y]).mean()),
            "f1_binary": lambda: None,
        }
        if name in of_classes:
            return of_classes[name]()
    if name == "f1_macro" and case.task == "binary":
        return sk.f1_score(y, chosen, average="macro")
    of_columns = {
        "accuracy": sk.accuracy_score,
        "balanced_accuracy": sk.balanced_accuracy_score,
        "recall": partial(sk.recall_score, zero_division=np.nan),
        "precision": partial(sk.precision_score, zero_division=0),
        "iou": sk.jaccard_score,
        "auroc": sk.roc_auc_score,
        "average_precision": sk.average_precision_score,
        **dict.fromkeys(("f1", "f1_macro", "f1_binary", "dice"), sk.f1_score),
        **dict.fromkeys(("top_2", "perplexity")),
    }
    if of_columns[name] is None:
        return None
    given = predicted if name in ("auroc", "average_precision") else chosen
    return np.nanmean([of_columns[name](*pair) for pair in zip(truth.T, given.T, strict=True)])


def first_output(output, y):
    return output.reshape(len(y), -1)[:, 0]


def check_metrics(setting):
    module = setting.create_module()
    x, y = setting.test
    names = ["top_2" if name == "top_k" else name for name in metrics.get_catalog()]
    accepted = [name for name in names if setting.accepts(task=setting.case.keys | {"metrics": [name]})]
    assert set(setting.experiment.task.metric_names) <= set(accepted)
    task = setting.case.keys | {"metrics": [*accepted, first_output]}
    found = setting.build(task=task).evaluator.evaluate(setting.start)
    assert found["loss"] == pytest.approx(setting.compute_loss(module, x, y).item(), abs=1e-5)
    raw = module(x).reshape(len(x) * (2 if setting.case.task == "tokens" else 1), -1)
    assert found["first_output"] == pytest.approx(raw[:, 0].mean().item(), abs=1e-5)
    for name in accepted:
        due = score_plainly(name, setting.case, setting.predict(module, x), y.numpy())
        assert found[name] == pytest.approx(due, abs=1e-5), name


def check_predictions_and_client_scores(setting):
    case = setting.case
    run = setting.run(evaluate={"clients": "all", "on_training_examples": True})
    module = run.load_model()
    np.testing.assert_allclose(flatten(module), setting.average(), atol=1e-5)
    name = setting.experiment.task.metric_names[0]
    scores = [score_plainly(name, case, setting.predict(module, x), y.numpy()) for x, y in setting.clients]
    assert run.final[f"client_{name}_mean"] == pytest.approx(np.mean(scores), abs=1e-5)
    if case.task in ("risk", "tokens") or case.keys["loss"] == "dice":
        with pytest.raises(ScenarioError):
            run.predict(X)
        return
    frame = run.predict(X)
    due = setting.predict(module, torch.tensor(X))
    found = frame.filter(like="probability" if case.is_classifier else "prediction").to_numpy()
    np.testing.assert_allclose(found[:, -due.shape[1] :], due, atol=1e-5)
    if case.is_classifier:
        classes = due > 0.5 if case.task in ("binary", "labels") else due.argmax(1)[:, None]
        np.testing.assert_array_equal(frame.filter(like="prediction"), classes)


# Local objectives


def fedlc(setting, module, x, y):
    margins = torch.bincount(y, minlength=3).clamp(min=1e-8) ** -0.25
    return setting.case.plain(ENDINGS[module.ending](module.compute_logits(x) - margins), y)


def fedrs(setting, module, x, y):
    factors = torch.where(torch.bincount(y, minlength=3) > 0, 1.0, 0.5)
    return setting.case.plain(ENDINGS[module.ending](module.compute_logits(x) * factors), y)


def fedntd(setting, module, x, y):
    is_other = ~functional.one_hot(y, 3).bool()
    student, teacher = (one.compute_logits(x)[is_other].reshape(-1, 2) for one in (module, setting.create_module()))
    divergence = functional.kl_div(student.log_softmax(1), teacher.detach().softmax(1), reduction="batchmean")
    return setting.compute_loss(module, x, y) + divergence


def check_objectives(setting):
    references = {"fedlc": fedlc, "fedrs": fedrs, "fedntd": fedntd}
    for name, cls in objectives.get_catalog().items():
        if "class_logits" not in collect_needs(cls()):
            continue
        has_meaning = setting.case.task == "class" and (name != "fedrs" or setting.case.ending is None)
        assert setting.accepts(strategy=name) == has_meaning, name
        if has_meaning:
            found = read_weights(setting.run(strategy=name))
            np.testing.assert_allclose(found, setting.average(partial(references[name], setting)), atol=1e-6)
            assert np.abs(found - setting.average()).max() > 1e-5, name


# Selectors, attacks and strategies


def check_oort(setting, monkeypatch):
    keys = {"participation": {"kind": "full", "select": {"how": "oort", "size": 2}}, "client__local_steps": 1}
    if not setting.accepts(**keys):
        return
    oort = selectors.get_catalog()["oort"]
    observe, states = oort.observe, []
    monkeypatch.setattr(oort, "observe", lambda *arguments: states.append(observe(*arguments)) or states[-1])
    setting.run(**keys)
    module = setting.create_module()
    for utility, (x, y) in zip(states[-1].utilities, setting.clients, strict=True):
        if setting.case.task == "risk":
            each = setting.experiment.task.loss.compute_per_example(module(x), y)
        else:
            each = torch.stack([setting.compute_loss(module, x[[k]], y[[k]]) for k in range(len(x))])
        assert utility == pytest.approx(len(x) * each.square().mean().sqrt().item(), rel=1e-4)


def check_power_of_choice(setting, monkeypatch):
    run = setting.run(participation={"kind": "full", "select": {"how": "power_of_choice", "size": 1}})
    worst = max(setting.clients, key=lambda client: setting.compute_loss(setting.create_module(), *client))
    np.testing.assert_allclose(read_weights(run), flatten(setting.train(*worst)), atol=1e-5)


def check_label_flip(setting, monkeypatch):
    attack = {"kind": "label_flip", "clients": [0]}
    assert setting.accepts(attack=attack) == (setting.case.is_classifier and setting.y.dtype.kind == "i")
    if setting.accepts(attack=attack):
        (x, y), honest = setting.clients
        due = setting.average(clients=[(x, setting.y.max() - y), honest])
        np.testing.assert_allclose(read_weights(setting.run(attack=attack)), due, atol=1e-5)


def check_backdoor(setting, monkeypatch):
    attack = {"kind": "backdoor", "clients": [0], "target": 1, "size": 1, "value": 0.0}
    assert setting.accepts(attack=attack) == (setting.case.task in ("class", "binary"))
    if setting.accepts(attack=attack):
        run = setting.run(attack=attack)
        x, y = deepcopy(setting.test)
        x[:, -1] = 0.0
        predicted = setting.predict(run.load_model(), x[y != 1])
        due = np.mean(predicted[:, 0] > 0.5 if setting.case.task == "binary" else predicted.argmax(1) == 1)
        assert run.final["attack_success_rate"] == pytest.approx(due)


def check_fisher(setting, monkeypatch):
    if not setting.accepts(strategy="fisher"):
        return
    module = setting.create_module()
    due = np.zeros_like(setting.start)
    x = setting.clients[0][0]
    for logits in module.compute_logits(x):
        if setting.case.is_classifier:
            logs = (torch.cat([logits, torch.zeros(1)]) if len(logits) == 1 else logits).log_softmax(0)
            terms = zip(logs.detach().exp(), logs, strict=True)
        else:
            terms = [(1.0, logits[0])]
        for weight, value in terms:
            gradient = torch.autograd.grad(value, [*module.parameters()], retain_graph=True)
            due += (weight * nn.utils.parameters_to_vector(gradient).square()).numpy() / len(x)
    found = setting.experiment.trainer.compute_fisher(setting.start, np.zeros((1, len(due)), "f"), np.array([0]))
    np.testing.assert_allclose(found[0], due, atol=1e-5)


def list_other_readers():
    for name, cls in selectors.get_catalog().items():
        if {"gradients", "client_losses"} & set(collect_needs(cls(size=1))):
            yield name
    yield from (name for name, cls in attacks.get_catalog().items() if cls(share=0.5).defines("poison_batch"))
    yield from (name for name, cls in get_strategies().items() if getattr(cls, "needs_fisher", False) is True)


GATE = "NLLLoss mean", "PoissonNLLLoss mean"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.UndefinedMetricWarning")
@pytest.mark.parametrize("name", full_except(LOSSES, *GATE))
def test_every_reader_of_the_outputs_is_right_under_every_loss(name, tmp_path, monkeypatch, caplog):
    setting = Setting(find_case(name), tmp_path)
    log_warnings(setting.experiment)
    assert "task.loss" not in caplog.text
    check_metrics(setting)
    check_predictions_and_client_scores(setting)
    check_objectives(setting)
    readers = list(list_other_readers())
    assert len(readers) >= 5
    for reader in readers:
        globals()[f"check_{reader}"](setting, monkeypatch)
