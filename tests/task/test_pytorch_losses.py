"""Class weights, label smoothing and PyTorch's own losses train and evaluate as in a plain PyTorch loop."""

import logging
from copy import deepcopy

import numpy as np
import pytest
import torch
from sklearn.utils.class_weight import compute_class_weight
from torch import nn
from torch.nn import functional

import fedsim
from fedsim.clients.batches import draw_lane_batches
from fedsim.core import FedsimError, ScenarioError, TargetSpec
from fedsim.core.client_hooks import NO_ADJUSTMENTS
from fedsim.engine.experiment.warnings import log_warnings
from fedsim.models.modules.input_output_hooks import remove_input_output_hooks
from fedsim.task.default_loss import adapt_loss
from fedsim.task.losses.bce import Bce
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy
from tests.engine.matrix import full_except
from tests.task.helpers import IMAGES, ROWS, Pixels, build, find_warnings, make_scenario, train

WEIGHTS = [1.0, 2.0, 5.0, 10.0]
LABELS = np.arange(len(ROWS)) % 7 % 4


def mlp(num_classes):
    return nn.Sequential(nn.Linear(5, 6), nn.ReLU(), nn.Linear(6, num_classes))


def tanh_mlp(num_classes):
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, num_classes))


def log_probabilities(num_classes):
    return nn.Sequential(*mlp(num_classes), nn.LogSoftmax(1))


def probabilities(num_classes):
    return nn.Sequential(*mlp(num_classes), nn.Sigmoid())


