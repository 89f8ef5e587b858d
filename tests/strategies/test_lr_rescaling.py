"""Stored updates are rescaled to the current learning rate, and H stays their sum."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from fedsim.core import Rule
from fedsim.server.strategy import RuleStrategy
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedvarp import FedVARP
from fedsim.strategies.mifa import MIFA

from .scripted import ScriptedGrid, advance, population, run_round

N, D = 5, 3
P = (1.0, 0.3, 0.5, 0.9, 0.2)
COHORTS = [[0, 1, 4], [], [2], [0, 3, 4], [1, 2], [0, 2, 4], [0, 1, 2, 3, 4], [3]]
RULES: list[Rule] = [MIFA(), FedVARP(), FedVARP(normalise="inverse_probability"), FedStale(beta=0.5)]
each_rule = pytest.mark.parametrize("rule", RULES, ids=["mifa", "fedvarp", "fedvarp-ip", "fedstale"])


def falling(round: int) -> float:
    return 0.5 * 0.7 ** (round - 1)


def noise(round: int, client: int) -> Any:
    return np.random.Generator(np.random.Philox(key=[round, client])).normal(size=D)


def start_strategy(rule: Rule, rates: Callable[[int], float] | None) -> tuple[RuleStrategy, ScriptedGrid]:
    strategy = RuleStrategy(
        rule, population(N, P), lambda r: np.array(COHORTS[r - 1], np.int64), 2, learning_rates=rates
    )
    strategy.initialize_state(np.zeros(D, np.float32))
    return strategy, ScriptedGrid(noise, D, 2)


@each_rule
def test_update_equals_its_coefficients_times_the_sent_deltas(rule: Rule) -> None:
    strategy, grid = start_strategy(rule, falling)
    sent = np.zeros((N, D))
    for round, clients in enumerate(COHORTS, start=1):
        outcome = run_round(strategy, grid, round)
        assert outcome.coefficients is not None
        assert outcome.coefficients.stale is not None
        assert outcome.update is not None
        deltas = np.array([noise(round, c) for c in clients], np.float32).reshape(-1, D)
        expected = outcome.coefficients.fresh @ deltas + outcome.coefficients.stale @ sent
        np.testing.assert_allclose(outcome.update, expected, atol=1e-13)
        sent[clients] = deltas


@each_rule
def test_running_mean_is_rescaled_to_the_current_learning_rate(rule: Rule) -> None:
    strategy, grid = start_strategy(rule, falling)
    advance(strategy, grid, range(1, len(COHORTS) + 1))
    assert strategy.state is not None
    last = len(COHORTS)
    sent = {client: max(r for r, clients in enumerate(COHORTS, start=1) if client in clients) for client in range(N)}
    used = [falling(last) / falling(made) * np.float64(np.float32(noise(made, c))) for c, made in sent.items()]
    np.testing.assert_allclose(strategy.state.rule.mean, np.mean(used, axis=0), rtol=1e-12)


@each_rule
def test_a_constant_rate_changes_no_result(rule: Rule) -> None:
    ends = []
    for rates in (None, lambda round: 0.1):
        strategy, grid = start_strategy(rule, rates)
        ends.append([p.tobytes() for p in advance(strategy, grid, range(1, len(COHORTS) + 1))])
    assert ends[0] == ends[1]


@each_rule
def test_stored_updates_have_no_effect_at_a_learning_rate_of_zero(rule: Rule) -> None:
    strategy, grid = start_strategy(rule, lambda round: 0.5 if round == 1 else 0.0)
    params = advance(strategy, grid, range(1, 3))  # Round 2 is empty.
    assert params[1].tolist() == params[0].tolist()
    assert np.isfinite(params).all()


def test_fedstale_with_beta_one_equals_fedvarp_under_the_same_rescaling() -> None:
    ends = []
    for rule in (FedStale(beta=1.0), FedVARP(normalise="inverse_probability")):
        strategy, grid = start_strategy(rule, falling)
        ends.append([p.tobytes() for p in advance(strategy, grid, range(1, len(COHORTS) + 1))])
    assert ends[0] == ends[1]


def test_update_is_linear_in_beta_above_one() -> None:
    ends = {}
    for beta in (0.0, 1.0, 2.0):
        strategy, grid = start_strategy(FedStale(beta=beta), None)
        advance(strategy, grid, range(1, 4))
        update = run_round(strategy, grid, 4).update
        assert update is not None
        ends[beta] = update
    np.testing.assert_allclose(ends[2.0], 2 * ends[1.0] - ends[0.0], atol=1e-12)
