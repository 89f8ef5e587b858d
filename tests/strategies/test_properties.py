"""The properties that every built-in strategy must have."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields, is_dataclass, replace
from itertools import product
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import numpy as np
import pytest
from annotated_types import Ge, Le

from fedsim.core import Cohort, Population, Rule
from fedsim.core.state_serialization import flatten_state, restore_state
from fedsim.core.update_coefficients import compute_client_update_coefficients
from fedsim.optimizers.server import Adam
from fedsim.optimizers.server import get_catalog as transforms
from fedsim.optimizers.server.amplify import Amplify
from fedsim.strategies import get_catalog
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedsteer import FedSteer
from fedsim.strategies.fedvarp import FedVARP
from fedsim.strategies.robust import RobustRule

from .cases import mark_full_except
from .scripted import advance, population, run_round, run_scripted

N, D = 5, 7
P = (1.0, 0.3, 0.5, 0.9, 0.2)
A = (0.1, 0.2, 0.3, 0.15, 0.25)
COHORTS = [[0, 1, 4], [], [2], [0, 3, 4], [1, 2], [0, 1, 2, 3, 4]]
RULES = {
    name: cls() for name, cls in get_catalog().items() if issubclass(cls, Rule) and not issubclass(cls, RobustRule)
}
"""The robust rules have their own tests."""
PROXIMAL = {"fedprox"}
"""Rules that change the updates that clients send."""
FORMS: dict[str, Rule] = {
    **RULES,
    "fedavg-population": FedAvg(normalise="population"),
    "fedavg-ip": FedAvg(normalise="inverse_probability"),
    "fedavg-estimated": FedAvg(normalise="inverse_probability", probabilities="estimated"),
    "fedvarp-ip": FedVARP(normalise="inverse_probability"),
    "fedstale-auto": FedStale(beta="auto"),
    "fedstale-auto-0.1": FedStale(beta="auto", beta_max=0.1),
    "fedstale-per-client": FedStale(beta="per_client"),
    "fedsteer-2": FedSteer(core_size=2, refit="after"),
    "fedstale-skip": FedStale(on_empty="skip"),
    **{f"fedavg-{kind}": FedAvg(server_optimizer=made()) for kind, made in transforms().items() if made is not Amplify},
    "fedavg-amplify": FedAvg(server_optimizer=Amplify(period=2, factor=2.0)),
    "fedavg-decay": FedAvg(server_weight_decay=0.1),
    "fedstale-adam": FedStale(server_optimizer=Adam()),
}
LINEAR = {
    name: rule for name, rule in FORMS.items() if rule.linear and rule.get_correction() is None and name not in PROXIMAL
}
EXTRAPOLATING = {"fedexp", "fedacg", "qfedavg", "focus"}
"""Rules whose steps are longer or shorter than FedAvg's even with full participation."""
each_form = pytest.mark.parametrize("rule", FORMS.values(), ids=FORMS.keys())
some_forms = pytest.mark.parametrize(
    "rule", mark_full_except(FORMS, "fedavg", "fedstale-auto", "fedsteer-2", "scaffold")
)
each_linear_form = pytest.mark.parametrize("rule", LINEAR.values(), ids=LINEAR.keys())


def noise(round: int, client: int) -> Any:
    return np.random.Generator(np.random.Philox(key=[round, client])).normal(size=D)


def build_population(weights: Any = None) -> Population:
    return population(N, P, weights)


@each_form
def test_same_inputs_give_identical_results_and_inputs_stay_untouched(rule: Rule) -> None:
    state = rule.start(np.ones(D, np.float32), build_population())
    cohort = Cohort(1, np.array([0, 2]))
    asked = rule.ask(state, cohort)
    vectors = {one.of: np.arange(2.0 * D).reshape(2, D) for one in asked.values()}
    sums = {name: one.compute(cohort.clients, vectors, {"delta": np.ones((N, D))}) for name, one in asked.items()}
    before = copy.deepcopy((flatten_state(state), sums))
    one, other = rule.step(state, cohort, sums), rule.step(state, cohort, sums)
    for left, right in zip(flatten_state(one).items(), flatten_state(other).items(), strict=True):
        assert left[0] == right[0]
        assert left[1].tobytes() == right[1].tobytes()
    assert {k: v.tobytes() for k, v in flatten_state(state).items()} == {k: v.tobytes() for k, v in before[0].items()}
    assert all(np.array_equal(sums[k], before[1][k]) for k in sums)