def convnet(num_classes):
    return nn.Sequential(nn.Conv2d(3, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(144, num_classes))


class Tagger(nn.Module):
    def __init__(self, num_classes, classes_first: bool = False, takes_log: bool = False):
        super().__init__()
        self.embed, self.head = nn.Embedding(9, 5), nn.Linear(5, num_classes)
        self.classes_first, self.takes_log = classes_first, takes_log

    def forward(self, x):
        scores = self.head(self.embed(x).tanh())
        scores = scores.log_softmax(-1) if self.takes_log else scores
        return scores.transpose(1, 2) if self.classes_first else scores


def draw_case(name, generator):
    """Return the inputs, the targets, the model, `task.loss`, and that loss as a plain loop calls it."""
    count = 47
    weights = generator.uniform(0.2, 6, 4).astype("f")
    tensor, listed = torch.tensor(weights), weights.tolist()
    smoothing = float(generator.uniform(0.05, 0.3))
    x = generator.normal(size=(count, 5)).astype("f")
    tokens = generator.integers(9, size=(count, 6))

    def labels(*shape, ignored=-100, classes=4):
        drawn = generator.integers(classes, size=(count, *shape))
        return drawn if ignored is None else np.where(generator.random(drawn.shape) < 0.12, ignored, drawn)

    def flat(loss):
        return lambda output, y: loss(output.flatten(0, 1), y.flatten())

    def unmasked(loss):
        """fedsim's data hold -100 for the label that a loss ignores."""
        return lambda output, y: loss(output, y.where(y >= 0, loss.ignore_index))

    def fitted(loss):
        return lambda output, y: loss(output.reshape(y.shape), y.float())

    both = nn.CrossEntropyLoss(tensor, label_smoothing=smoothing)
    void = nn.CrossEntropyLoss(tensor, ignore_index=255, label_smoothing=smoothing)
    options = {"class_weights": listed, "label_smoothing": smoothing}
    numbers = generator.normal(size=(count, 4)).astype("f")
    soft = generator.dirichlet(np.ones(4), count).astype("f")
    positive = nn.BCEWithLogitsLoss(pos_weight=tensor)
    cases = {
        "weights": (
            x,
            labels(ignored=None),
            mlp,
            {"kind": "cross_entropy", "class_weights": listed},
            nn.CrossEntropyLoss(tensor),
        ),
        "smoothing": (
            x,
            labels(),
            tanh_mlp,
            {"kind": "cross_entropy", "label_smoothing": smoothing},
            nn.CrossEntropyLoss(label_smoothing=smoothing),
        ),
        "instance": (x, labels(), mlp, both, both),
        "function": (
            x,
            labels(),
            mlp,
            {"kind": functional.cross_entropy, "weight": listed},
            nn.CrossEntropyLoss(tensor),
        ),
        "ignored class": (
            x,
            labels(ignored=None),
            mlp,
            {"kind": "torch.nn:CrossEntropyLoss", "weight": listed, "ignore_index": 1},
            unmasked(nn.CrossEntropyLoss(tensor, ignore_index=1)),
        ),
        "images": (IMAGES[:count], labels(), convnet, both, both),
        "masks": (
            IMAGES[:count],
            labels(8, 8, ignored=255),
            Pixels,
            void,
            unmasked(void),
        ),
        "tokens": (tokens, labels(6), Tagger, {"kind": "token_cross_entropy", **options}, flat(both)),
        "tokens of an instance": (
            tokens,
            labels(6, ignored=None),
            Tagger,
            nn.CrossEntropyLoss(ignore_index=0),
            flat(unmasked(nn.CrossEntropyLoss(ignore_index=0))),
        ),
        "binary tokens": (
            tokens,
            labels(6, ignored=None, classes=2),
            Tagger,
            nn.CrossEntropyLoss(tensor[:2]),
            flat(nn.CrossEntropyLoss(tensor[:2])),
        ),
        "classes first": (tokens, labels(6), {"name": Tagger, "classes_first": True}, both, both),
        "soft labels": (x, soft, mlp, both, both),
        "nll": (x, labels(), log_probabilities, {"kind": "torch.nn:NLLLoss", "weight": listed}, nn.NLLLoss(tensor)),
        "nll of tokens": (
            tokens,
            labels(6),
            {"name": Tagger, "takes_log": True},
            nn.NLLLoss(tensor),
            flat(nn.NLLLoss(tensor)),
        ),
        "pos_weight": (
            x,
            labels(ignored=None, classes=2),
            mlp,
            {"kind": "bce", "pos_weight": listed[0]},
            fitted(nn.BCEWithLogitsLoss(pos_weight=tensor[0])),
        ),
        "pos_weights": (
            x,
            labels(4, ignored=None, classes=2),
            tanh_mlp,
            {"kind": "torch.nn:BCEWithLogitsLoss", "pos_weight": listed},
            fitted(positive),
        ),
        "ignored pos_weights": (
            x,
            labels(4, classes=2),
            mlp,
            {"kind": "bce", "pos_weight": listed},
            lambda output, y: functional.binary_cross_entropy_with_logits(
                output, y.clamp(min=0).float(), pos_weight=tensor, reduction="none"
            )[y >= 0].mean(),
        ),
        "bce": (
            x,
            labels(4, ignored=None, classes=2),
            probabilities,
            {"kind": "torch.nn:BCELoss", "weight": listed},
            fitted(nn.BCELoss(tensor)),
        ),
        "margin": (x, labels(ignored=None), mlp, *[nn.MultiMarginLoss(2, 0.5, tensor)] * 2),
        "kl": (x, soft, log_probabilities, *[nn.KLDivLoss(reduction="batchmean")] * 2),
        "mse": (x, numbers, mlp, nn.MSELoss(), nn.MSELoss()),
        "huber": (x, numbers[:, 0], mlp, nn.HuberLoss(delta=0.3), fitted(nn.HuberLoss(delta=0.3))),
        "smooth l1": (x, numbers, mlp, {"kind": "torch.nn:SmoothL1Loss", "beta": 0.4}, nn.SmoothL1Loss(beta=0.4)),
        "counts": (x, labels(ignored=None) * 2, mlp, "torch.nn:PoissonNLLLoss", fitted(nn.PoissonNLLLoss())),
    }
    return cases[name]


SETTINGS = {
    "lanes": {"kernel": "torch", "lane": 2},
    "alone": {"lane": 1},
    "accumulated": {"accumulate": 2, "batch_size": 5},
    "native": {"kernel": "native"},
    "auto": {},
}
BATCHED_KERNELS = {
    "dense": ["weights", "instance", "function", "ignored class", "pos_weight", "mse", "smoothing", "pos_weights"],
    "vmap": [
        *("images", "masks", "tokens", "tokens of an instance", "binary tokens", "classes first", "soft labels", "nll"),
        *("nll of tokens", "ignored pos_weights", "bce", "margin", "kl", "huber", "smooth l1", "counts"),
    ],
}
EXPECTED_KERNELS = {name: kernel for kernel, names in BATCHED_KERNELS.items() for name in names}
WITHOUT_NATIVE = "masks", "nll of tokens"


def assert_equals_plain_loop(experiment, plain_loss):
    trainer, data = experiment.trainer, experiment.data
    start = trainer.create_initial_model()
    module = deepcopy(trainer.module)
    remove_input_output_hooks(module)
    clients = np.arange(data.num_clients)
    batches = draw_lane_batches(trainer.work, 0, 1, clients, data.num_examples, NO_ADJUSTMENTS)
    lanes = [(lane.deltas.copy(), lane.losses.copy()) for lane in trainer.train_lanes(start, clients, 1)]
    deltas, losses = map(np.concatenate, zip(*lanes, strict=True))
    size = trainer.work.examples_per_step
    assert (data.num_examples > size).all()
    assert (data.num_examples % size).any(), "a last batch is short"
    for client, count in enumerate(data.num_examples):
        nn.utils.vector_to_parameters(torch.tensor(start), module.parameters())
        optimizer = torch.optim.SGD(module.parameters(), lr=trainer.work.lr)
        seen = []
        for positions, first in zip(batches.positions[client], range(0, count, size), strict=False):
            rows = data.rows(np.array([client]), positions[None, : count - first])
            optimizer.zero_grad()
            seen.append(plain_loss(module(torch.tensor(rows.x[0])), torch.tensor(rows.y[0])))
            seen[-1].backward()
            optimizer.step()
        step = nn.utils.parameters_to_vector(module.parameters()).detach().numpy() - start
        assert np.linalg.norm(deltas[client] - step) < 1e-5 * np.linalg.norm(step)
        assert losses[client] == pytest.approx(torch.stack(seen).mean().item(), rel=1e-5)
    nn.utils.vector_to_parameters(torch.tensor(start), module.parameters())
    due = plain_loss(module.eval()(torch.tensor(data.test.x)), torch.tensor(data.test.y)).item()
    assert experiment.evaluator.evaluate(start)["loss"] == pytest.approx(due, rel=1e-5)


def build_case(x, y, model, loss, client):
    model = model if isinstance(model, dict) else {"name": model}
    client = {"local_epochs": 1, "batch_size": 7, "lr": 0.3} | client
    return build(x, y, model=model, client=client, task={"loss": loss}, evaluate={"batch_size": 4})


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in (1, 2, 3))])
@pytest.mark.parametrize(
    "name",
    full_except(
        EXPECTED_KERNELS,
        "weights",
        "instance",
        "ignored class",
        "pos_weight",
        "smoothing",
        "masks",
        "tokens",
        "bce",
        "counts",
        "kl",
    ),
)
def test_steps_and_the_test_loss_are_those_of_a_plain_loop(name, seed):
    x, y, model, loss, plain_loss = draw_case(name, np.random.default_rng(seed))
    kernels = {}
    for setting, client in SETTINGS.items():
        if setting == "native" and name in WITHOUT_NATIVE:
            continue
        experiment = build_case(x, y, model, loss, client)
        kernels[setting] = experiment.trainer.kernel_choice.kernel
        assert_equals_plain_loop(experiment, plain_loss)
    assert EXPECTED_KERNELS[name] in (kernels["lanes"], kernels["auto"])
    assert kernels["accumulated"] == "sequential"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "client", "kernel"),
    [
        (mlp, {"lane": 1}, "sequential"),
        (mlp, {"kernel": "native"}, "native"),
        (log_probabilities, {"kernel": "torch", "lane": 2}, "vmap"),
        (convnet, {"kernel": "torch"}, "tuned_sequential"),
    ],
)
def test_a_batch_that_takes_several_passes_has_one_weighted_mean(model, client, kernel):
    generator = np.random.default_rng(0)
    x = generator.normal(size=(2900, *((3, 8, 8) if model is convnet else (5,)))).astype("f")
    loss = nn.CrossEntropyLoss(torch.tensor(WEIGHTS))
    experiment = build_case(x, generator.integers(4, size=len(x)), model, loss, client | {"batch_size": 1100})
    assert experiment.trainer.kernel_choice.kernel == kernel
    assert_equals_plain_loop(experiment, loss)


