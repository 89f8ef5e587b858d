"""`accountant: pld`, against dp-accounting's own accountant and the exact Gaussian mechanism."""

from importlib import metadata

import numpy as np
import pytest
from scipy.optimize import brentq
from scipy.special import logsumexp
from scipy.stats import norm

import fedsim
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.experiment.privacy_plan import predict_privacy
from fedsim.privacy import pld
from fedsim.privacy.description import describe_guarantee
from fedsim.privacy.ledger import Mechanisms
from fedsim.privacy.pld import PldMechanisms
from fedsim.scenario import from_dict
from tests.combinations.cases import Result, change
from tests.privacy.conftest import DIGITS, QUADRATIC, private, read_two_epsilons

pytestmark = pytest.mark.slow

PLD = {"privacy.accountant": "pld"}


def compute_exact_epsilon(mu, delta=1e-5):
    """Balle and Wang, ICML 2018, Theorem 8."""
    return brentq(lambda e: norm.cdf(mu / 2 - e / mu) - np.exp(e + norm.logcdf(-mu / 2 - e / mu)) - delta, 0, 1e6)


def compute_with_library(rate, noise, steps):
    import dp_accounting as dp

    event = dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(noise))
    return dp.pld.PLDAccountant(value_discretization_interval=1e-3).compose(event, int(steps)).get_epsilon(1e-5)


def predict(keys):
    return predict_privacy(build_experiment(from_dict(change(DIGITS, keys))))


@pytest.mark.parametrize(
    ("rate", "noise", "steps", "epsilons"),
    [(0.01, 1, 1000, [2.10, 1.83]), (0.01, 1, 100, [1.21, 0.72]), (0.001, 0.8, 1000, [1.16, 0.30])],
)
def test_the_guides_table_of_accountants(rate, noise, steps, epsilons):
    keys = private("central", noise=noise) | {"rounds": steps, "strategy.normalise": "population"}
    keys["participation.probabilities"] = rate
    assert [round(predict(keys | accountant)["epsilon"], 2) for accountant in ({}, PLD)] == epsilons


def test_the_guides_comparison_of_samplings():
    keys = private("central", noise=1) | {"rounds": 100, "data.clients": 100, "strategy.normalise": "population"}
    bernoulli = keys | {"participation.probabilities": 0.1}
    assert [round(predict(bernoulli | accountant)["epsilon"], 1) for accountant in ({}, PLD)] == [7.9, 7.1]
    assert round(predict(bernoulli | {"privacy.noise": 0.5})["epsilon"], 1) == 35.2
    uniform = predict(keys | PLD | {"participation": {"kind": "uniform", "size": 10}})
    assert (round(uniform["epsilon"], 1), uniform["accountant"]) == (83.9, "rdp")
    assert "fixed size" in describe_guarantee(uniform)["accountant"]


def test_a_local_run_reports_the_exact_gaussian_epsilon(run):
    result = run(QUADRATIC, private("local", noise=10.0) | PLD)
    for reported, trainings in zip(read_two_epsilons(result), (4, 3), strict=True):
        assert 1 <= reported / compute_exact_epsilon(2 * trainings**0.5 / 10) < 1.002
    assert result.summary["privacy"]["accountant"] == "pld"


@pytest.mark.parametrize("delta", [1e-3, 1e-14])
def test_it_is_never_below_the_exact_gaussian_epsilon(delta):
    generator = np.random.default_rng(0)
    multipliers, uses = 10 ** generator.uniform(-1.3, 2, 25), 10 ** generator.uniform(0, 3, 25)
    exact = [compute_exact_epsilon(mu, delta) for mu in np.sqrt(uses) / multipliers]
    ratios = PldMechanisms(np.ones(25), multipliers).compute_epsilons(uses, delta) / exact
    assert 1 <= ratios.min() <= ratios.max() < 1.002


def test_the_grid_lies_between_the_library_and_the_renyi_bound(monkeypatch):
    monkeypatch.setattr(pld, "GRID_MECHANISMS", 3)
    monkeypatch.setattr(pld, "GRID_POINTS_PER_DECADE", 100)
    generator = np.random.default_rng(0)
    rates, noises = generator.uniform(0.05, 0.053, 6), generator.uniform(1.3, 1.35, 6)
    uses = generator.integers(1, 200, 6)
    epsilons = PldMechanisms(rates, noises).compute_epsilons(uses, 1e-5)
    assert (epsilons >= [*map(compute_with_library, rates, noises, uses)]).all()
    assert (epsilons < Mechanisms(rates, noises).compute_epsilons(uses, 1e-5)).all()


@pytest.mark.parametrize(("uses", "delta"), [(10, 1e-13), (1e9, 1e-5), (101, 1e-10), (20_000, 1e-8)])
def test_beyond_its_limits_it_uses_the_renyi_bound_and_says_so(uses, delta):
    mechanism, uses = (np.array([0.1]), np.ones(1)), np.array([uses])
    tight = PldMechanisms(*mechanism)
    assert tight.compute_epsilons(uses, delta) == Mechanisms(*mechanism).compute_epsilons(uses, delta)
    assert "accountant_note" in tight.describe_accountant(uses, delta)