@some_forms
def test_parameters_keep_their_shape_and_type_and_stay_finite_with_empty_cohorts(rule: Rule) -> None:
    params, _, _ = run_scripted(rule, build_population(), COHORTS, noise, size=D)
    assert all(p.shape == (D,) and p.dtype == np.float32 and np.isfinite(p).all() for p in params)


@some_forms
def test_the_order_of_replies_changes_nothing(rule: Rule) -> None:
    straight, _, _ = run_scripted(rule, build_population(), COHORTS, noise, size=D, nodes=3)
    backwards, _, _ = run_scripted(
        rule, build_population(), COHORTS, noise, size=D, nodes=3, order=lambda replies: replies[::-1]
    )
    assert [p.tobytes() for p in straight] == [p.tobytes() for p in backwards]


@each_form
def test_restored_state_continues_with_identical_results(rule: Rule) -> None:
    whole, _, _ = run_scripted(rule, build_population(), COHORTS, noise, size=D)
    first, strategy, grid = run_scripted(rule, build_population(), COHORTS[:3], noise, size=D)
    assert strategy.state is not None
    saved = {name: array.copy() for name, array in flatten_state(strategy.state).items()}
    fresh = copy.copy(strategy)
    fresh.state = restore_state(fresh.initialize_state(np.zeros(D, np.float32)), saved)
    fresh.participation = lambda round: np.array(COHORTS[round - 1], np.int64)
    rest = advance(fresh, grid, range(4, len(COHORTS) + 1))
    assert [p.tobytes() for p in (*first, *rest)] == [p.tobytes() for p in whole]


@each_linear_form
@pytest.mark.parametrize("weights", mark_full_except({"uniform": None, "examples": A}, "examples"))
def test_linear_rule_moves_the_model_by_its_coefficients(rule: Rule, weights: Any) -> None:
    if list(replace(rule, weights="examples").find_problems()):
        weights = None  # This rule supports only uniform weights.
    crowd = build_population(weights)
    plain = replace(rule, server_optimizer=None)
    _, strategy, grid = run_scripted(plain, crowd, [[]], noise, size=D)
    memories = np.zeros((N, D))
    for number, clients in enumerate(COHORTS, start=2):
        strategy.participation = lambda round, clients=clients: np.array(clients, np.int64)
        outcome = run_round(strategy, grid, number)
        used = compute_client_update_coefficients(plain, outcome.previous_rule_state, outcome.cohort, crowd.weights)
        deltas = np.array([noise(number, c) for c in clients], np.float32).reshape(-1, D)
        expected = used.fresh @ deltas
        if used.stale is not None:
            expected = expected + used.stale @ memories
        np.testing.assert_allclose(outcome.update if outcome.update is not None else np.zeros(D), expected, atol=1e-12)
        if plain.stores_updates and clients:
            memories[clients] = deltas


@each_linear_form
def test_coefficients_do_not_depend_on_the_model_size(rule: Rule) -> None:
    cohort = Cohort(1, np.array([0, 2]))
    short, long = (
        compute_client_update_coefficients(
            rule, rule.start(np.zeros(size, np.float32), build_population(A)), cohort, build_population(A).weights
        )
        for size in (0, 100)
    )
    assert short.fresh.tobytes() == long.fresh.tobytes()
    assert (short.stale is None) == (long.stale is None) == (not rule.stores_updates)


ALL = [[0, 1, 2, 3, 4]]


LIKE_FEDAVG = {
    name: rule
    for name, rule in RULES.items()
    if getattr(rule.get_correction(), "linear", True)
    and name not in EXTRAPOLATING | PROXIMAL | {"fedasync"}  # FedAsync moves only by the share `mixing`.
    and rule.server_optimizer is None
}


@pytest.mark.parametrize("rule", LIKE_FEDAVG.values(), ids=LIKE_FEDAVG.keys())
def test_full_participation_equals_fedavg(rule: Rule) -> None:
    crowd = population(N, [1.0] * N)
    reference, _, _ = run_scripted(FedAvg(), crowd, ALL * 4, noise, size=D)
    params, _, _ = run_scripted(rule, crowd, ALL * 4, noise, size=D)
    np.testing.assert_allclose(params, reference, rtol=0, atol=1e-6)


def test_fedstale_with_beta_zero_equals_fedavg() -> None:
    one, _, _ = run_scripted(FedStale(beta=0.0), build_population(A), COHORTS, noise, size=D)
    other, _, _ = run_scripted(FedAvg(normalise="inverse_probability"), build_population(A), COHORTS, noise, size=D)
    assert [p.tobytes() for p in one] == [p.tobytes() for p in other]


