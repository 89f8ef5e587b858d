"""A cohort replays its hooks with the bits of the hooks themselves, and calls every hook that it cannot replay."""

import os
import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn import functional

from fedsim.clients.kernels.native import cohort, replay, stacking
from fedsim.clients.kernels.native.cohort import Cohort
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig
from fedsim.models.mlp import Mlp
from fedsim.plugins.errors import PluginNonFiniteError
from tests.clients.fakes import ragged
from tests.clients.step_hooks import Moon, Sam, with_hooks
from tests.clients.test_step_hooks import make_hook

COUNTS = np.array([20, 23, 0, 20, 3, 21, 20, 25, 20, 22])
DATA = ragged((6,), COUNTS, classes=5)
EVERYONE = np.arange(len(COUNTS))


def create_trainer(**options):
    work = LocalTrainingConfig(**{"local_epochs": 1, "batch_size": 5, "lr": 0.05, "kernel": "native"} | options)
    return Trainer(Mlp(hidden=(7,)), work, DATA, seed=7)


def train(trainer, hooks, clients=EVERYONE, round=2, **fields):
    """Return the bytes of all that a lane gives, for each client."""
    adjustments = with_hooks(trainer, *hooks, **fields)(clients)
    result = trainer.train(trainer.create_initial_model(), clients, round, adjustments=adjustments)
    tables = result.deltas, result.losses, *(result.reports or {}).values()
    assert np.isfinite(result.deltas).all()
    return [b"".join(table[row].tobytes() for table in tables) for row in range(len(clients))]


def train_in_turn(hooks, options=(), **arguments):
    trainer = create_trainer(**dict(options))
    trainer.kernel.trains_as_cohort = lambda adjustments: False
    return train(trainer, hooks, **arguments)


def add(term):
    return make_hook(adjust_loss=lambda self, step, loss: loss + 0.1 * term(step))


def hide_true_class(step):
    hidden = torch.zeros(len(step.y), 5).scatter_(1, step.y[:, None], -1e9)
    teacher = step.forward_at(step.start).output
    return -((teacher + hidden).softmax(1) * (step.output + hidden).log_softmax(1)).sum(1).mean()


def contrast(step):
    z = functional.normalize(step.features + 0.1, dim=1)
    same = (step.y[:, None] == step.y[None]).float()
    return -((z @ z.T / 0.5).log_softmax(1) * same).sum() / same.sum()


def write_in_place(step):
    scaled = step.output * 2
    scaled += 1
    scaled.clamp_(max=1.2).mul_(step.output)
    return scaled.mean()


def report(step):
    step.report("classes", step.output.softmax(1).sum(0))
    step.report("steps", 1)
    return step.features.abs().mean()


TERMS = {
    "hidden class": hide_true_class,
    "contrast": contrast,
    "in place": write_in_place,
    "reports": report,
    "proximal": lambda step: (step.params - step.start).square().sum(),
    "layers": lambda step: sum(weight.norm() for weight in step.split(step.params).values()),
    "focal": lambda step: ((1 - (-step.example_losses).exp()) ** 1.5 * step.example_losses).mean(),
    "indices": lambda step: (step.output[torch.arange(len(step.y)), step.y] / step.label_counts[step.y]).mean(),
    "factor": lambda step: torch.add(step.output, step.output.tanh(), alpha=0.3).sigmoid().sum(0).prod().clamp(max=9),
    "double": lambda step: (step.output * step.output.double().mean()).square().mean(),
    "transposed": lambda step: (step.features.T[1:6:2].sum(1) * step.x[:, :3].mean(0)).sum(),
    "other inputs": lambda step: functional.mse_loss(step.output, step.forward_at(step.params, -step.x).output),
    "joined": lambda step: torch.cat([step.output, torch.ones(len(step.y), 2)], 1).logsumexp(1).mean(),
}
REPLAYED = {name: [add(term)] for name, term in TERMS.items()} | {
    "sam": [Sam()],
    "loss and gradient": [add(report), Sam()],
    "changed gradient": [make_hook(adjust_gradient=lambda self, step, gradient: gradient.sub_(gradient.mean()))],
    "constant gradient": [make_hook(adjust_gradient=lambda self, step, gradient: torch.ones_like(gradient))],
    "only features": [make_hook(adjust_loss=lambda self, step, loss: (step.features - 1).square().mean())],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REPLAYED)
def test_a_replay_has_the_bits_of_the_hook_in_any_group(name):
    hooks = REPLAYED[name]
    options = {"momentum": 0.5, "weight_decay": 0.01}
    trainer = create_trainer(**options)
    for clients in (EVERYONE, EVERYONE, EVERYONE[3:7], EVERYONE[5:], EVERYONE[:2], EVERYONE[7:8]):
        assert train(trainer, hooks, clients) == train_in_turn(hooks, options, clients=clients)
    assert trainer.kernel.cohort.obstacle is None
    assert {1, 2, 3, 5, 8} <= trainer.kernel.cohort.replays.keys()


