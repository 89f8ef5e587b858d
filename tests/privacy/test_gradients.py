"""DP-SGD's gradients and epsilons, against numbers recorded from Opacus."""

import json
from dataclasses import dataclass

import numpy as np
import pytest
import torch

from fedsim.clients.kernels.step_hooks import clipped_gradients
from fedsim.clients.kernels.step_hooks import step as hook_step
from fedsim.privacy.accountant import compute_epsilon
from fedsim.privacy.dp_sgd import DpSgd
from fedsim.privacy.ledger import MAX_SAMPLED_MECHANISMS, Mechanisms
from tests.clients.step_hooks import with_hooks
from tests.privacy.conftest import DIGITS, NETS, private
from tests.privacy.record_opacus import EXAMPLES, MECHANISMS, MODELS, RECORD, build


@dataclass(frozen=True, kw_only=True)
class OnFirstExamples(DpSgd):
    count: int
    overflows: bool = False

    def adjust_batch(self, step, x, y):
        x, y = step.select_examples(np.arange(self.count))
        return torch.cat([x[:-1], torch.full_like(x[-1:], 3e38)]) if self.overflows else x, y


def sum_clipped(experiment, params, **options):
    trainer = experiment.trainer
    hooks = with_hooks(trainer, OnFirstExamples(noise=0, **options))
    (lane,) = trainer.train_lanes(params, np.array([0]), 1, build_adjustments=hooks)
    return -EXAMPLES * lane.deltas[0]


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.full] * (name == "lora")) for name in MODELS])
@pytest.mark.slow
def test_clipped_gradients_equal_those_of_opacus(tmp_path, monkeypatch, name):
    recorded = json.loads(RECORD.read_text())[name]
    if name in ("mlp", "cnn"):
        monkeypatch.delattr(hook_step.Step, "_sum_clipped_by_example")
    # Three and four examples take two chunks.
    monkeypatch.setattr(clipped_gradients, "MAX_CHUNK", 2)
    monkeypatch.setattr(clipped_gradients, "MAX_CONVOLUTION_CHUNK", 2)
    problem = build(tmp_path, *MODELS[name])
    sums = [sum_clipped(*problem, clip=recorded["clip"], count=count) for count in range(1, EXAMPLES + 1)]
    np.testing.assert_allclose(np.diff(sums, axis=0, prepend=0), recorded["gradients"], atol=1e-5)


def test_epsilons_equal_those_of_opacus():
    ours = [compute_epsilon("poisson", *mechanism, 1e-5) for mechanism in MECHANISMS]
    assert ours == pytest.approx(json.loads(RECORD.read_text())["epsilons"], rel=1e-6)


def test_one_example_moves_the_sum_by_at_most_the_norm_even_if_the_model_mixes_examples(tmp_path):
    problem = build(tmp_path, {"name": f"{NETS}:Centering"}, (4,))
    sums = [sum_clipped(*problem, clip=0.1, count=count) for count in range(1, EXAMPLES + 1)]
    assert np.linalg.norm(np.diff(sums, axis=0), axis=1) == pytest.approx(0.1, abs=1e-5)


@pytest.mark.parametrize("name", ["mlp", "cnn"])
def test_a_gradient_that_is_not_finite_counts_as_zero(tmp_path, name):
    experiment, params = build(tmp_path, *MODELS[name])
    with_overflow = sum_clipped(experiment, 4 * params, clip=1.0, count=3, overflows=True)
    np.testing.assert_allclose(with_overflow, sum_clipped(experiment, 4 * params, clip=1.0, count=2), atol=1e-5)


@pytest.mark.slow
def test_batches_are_poisson_samples_and_empty_ones_get_noise(run, uploads, monkeypatch):
    sizes, total = [], hook_step.Step.sum_clipped_gradients
    monkeypatch.setattr(hook_step.Step, "sum_clipped_gradients", lambda s, c: sizes.append(len(s.x)) or total(s, c))
    keys = {"rounds": 1, "participation": {"kind": "full"}, "client": {"local_steps": 100, "batch_size": 1, "lr": 1e-3}}
    run(DIGITS, keys | private("dp_sgd", noise=100.0))
    assert (np.mean(sizes), np.var(sizes)) == pytest.approx((1.0, 1.0), abs=0.2)
    assert np.concatenate(uploads).std() == pytest.approx(1e-3 * 100 * 0.5 * 100**0.5, rel=0.05)


def test_rounding_many_mechanisms_keeps_the_worst_and_weakens_the_others():
    generator = np.random.default_rng(0)
    exact = Mechanisms(generator.uniform(0.01, 0.9, 5000), generator.uniform(1, 3, 5000))
    coarse = exact.coarsen()
    assert len({*zip(coarse.rates, coarse.multipliers, strict=True)}) <= MAX_SAMPLED_MECHANISMS
    assert (coarse.rates >= exact.rates).all()
    assert (coarse.multipliers <= exact.multipliers).all()
    assert (coarse.rates.max(), coarse.multipliers.min()) == (exact.rates.max(), exact.multipliers.min())