def compute_true_delta(rate, noise, steps, epsilon):
    """Invert the moment generating function of the privacy loss along a line through its saddle point."""
    x = np.linspace(-16 * noise, 16 * noise + 40, 4001)
    losses = np.log1p(rate * np.expm1((2 * x - 1) / (2 * noise**2)))
    log_mass = losses - x**2 / (2 * noise**2)
    log_mass -= logsumexp(log_mass)

    def compute_log_integrand(z):
        return steps * logsumexp(np.outer(z, losses) + log_mass, axis=1) - epsilon * z - np.log(z * (z + 1))

    orders = np.geomspace(0.1, 30, 100)
    saddle = orders[compute_log_integrand(orders).argmin()]
    heights = np.linspace(0, 8 * saddle, 400)
    values = np.exp(compute_log_integrand(saddle + 1j * heights)).real
    return (values.sum() - values[0] / 2) * heights[1] / np.pi


@pytest.mark.parametrize(
    ("rate", "noise", "steps", "delta", "is_tight"),
    [(0.01, 2, 1e6, 1e-10, False), (0.01, 2, 1e6, 1e-6, True), (0.02, 2, 1e4, 1e-8, True), (0.3, 4, 100, 1e-10, True)],
)
def test_it_is_never_below_the_true_epsilon_with_sampling(rate, noise, steps, delta, is_tight):
    (epsilon,) = PldMechanisms(np.array([rate]), np.array([noise], float)).compute_epsilons(np.array([steps]), delta)
    assert 0.5 * is_tight < compute_true_delta(rate, noise, steps, epsilon) / delta <= 1


@pytest.mark.parametrize("noise", ["auto", 1.15])
def test_the_noise_and_the_limits_allow_for_rounding(noise, monkeypatch, caplog):
    keys = private("dp_sgd", noise=noise, budget=3, delta=1e-10) | PLD
    keys |= {"data.clients": 2, "rounds": 300, "client.batch_size": 16, "participation": {"kind": "full"}}
    scenario = from_dict(change(DIGITS, keys))

    def plan(experiment):
        cohorts = [experiment.process.cohort(round).tolist() for round in range(1, 301)]
        return experiment.scenario.privacy.get_noise(0), cohorts

    with monkeypatch.context() as patch:
        patch.setattr(pld, "MIN_DELTA_PER_USE", 1e-30)
        planned = plan(build_experiment(scenario))
    new = build_experiment(scenario)
    assert plan(new) != planned
    assert predict_privacy(new)["epsilon"] <= 3
    assert not caplog.records


def test_a_budget_buys_the_most_trainings_that_fit():
    mechanisms = PldMechanisms(np.array([0.05, 1.0, 1.0]), np.array([1.0, 9.0, 0.1]))
    sampled, plain, none = mechanisms.count_affordable(np.array([5, 1, 1]), 3.0, 1e-5)
    assert compute_with_library(0.05, 1.0, 5 * sampled) <= 3 < compute_with_library(0.05, 1.0, 5 * sampled + 5)
    assert compute_exact_epsilon(plain**0.5 / 9) <= 3 < compute_exact_epsilon((plain + 1) ** 0.5 / 9)
    assert none == 0


@pytest.mark.parametrize("kind", ["dp_sgd", "local"])
def test_automatic_noise_spends_the_budget_and_keeps_the_schedule(kind):
    two = {"data.clients": 2, "participation": QUADRATIC["participation"]}
    keys = two | private(kind, noise="auto", budget=2) | PLD
    experiment = build_experiment(from_dict(change(DIGITS, keys)))
    assert [len(experiment.process.cohort(round)) for round in range(1, 6)] == [1, 1, 2, 1, 2]
    summary = predict_privacy(experiment)
    assert 1.998 < summary["epsilon_mean"] <= summary["epsilon"] <= 2
    sigma = experiment.scenario.privacy.get_noise(0)
    rate = experiment.scenario.client.batch_size / experiment.data.num_examples[0]
    spent = compute_exact_epsilon(4 / sigma) if kind == "local" else compute_with_library(rate, sigma, 8)
    assert 1.99 < spent <= 2


@pytest.mark.full
def test_a_resumed_run_reports_the_same_epsilons(run):
    keys = private("dp_sgd", noise="auto", budget=8, planned_rounds=4) | PLD | {"checkpoint": {"every": 1}}
    run(DIGITS, keys | {"rounds": 2})
    pld.compute_epsilon.cache_clear()
    resumed = Result(fedsim.resume("run0", rounds=6))
    assert resumed.find_differences(run(DIGITS, keys | {"rounds": 6})) == []
    assert resumed.summary["final"]["dp_epsilon"] <= 8


@pytest.mark.parametrize("installed", [None, "0.0.2"])
def test_a_missing_or_old_library_is_reported_before_training(monkeypatch, installed):
    version = metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: installed or version(name.replace("dp-", "missing-")))
    with pytest.raises(ScenarioError, match=r"privacy\.accountant.*fedsim-lab\[privacy\]"):
        from_dict(change(DIGITS, private("local") | PLD))