SHIFT = np.random.default_rng(1).standard_normal((len(COUNTS), 89), np.float32)


@pytest.mark.parametrize(
    ("options", "fields"),
    [
        ({"optimizer": "adam"}, {}),
        ({"clip_norm": 0.1}, {}),
        ({"proximal_mu": 0.1, "local_epochs": 5}, {"shift": 0.1 * SHIFT}),
        ({}, {"mask": SHIFT > 0}),
        ({"momentum": 0.9}, {"frozen": frozenset({0, 1})}),
    ],
)
@pytest.mark.parametrize("hooks", [[add(contrast)], [add(hide_true_class), Sam()]], ids=["loss", "both"])
def test_a_replay_serves_every_optimizer(hooks, options, fields):
    trainer = create_trainer(**options)
    assert train(trainer, hooks, **fields) == train_in_turn(hooks, options, **fields)
    assert trainer.kernel.cohort.obstacle is None
    assert max(trainer.kernel.cohort.replays) == 7


def test_a_hook_runs_once_for_a_cohort_and_most_operations_once_for_a_step(monkeypatch):
    calls = []
    monkeypatch.setattr(functional, "normalize", lambda z, dim: calls.append(1) or z)
    hooks = [add(contrast)]
    trainer = create_trainer(local_epochs=None, local_steps=4)
    clients = EVERYONE[COUNTS >= 20]
    train(trainer, hooks, clients)
    calls.clear()
    train(trainer, hooks, clients)
    assert len(calls) == 1
    (recorded,) = trainer.kernel.cohort._recorded.values()
    assert len(recorded.replay.choose_forms(8)) > len(recorded.replay._varying) / 2


def count_calls(step, calls=[]):  # noqa: B006
    calls.append(None)
    return step.output.square().mean()


def write_to_a_column(step):
    output = step.output.clone()
    output[:, 0] = 0
    return output.square().mean()


def swallow_the_refusal(step):
    try:
        return step.output.mean() * step.x.sum().item()
    except Exception:
        return step.output.mean()


def penalize_the_slope(step):
    (slope,) = torch.autograd.grad(step.example_losses.sum(), step.features, create_graph=True)
    return slope.square().sum()