@pytest.mark.parametrize(("ignored", "kept"), [(1, [0, 2, 3]), (3, [0, 1, 2])])
def test_a_loss_ignores_its_own_label_and_every_class_keeps_its_output(ignored, kept):
    experiment = build(ROWS, LABELS, task={"loss": nn.CrossEntropyLoss(torch.tensor(WEIGHTS), ignore_index=ignored)})
    assert (experiment.data.num_classes, np.unique(experiment.data.y).tolist()) == (4, [-100, *kept])


def test_balanced_weights_are_scikit_learns_on_the_training_labels():
    y = np.where(np.arange(len(ROWS)) % 9 == 0, -100, np.minimum(np.arange(len(ROWS)) % 13, 3))
    experiment = build(ROWS, y, task={"loss": {"kind": "cross_entropy", "class_weights": "balanced"}})
    labels = experiment.data.y[experiment.data.order]
    due = compute_class_weight("balanced", classes=np.arange(4), y=labels[labels >= 0])
    assert experiment.task.loss.class_weights == pytest.approx(due)
    assert f"3: {due[3]:.3g}" in experiment.task_choice.describe()


@pytest.mark.parametrize(
    ("loss", "word"),
    [
        ({"kind": "cross_entropy", "class_weights": [1, 2]}, "2 class weights"),
        ({"kind": "cross_entropy", "class_weights": [1] * 5}, "5 class weights"),
        ({"kind": "cross_entropy", "class_weights": [0] * 4}, "class_weights"),
        ({"kind": "cross_entropy", "class_weights": [1, 1, 1, -1]}, "class_weights"),
        ({"kind": "cross_entropy", "class_weights": [0, 1, 1, 1], "label_smoothing": 0.1}, "label_smoothing"),
        ({"kind": "torch.nn:CrossEntropyLoss", "weight": [0, 1, 1, 1], "label_smoothing": 0.1}, "label_smoothing"),
        ({"kind": "cross_entropy", "weight": WEIGHTS}, "'class_weights'"),
        ({"kind": "bce", "pos_weight": [1, 2]}, "pos_weight"),
        (nn.CrossEntropyLoss(reduction="sum"), "reduction: mean"),
        ({"kind": "torch.nn:CrossEntropyLoss", "weight": "balanced"}, "class_weights"),
    ],
)
def test_options_that_do_not_fit_are_refused(loss, word):
    with pytest.raises(FedsimError, match=word) as caught:
        build(ROWS, LABELS, task={"loss": loss})
    assert caught.value.exit_code == 2