def test_fedstale_with_beta_one_equals_fedvarp() -> None:
    one, _, _ = run_scripted(FedStale(beta=1.0), build_population(A), COHORTS, noise, size=D)
    other, _, _ = run_scripted(FedVARP(normalise="inverse_probability"), build_population(A), COHORTS, noise, size=D)
    assert [p.tobytes() for p in one] == [p.tobytes() for p in other]


def test_the_two_forms_of_fedvarp_agree_at_a_fixed_cohort_size_and_equal_probabilities() -> None:
    crowd = population(4, [0.5] * 4)
    cohorts = [[0, 1], [2, 3], [0, 3], [1, 2], [0, 2]]
    one, _, _ = run_scripted(FedVARP(), crowd, cohorts, noise, size=D)
    other, _, _ = run_scripted(FedVARP(normalise="inverse_probability"), crowd, cohorts, noise, size=D)
    np.testing.assert_allclose(one, other, rtol=0, atol=1e-6)


def test_fedau_with_cutoff_one_equals_fedavg_over_the_population() -> None:
    one, _, _ = run_scripted(FedAU(cutoff=1), build_population(), COHORTS, noise, size=D)
    other, _, _ = run_scripted(FedAvg(normalise="population"), build_population(), COHORTS, noise, size=D)
    assert [p.tobytes() for p in one] == [p.tobytes() for p in other]


def test_fedau_weights_stay_one_at_full_participation() -> None:
    _, strategy, _ = run_scripted(FedAU(), build_population(), ALL * 5, noise, size=D)
    assert strategy.state is not None
    assert strategy.state.rule.weight.tolist() == [1.0] * N


def test_one_step_is_linear_in_beta() -> None:
    at = {}
    for beta in (0.0, 0.5, 1.0):
        params, _, _ = run_scripted(FedStale(beta=beta), build_population(), [ALL[0]], noise, size=D)
        second, _, _ = run_scripted(FedStale(beta=beta), build_population(), [ALL[0], [1, 2]], noise, size=D)
        at[beta] = second[1].astype(np.float64) - params[0]
    np.testing.assert_allclose(at[0.5], 0.5 * (at[0.0] + at[1.0]), atol=1e-6)


def test_the_first_round_does_not_depend_on_beta() -> None:
    first = {
        beta: run_scripted(FedStale(beta=beta), build_population(), [[0, 2]], noise, size=D)[0][0].tobytes()
        for beta in (0.0, 0.4, 1.0)
    }
    assert len(set(first.values())) == 1


def test_stored_update_of_an_always_present_client_cancels() -> None:
    rule = FedStale(beta=1.0)
    state = rule.start(np.zeros(1, np.float32), build_population())
    used = compute_client_update_coefficients(rule, state, Cohort(2, np.array([0, 1])), build_population().weights)
    assert used.stale is not None
    assert used.stale[0] == 0.0


TRIED = (0, 0.25, 0.5, 0.75, 1, 2, 3)


def kinds(hint: Any, bounds: tuple[Any, ...] = ()) -> Iterator[tuple[Any, tuple[Any, ...]]]:
    """Yield the types that a hint allows, each with its bounds."""
    if get_origin(hint) is Annotated:
        yield from kinds(hint.__origin__, (*bounds, *hint.__metadata__))
    elif get_origin(hint) in (Union, UnionType):
        for member in get_args(hint):
            yield from kinds(member, bounds)
    else:
        yield hint, bounds


def within(value: float, bound: Any) -> bool:
    low, high = getattr(bound, "ge", -np.inf), getattr(bound, "le", np.inf)
    return bool(low <= value <= high and getattr(bound, "gt", -np.inf) < value < getattr(bound, "lt", np.inf))


def vary_options(config: Any) -> Iterator[tuple[str, Any]]:
    """Yield a config with one numeric option moved within its bounds, by the option's name; nested ones too."""
    hints = get_type_hints(type(config), include_extras=True)
    for option in fields(config):
        value = getattr(config, option.name)
        for kind, bounds in kinds(hints[option.name]):
            others = [kind(other) for other in TRIED if other == kind(other)] if kind in (int, float) else []
            for other in others:
                if other != value and all(within(other, bound) for bound in bounds):
                    yield option.name, replace(config, **{option.name: other})
        if is_dataclass(value):
            for name, inner in vary_options(value):
                yield f"{option.name}.{name}", replace(config, **{option.name: inner})