REFUSED = {
    "item": (lambda step: step.output.mean() * step.x.sum().item(), "reads a tensor's values"),
    "branch": (lambda step: step.output.mean() if step.y[0] else step.output.sum(), "reads a tensor's values"),
    "list": (lambda step: step.output.mean() * len(set(step.y.tolist())), "reads a tensor's values"),
    "numpy": (lambda step: step.output.mean() * float(np.asarray(step.x).max()), "reads a tensor's values"),
    "literal": (lambda step: (step.output * torch.tensor([step.x.max()])).mean(), "reads a tensor's values"),
    "swallowed": (swallow_the_refusal, "reads a tensor's values"),
    "second pass": (lambda step: step.forward(-step.x).output.square().mean(), "reads a tensor's values"),
    "mask": (lambda step: step.output[step.y > 0].sum(), "decide the shape"),
    "unique": (lambda step: step.output.mean() * len(step.y.unique()), "decide the shape"),
    "number": (lambda step: step.output.mean() * (step.number > 3), "step.number"),
    "client": (lambda step: step.output.mean() * step.num_examples, "step.client"),
    "round": (lambda step: step.output.mean() * step.round, "step.round"),
    "torch draw": (lambda step: (step.output * torch.rand(5)).mean(), "random numbers"),
    "python draw": (lambda step: step.output.mean() * (random.random() < 0.9), "random numbers"),
    "own generator": (lambda step: (step.output * torch.rand(5, generator=torch.Generator())).mean(), "random numbers"),
    "counter": (count_calls, "Python state"),
    "input": (lambda step: step.output.mean() * step.label_counts.add_(1)[0], "has not created"),
    "column": (write_to_a_column, "part of a tensor"),
    "slope": (penalize_the_slope, "differentiates the model"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_hook_that_a_replay_could_get_wrong_is_called(name):
    term, obstacle = REFUSED[name]
    hooks = [add(term)]
    trainer = create_trainer()
    assert train(trainer, hooks) == train_in_turn(hooks)
    assert obstacle in trainer.kernel.cohort.obstacle
    assert not trainer.kernel.cohort.replays


@pytest.mark.parametrize("place", ["attribute", "environment"])
def test_a_change_between_rounds_ends_the_replays(place, monkeypatch):
    def adjust_loss(self, step, loss):
        # The term vanishes in a first step.
        return loss + self.mu * float(os.environ["MU"]) * (step.params - step.start).square().sum()

    monkeypatch.setenv("MU", "1")
    hooks = [make_hook(adjust_loss=adjust_loss, mu=1.0)]
    trainer = create_trainer()
    before = train(trainer, hooks)
    assert trainer.kernel.cohort.replays
    if place == "attribute":
        hooks[0].mu = 2.0
    else:
        monkeypatch.setenv("MU", "2")
    assert train(trainer, hooks) == train_in_turn(hooks) != before
    assert trainer.kernel.cohort.obstacle is not None


def test_a_stacked_sum_that_rounds_differently_is_not_used(monkeypatch):
    stack_along_axis = stacking._stack_along_axis

    def reverse_sums_of_five(operation, examples):
        form = stack_along_axis(operation, examples)
        if operation.operator is not torch.ops.aten.sum.default:
            return form
        return lambda stack: form(stack.flip(-1) if len(stack) == 5 else stack)

    monkeypatch.setattr(stacking, "_stack_along_axis", reverse_sums_of_five)
    hooks = [add(lambda step: step.output.sum().square())]
    trainer = create_trainer()
    train(trainer, hooks)
    assert train(trainer, hooks, EVERYONE[5:]) == train_in_turn(hooks, clients=EVERYONE[5:])
    assert trainer.kernel.cohort.obstacle is None
    forms = next(iter(trainer.kernel.cohort._recorded.values())).replay.choose_forms
    assert len(forms(5)) == len(forms(7)) - 1


def test_a_replay_with_other_bits_is_discarded(monkeypatch):
    record_step = cohort.record_step

    def record_another_factor(step, model):
        recording = record_step(step, model)
        calls = recording.tape.calls
        for index, call in enumerate(calls):
            if call.operator is torch.ops.aten.mul.Tensor and isinstance(call.arguments[1], float):
                calls[index] = replace(call, arguments=(call.arguments[0], 1.001 * call.arguments[1]))
        return recording

    monkeypatch.setattr(cohort, "record_step", record_another_factor)
    hooks = [add(lambda step: (0.5 * step.output).square().mean())]
    trainer = create_trainer()
    assert train(trainer, hooks) == train_in_turn(hooks)
    assert trainer.kernel.cohort.obstacle == cohort.REPLAY_DIFFERS


@pytest.mark.parametrize("part", ["loss", "gradient"])
def test_nan_in_a_replay_names_the_hook(part):
    def adjust_loss(self, step, loss):
        # Only the client with 25 examples gets 0.
        distance = (step.label_counts.sum() - 25).abs()
        return loss + (1 / distance if part == "loss" else (step.output.mean() * 0 + distance).sqrt())

    trainer = create_trainer()
    with pytest.raises(PluginNonFiniteError, match=f"{__file__}:{adjust_loss.__code__.co_firstlineno}"):
        train(trainer, [make_hook(adjust_loss=adjust_loss)])
    assert trainer.kernel.cohort._recorded


def test_the_moon_of_a_user_is_replayed_with_each_clients_stored_model(monkeypatch):
    monkeypatch.setitem(globals(), "DATA", ragged((6,), COUNTS))
    trainer = create_trainer()
    hooks = [Moon()]
    assert train(trainer, hooks) == train_in_turn(hooks)
    assert trainer.kernel.cohort.obstacle is None


class Convolutions(torch.nn.Sequential):
    def __init__(self):
        nn = torch.nn
        body = nn.Conv2d(3, 5, 3), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(5, 6), nn.Tanh()
        super().__init__(*body, nn.Linear(6, 4))


def build_sections(scenario, method):
    return {
        "rounds": 4,
        "model": {"name": "mlp", "hidden": [7]},
        "data": scenario["data"] | {"partition": "iid", "clients": 8},
        "client": {"batch_size": 3},
        "engine": {"kind": "serial", "nodes": 4},
        **method,
    }


def read_bits(run):
    return [tensor.numpy().tobytes() for tensor in run.load_model().state_dict().values()]


METHODS = {name: {"strategy": name} for name in ("fedlc", "fedrs", "fedntd", "moon", "feddecorr", "fedsam")}
METHODS["scaffold"] = {"strategy": "scaffold", "client": {"batch_size": 3, "objective": {"name": "moon"}}}
METHODS["convolutions"] = {"strategy": "moon", "model": {"name": "tests.native.test_cohort:Convolutions"}}
METHODS["augmented"] = {"strategy": "fedntd", "client": {"batch_size": 3, "augment": ["flip"]}}


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_the_clients_of_all_nodes_replay_a_built_in_method_together(name, scenario, run, monkeypatch):
    sizes = set()
    run_replay = replay.Replay.run
    monkeypatch.setattr(replay.Replay, "run", lambda *args: sizes.add(len(args[2])) or run_replay(*args))
    together = run(**build_sections(scenario, METHODS[name]))
    assert 8 in sizes
    monkeypatch.setattr(Cohort, "accepts", lambda *_: False)
    assert read_bits(together) == read_bits(run(**build_sections(scenario, METHODS[name])))


@pytest.mark.slow
def test_two_hosts_give_the_bits_of_one_cohort(scenario, run):
    sections = build_sections(scenario, METHODS["moon"])
    hosts = {"engine": {"kind": "processes", "nodes": 4, "hosts": 2}}
    assert read_bits(run(**sections)) == read_bits(run(**sections | hosts))