def test_a_subclass_that_would_ignore_its_class_weights_is_refused():
    class Own(CrossEntropy):
        pass

    targets = TargetSpec("classes", num_classes=4)
    assert adapt_loss(Own(), targets, None) == Own()
    with pytest.raises(ScenarioError, match=r"task\.loss.*class_weights"):
        adapt_loss(Own(class_weights=tuple(WEIGHTS)), targets, None)


@pytest.mark.parametrize("base", [TokenCrossEntropy, Bce])
def test_a_scenario_refuses_a_subclass_that_is_not_callable(base):
    class Own(base):
        pass

    with pytest.raises(ScenarioError, match=r"task\.loss\.kind"):
        fedsim.run({"name": "own", "rounds": 1, "data": {"dataset": "digits", "clients": 2}, "task": {"loss": Own()}})


DP_SGD = {"kind": "dp_sgd", "clip": 1.0, "noise": 1.0}
EACH_EXAMPLE = {"kind": "torch.nn:CrossEntropyLoss", "weight": WEIGHTS, "reduction": "none"}


@pytest.mark.parametrize(
    ("loss", "reason"),
    [
        ({"kind": "cross_entropy", "class_weights": "balanced"}, "all training data"),
        ({"kind": "cross_entropy", "class_weights": WEIGHTS}, "couples"),
        (nn.NLLLoss(torch.tensor(WEIGHTS)), "couples"),
    ],
)
def test_dp_sgd_refuses_a_weighted_mean(loss, reason):
    with pytest.raises(ScenarioError, match=f"task.loss.*{reason}"):
        build(ROWS, LABELS, task={"loss": loss}, privacy=DP_SGD)