def find_unused_options(forms: Iterable[Rule]) -> set[str]:
    """Return the numeric options that move the result of none of these forms of a rule."""
    options, alive, forms = set(), set(), list(forms)
    # `cutoff` acts only on estimated probabilities.
    for rule in forms + [replace(rule, probabilities="estimated") for rule in forms if hasattr(rule, "probabilities")]:
        reference, _, _ = run_scripted(rule, build_population(), COHORTS, noise, size=D)
        for name, other in vary_options(rule):
            options.add(name)
            if name not in alive:
                params, _, _ = run_scripted(other, build_population(), COHORTS, noise, size=D)
                alive |= {name} if params[-1].tobytes() != reference[-1].tobytes() else set()
    assert "server_lr" in options
    return options - alive


INACTIVE_OPTIONS = {"server_noise", "dp_delta", "staleness.exponent", "server_optimizer.shrink"}
"""Options that have no effect in synchronous rounds on a vector. Their own tests check them."""


# Scripted clients take no local steps. The traces in `local_methods` check the options of these hooks.
# The options of `auto` are FedStale-recent's.
SCRIPTABLE = {
    name: type(rule)
    for name, rule in RULES.items()
    if not hasattr(rule, "hook_class") and name not in ("auto", "fedcm")
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", mark_full_except(SCRIPTABLE, "fedstale", "fedau"))
def test_every_numeric_option_changes_the_result(kind: type[Rule]) -> None:
    assert find_unused_options(rule for rule in FORMS.values() if type(rule) is kind) - INACTIVE_OPTIONS == set()


@dataclass(frozen=True, kw_only=True)
class Careless(FedAvg):
    """FedAvg with an option that has no effect."""

    trim: Annotated[float, Ge(0), Le(1)] = 0.1


@pytest.mark.slow
def test_unused_option_is_detected() -> None:
    assert find_unused_options([Careless(normalise="inverse_probability")]) - INACTIVE_OPTIONS == {"trim"}


# --- exact enumeration of all 2^N cohorts: nothing sampled --------------------------------------------------------

UNBIASED: dict[str, Rule] = {
    "fedavg-ip": FedAvg(normalise="inverse_probability"),
    "fedstale-0.3": FedStale(beta=0.3),
    "fedstale-1": FedStale(beta=1.0),
    "fedvarp-ip": FedVARP(normalise="inverse_probability"),
}


@pytest.mark.parametrize("rule", UNBIASED.values(), ids=UNBIASED.keys())
def test_mean_and_variance_over_all_cohorts_equal_the_formulas(rule: Rule) -> None:
    p, a = np.array(P), np.array(A)
    deltas = np.array([noise(9, c) for c in range(N)])
    memories = np.array([noise(8, c) for c in range(N)])
    crowd = population(N, P, A)
    state = rule.start(np.zeros(D, np.float32), crowd)
    beta = getattr(rule, "beta", 1.0 if isinstance(rule, FedVARP) else 0.0)
    if rule.stores_updates:
        state = replace(state, mean=a @ memories)
    mean, square = np.zeros(D), 0.0
    for present in product([0, 1], repeat=N):
        clients = np.flatnonzero(present)
        probability = float(np.prod(np.where(present, p, 1 - p)))
        cohort = Cohort(3, clients)
        sums = {
            name: asked.fresh @ deltas[clients] + (0 if asked.stale is None else asked.stale @ memories[clients])
            for name, asked in rule.ask(state, cohort).items()
        }
        _, update = rule.step(state, cohort, sums)
        update_or_zero = np.zeros(D) if update is None else update
        mean += probability * update_or_zero
        square += probability * float(update_or_zero @ update_or_zero)
    target = a @ deltas
    np.testing.assert_allclose(mean, target, rtol=0, atol=1e-12)
    corrected = deltas - beta * memories
    formula = float(np.sum(a**2 * (1 - p) / p * np.sum(corrected**2, axis=1)))
    assert square - float(mean @ mean) == pytest.approx(formula, abs=1e-12, rel=1e-12)


def test_fedstale_uses_the_mean_from_before_the_round() -> None:
    # with p < 1, H updated before it is used changes the update: the rule must use the old one
    rule = FedStale(beta=1.0)
    crowd = population(2, (0.5, 0.5))
    state = replace(rule.start(np.zeros(1, np.float32), crowd), mean=np.array([4.0]))
    _, update = rule.step(state, Cohort(2, np.array([0])), {"update": np.array([1.0]), "innovation": np.array([8.0])})
    assert update is not None
    assert update.tolist() == [5.0]