@pytest.mark.parametrize("kernel", ["torch", "native"])
@pytest.mark.parametrize("loss", [EACH_EXAMPLE, {"kind": "cross_entropy", "label_smoothing": 0.2}])
def test_dp_sgd_takes_losses_that_leave_the_examples_alone(loss, kernel, tmp_path):
    # Without noise and clipping, a batch of all examples takes the plain step.
    keys = {"rounds": 1, "task": {"loss": loss}, "client": {"local_steps": 1, "batch_size": 200, "kernel": kernel}}
    plain = train(tmp_path, ROWS, LABELS, **keys).final["test_loss"]
    private = train(tmp_path, ROWS, LABELS, **keys, privacy={"kind": "dp_sgd", "clip": 1e6, "noise": 0.0})
    assert private.final["test_loss"] == pytest.approx(plain, rel=1e-5)


def weigh_each_example(output, y):
    return functional.cross_entropy(output, y, torch.tensor(WEIGHTS), reduction="none")


@pytest.mark.parametrize(
    "loss", [EACH_EXAMPLE, weigh_each_example, nn.NLLLoss(torch.tensor(WEIGHTS), reduction="none")]
)
def test_a_weighted_loss_for_each_example_keeps_its_meaning_and_says_how_it_differs(loss, caplog):
    experiment = build_case(ROWS[:46], LABELS[:46], log_probabilities, loss, {})
    assert_equals_plain_loop(experiment, lambda output, y: weigh_each_example(output, y).mean())
    with caplog.at_level(logging.WARNING, "fedsim"):
        log_warnings(experiment)
    assert caplog.text.count("PyTorch's mean divides") == 1


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(reduction="none"), nn.CrossEntropyLoss(torch.tensor(WEIGHTS))])
def test_other_losses_get_no_such_warning(loss):
    assert not find_warnings(ROWS, LABELS, task={"loss": loss})


def test_the_accuracy_of_a_model_with_a_sigmoid_reads_probabilities(tmp_path):
    y = (ROWS[:, 0] > 0).astype(int)
    run = train(tmp_path, ROWS, y, model={"name": probabilities}, task={"loss": nn.BCELoss()}, client__lr=0.5)
    assert run.final["test_accuracy"] > 0.85


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    full_except(
        [
            {"kind": "cross_entropy", "class_weights": "balanced"},
            {"kind": "torch.nn:MultiMarginLoss", "weight": WEIGHTS},
        ],
        0,
    ),
)
def test_engines_resumes_and_studies_have_equal_bits(loss, tmp_path, quick_hosts, quick_studies):
    np.savez(tmp_path / "data.npz", x=ROWS, y=LABELS)
    data = {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 4}
    scenario = make_scenario(ROWS, LABELS, data=data, task={"loss": loss}, engine__nodes=2, client__lr=0.1)
    serial = fedsim.run(scenario, out=tmp_path / "serial")
    resumed = fedsim.resume(fedsim.run(scenario, rounds=1, out=tmp_path / "resumed").folder, rounds=3)
    hosts = fedsim.run(scenario, engine={"kind": "processes", "hosts": 2, "nodes": 2}, out=tmp_path / "hosts")
    study = fedsim.compare(scenario | {"compare": ["fedavg", "fedvarp"]}, seeds=1, out=tmp_path / "study")
    runs = serial, resumed, hosts
    assert len({(run.summary["params_sha256"], run.final["test_loss"]) for run in runs}) == 1
    assert any(serial.summary["params_sha256"] in path.read_text() for path in study.folder.rglob("summary.json"))
