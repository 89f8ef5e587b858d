"""The probe: a Monte Carlo estimate of the bias and variance of the server's update.

In a probe round every client computes its delta at the current model, on its host, without applying it. Then M cohorts
are drawn with independent seeds. For each cohort the probe forms the update v of this run's strategy, and that of every
other built-in rule given the same history. These compared rules never change the model. They have the same cohorts and
stored updates h_i, and their default options. Updates are taken before any server optimizer. With the clients'
objective weights a_i, the update under full participation is g = sum_i a_i delta_i, and:

    bias^2 = ||E v - g||^2          variance = E ||v - E v||^2

The variance is estimated with denominator M - 1, and variance / M is subtracted from the squared bias. If clients take
part independently and a client's contribution does not depend on the other participants, both also have a closed form:
v = sum_i s_i h_i + X_i (c_i delta_i + t_i h_i) with X_i ~ Bernoulli(p_i) gives
E v = sum_i s_i h_i + p_i (c_i delta_i + t_i h_i) and variance sum_i p_i (1 - p_i) ||c_i delta_i + t_i h_i||^2.

The round's actual update has the *error* ||v - g||^2, which needs no draws.

Privacy noise N(0, s^2 I) is drawn again for every cohort and passed through the rule's step, so the variance of the
run's own strategy includes it. The closed form, for a step that uses the sum unchanged, adds d s^2.

Under a buffered server the M cohorts are the next M buffers of the schedule, each with the staleness of its updates.
The deltas are still those at the current model. The estimate therefore shows what the clients' speeds and the staleness
weights do to the update. `BiasVarianceProbe.measure_staleness_error` separately reports the error from
training on an old model.

With LoRA adapters, bias and variance are those of the product s B A (`fedsim.server.lora_probe`). The values for the
factors are reported beside them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, Field, asdict, dataclass, fields, replace
from functools import cache, partial
from typing import Any, Literal, Protocol, get_args, get_origin, get_type_hints

import numpy as np

from fedsim.backends.grid import NodeGrid
from fedsim.clients.update_random_projection import RandomProjection
from fedsim.core import Cohort, Correction, EnvironmentInfo, Layout, Population, Rule, ScenarioError, rng
from fedsim.core.aggregation_requests import DELTA, Vector, group_clients_by_node
from fedsim.core.config.explicit_keys import list_implied_keys
from fedsim.core.config.serialization import format_option_value_for_label
from fedsim.core.contracts import Ids, Parameters, RuleState
from fedsim.core.strategy_traits import read_traits
from fedsim.core.update_coefficients import (
    ClientUpdateCoefficients,
    compute_client_update_coefficients,
    start_without_updates,
)
from fedsim.models.lora.factors import AdapterLayout
from fedsim.participation.buffered.arrival_schedule import UpdateArrivalSchedule
from fedsim.participation.buffered.schedule_lookahead import AsyncCohortLookahead
from fedsim.participation.cohort_resampling import get_probabilities_if_clients_independent, make_cohort_sampler
from fedsim.participation.devices import invite_more
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.participation.simulator import ParticipationSimulator
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import PluginConfig, copy_value_if_passed_to_plugin
from fedsim.privacy.noise import GaussianSumNoise
from fedsim.scenario import Scenario
from fedsim.scenario.checks.probe import ADAPTS_TO_UPDATES, requests_dot_products
from fedsim.server import privacy
from fedsim.server.base import ServerState
from fedsim.server.held_out_clients import renumber_cohort, renumber_options
from fedsim.server.lora_probe import LoraUpdateDistanceMeasure, embed_lora_updates_as_vectors, zero_frozen_lora_factor
from fedsim.strategies import get_catalog
from fedsim.strategies.fedstale_recent import FedStaleRecent
from fedsim.strategies.focus import Focus
from fedsim.strategies.shorthands.base import FedAvgVariant

OWN_STRATEGY_TAG = "this"
"""The suffix of the bias and variance metrics of the run's own strategy, as in `probe_variance.this`."""


def list_strategies_probed_by_default(
    numbers: Mapping[str, Sequence[float]], *, buffered: bool = False
) -> dict[str, Rule]:
    """Return the aggregation rules whose bias and variance are measured by default.

    These are the built-in rules that are linear in the clients' updates. A rule can appear several times with different
    options. The result maps a label, which appears in the names of the rule's metrics, to the rule.

    Parameters
    ----------
    numbers : the values to try for numeric options instead of their defaults, such as {"beta": [0.2, 0.8]}.
    buffered : whether to include the rules for an asynchronous server.
    """
    rules: dict[str, Rule] = {}
    for name, rule in get_catalog().items():
        if issubclass(rule, FedAvgVariant):  # It aggregates like fedavg, which is already in the family.
            continue
        if issubclass(rule, FedStaleRecent):  # A further member would change the metrics of existing scenarios.
            continue
        if rule is Focus:  # Its clients send other updates than those that all probed rules share.
            continue
        if not issubclass(rule, Rule) or not rule.linear or any(map(_is_required_rule_option, fields(rule))):
            continue
        if rule.asynchronous and not buffered:
            continue
        if rule().get_correction() is None:  # A correction changes the clients' updates, but all rules must share them.
            rules |= _build_rule_option_variants(name, rule, numbers)
    return rules


def select_probed_rules(
    chosen: Sequence[Any] | None, betas: Sequence[float], population: Population, *, buffered: bool = False
) -> dict[str, Rule]:
    """Return the aggregation rules whose bias and variance are measured: `chosen`, or by default the built-in ones.

    The result maps a label, which appears in the names of the rule's metrics, to the rule.

    Raises
    ------
    ScenarioError : a chosen strategy needs participation probabilities, and these are unknown.
    """
    has_probabilities = population.probabilities is not None
    if chosen is None:
        rules = list_strategies_probed_by_default({"beta": betas}, buffered=buffered)
        return {tag: rule for tag, rule in rules.items() if has_probabilities or not rule.needs_probabilities()}
    selected: dict[str, Rule] = {}
    for tag, rule in zip(build_strategy_labels(chosen), chosen, strict=True):
        if rule.needs_probabilities() and not has_probabilities:
            raise ScenarioError(
                f"probe.family: {rule.name} needs the participation probabilities, which are unknown for this "
                "participation process; remove this strategy from `probe.family`"
            )
        selected[tag] = replace(rule, server_optimizer=None)
    return selected


def build_strategy_labels(rules: Sequence[Any]) -> list[str]:
    """Return a unique label for each strategy: its name, followed by the options that are not at their default.

    >>> from fedsim.strategies.fedstale import FedStale
    >>> changed = FedStale(probabilities=(0.5,) * 60, on_empty="skip")
    >>> build_strategy_labels([FedStale(), FedStale(beta=0.0), changed, FedStale()])
    ['fedstale', 'fedstale_0', 'fedstale_60-values_skip', 'fedstale-2']
    """
    tags: list[str] = []
    for rule in rules:
        unnamed = {"name", *list_implied_keys(rule)}
        options = [option for option in fields(rule) if option.init and option.name not in unnamed]
        values = (getattr(rule, option.name) for option in options)
        defaults = map(_get_rule_option_default, options)
        parts = (
            re.findall(r"[\w.+-]+", format_option_value_for_label(value))
            for value, default in zip(values, defaults, strict=True)
            if value != default
        )
        tag = "_".join((str(rule.name), *map("-".join, parts)))
        count = sum(before.rpartition("-")[0] == tag or before == tag for before in tags)
        tags.append(f"{tag}-{count + 1}" if count else tag)
    return tags


def _get_rule_option_default(option: Field[Any]) -> Any:
    return option.default if option.default_factory is MISSING else option.default_factory()


def _build_rule_option_variants(name: str, rule: type[Any], numbers: Mapping[str, Sequence[float]]) -> dict[str, Rule]:
    hints = get_type_hints(rule)
    forms = rule.variant_options
    variants = {} if any(option in numbers for option in forms) else {name: rule()}
    for option in forms:
        choices = get_args(hints[option]) if get_origin(hints[option]) is Literal else ()
        variants |= {f"{name}_{value:g}": rule(**{option: value}) for value in numbers.get(option, ())}
        variants |= {
            f"{name}_{choice}": rule(**{option: choice}) for choice in choices if choice != getattr(rule, option)
        }
    return variants


def _is_required_rule_option(option: Field[Any]) -> bool:
    return option.default is MISSING and option.default_factory is MISSING


@dataclass(frozen=True)
class ProbeEstimate:
    """The estimated squared bias and variance of one strategy's model update in one round.

    Attributes
    ----------
    bias2, variance : the Monte Carlo estimates.
    error : the standard error of `variance`.
    bias2_exact, variance_exact : the exact values, if they have a closed form.
    factor_bias2, factor_variance : with LoRA, the values for the factors B and A instead of their product.
    """

    bias2: float
    variance: float
    error: float
    bias2_exact: float | None = None
    variance_exact: float | None = None
    factor_bias2: float | None = None
    factor_variance: float | None = None

    def with_lora_factor_bias_and_variance(self, factors: ProbeEstimate) -> ProbeEstimate:
        """Return a copy of an update's bias and variance estimate, with the values for the LoRA factors added.

        With LoRA, the main estimate describes the change in the product B A. The added values describe the change in
        the factors B and A themselves. They are exact where possible, and otherwise Monte Carlo estimates.
        """
        if factors.bias2_exact is None:
            return replace(self, factor_bias2=factors.bias2, factor_variance=factors.variance)
        return replace(self, factor_bias2=factors.bias2_exact, factor_variance=factors.variance_exact)

    def to_dict(self) -> dict[str, float]:
        """Return the estimated bias and variance of a strategy's update as a dict, without the values that are None."""
        return {name: value for name, value in asdict(self).items() if value is not None}

    def to_metrics(self, tag: str) -> dict[str, float]:
        """Return the estimated bias and variance of a strategy's update as metrics, such as `probe_variance.fedavg`.

        `tag` is the strategy's label, which becomes the suffix of each metric's name.
        """
        return {f"probe_{name}.{tag}": value for name, value in self.to_dict().items()}


def combine_new_and_stored_updates(
    coefficients: ClientUpdateCoefficients, clients: Ids, fresh: Vector, stale: Vector
) -> Vector:
    """Return the server's update as a weighted sum of the participants' new updates and all clients' stored updates.

    `fresh` and `stale` hold the new and the stored updates, with one row for each client of the run.
    """
    update = coefficients.fresh @ fresh[clients]
    return update if coefficients.stale is None else update + coefficients.stale @ stale


def compute_nonlinear_rule_update(
    rule: Rule,
    state: RuleState,
    cohort: Cohort,
    fresh: Vector,
    stale: Vector,
    correction: tuple[Correction, Any] | None = None,
) -> Vector:
    """Return the server's update under a nonlinear aggregation rule, by running the rule on the given participants.

    Parameters
    ----------
    fresh, stale : (N, d) the new and the stored updates of all clients.
    correction : a client drift correction and its state, if that correction also changes the server's update.
    """
    inputs = cohort.clients, {DELTA: fresh[cohort.clients]}, {DELTA: stale}
    sums = {name: request.compute(*inputs) for name, request in rule.ask(state, cohort).items()}
    _, update = rule.step(state, cohort, sums)
    if correction is not None:
        method, method_state = correction
        sums = {name: request.compute(*inputs) for name, request in method.ask(method_state, cohort).items()}
        _, update = method.step(method_state, cohort, sums, copy_value_if_passed_to_plugin(method, update))
    return np.zeros(fresh.shape[1]) if update is None else update


class UpdateDistanceMeasure(Protocol):
    """The protocol for measuring squared distances between model updates, from which bias and variance are computed."""

    def compute_squared_norm(self, update: Vector) -> float:
        """Return the squared norm of a model update."""

    def compute_sample_distances(self, updates: Vector, target: Vector) -> tuple[float, Vector]:
        """Return the squared distances from the mean of sampled updates to the ideal update and to each sample."""

    def compute_exact_bias_and_variance(
        self, mean: Vector, contributions: Vector, p: Vector, target: Vector
    ) -> tuple[float, float]:
        """Return the exact squared bias and variance of the server's update when clients take part independently.

        Client i takes part (X_i = 1) with probability `p[i]`, and then adds `contributions[i]` to the update. So the
        update is mean + sum_i (X_i - p_i) contributions_i, where `mean` is its expectation. The bias is measured from
        `target`, the update under full participation.
        """


class _EuclideanUpdateDistances:
    """Measures plain Euclidean distances between update vectors."""

    def compute_squared_norm(self, update: Vector) -> float:
        return float(update @ update)

    def compute_sample_distances(self, updates: Vector, target: Vector) -> tuple[float, Vector]:
        mean = updates.mean(axis=0)
        return float(((mean - target) ** 2).sum()), ((updates - mean) ** 2).sum(axis=1)

    def compute_exact_bias_and_variance(
        self, mean: Vector, contributions: Vector, p: Vector, target: Vector
    ) -> tuple[float, float]:
        return float(((mean - target) ** 2).sum()), float((p * (1 - p)) @ (contributions**2).sum(axis=1))


EUCLIDEAN: UpdateDistanceMeasure = _EuclideanUpdateDistances()


def estimate_bias_and_variance(
    updates: Vector, target: Vector, distances: UpdateDistanceMeasure = EUCLIDEAN
) -> ProbeEstimate:
    """Estimate the squared bias and variance of sampled updates (one per row), given the ideal update `target`."""
    draws = len(updates)
    distance, squares = distances.compute_sample_distances(updates, target)
    squares = squares * draws / (draws - 1)  # Their mean is now the unbiased variance.
    variance = float(squares.mean())
    return ProbeEstimate(max(0.0, distance - variance / draws), variance, float(squares.std(ddof=1) / np.sqrt(draws)))


def compute_exact_bias_and_variance(
    get_coefficients: Callable[[Ids], ClientUpdateCoefficients],
    p: Vector,
    fresh: Vector,
    stale: Vector,
    target: Vector,
    distances: UpdateDistanceMeasure = EUCLIDEAN,
) -> tuple[float, float] | None:
    """Return the exact squared bias and variance of the server's update when clients take part independently.

    Return None if a client's aggregation weight depends on which other clients take part.

    Parameters
    ----------
    get_coefficients : maps the ids of the participants to the aggregation weights of the new and stored updates.
    p : (N,) the participation probabilities.
    fresh, stale : the clients' new and stored updates, one row per client.
    target : the update under full participation.
    distances : measures the distances between updates.
    """
    count = len(p)
    with_all = get_coefficients(np.arange(count))
    with_none = get_coefficients(np.zeros(0, np.int64))
    zeros = np.zeros(count)
    c = with_all.fresh
    s = zeros if with_none.stale is None else with_none.stale
    t = (zeros if with_all.stale is None else with_all.stale) - s
    # If a weight depends on the other participants, one of these two cohorts reveals it.
    for part in (np.arange(0, count, 2), np.arange(count // 2)):
        if 0 < len(part) < count:
            with_part = get_coefficients(part)
            present = np.isin(np.arange(count), part)
            expected = s + np.where(present, t, 0.0)
            stale_with_part = zeros if with_part.stale is None else with_part.stale
            if not (
                np.allclose(with_part.fresh, c[part], atol=1e-15) and np.allclose(stale_with_part, expected, atol=1e-15)
            ):
                return None
    contribution = c[:, None] * fresh + t[:, None] * stale
    return distances.compute_exact_bias_and_variance(s @ stale + p @ contribution, contribution, p, target)


@dataclass(frozen=True)
class ProbeResult:
    """The bias and variance of each probed strategy, and the squared norm of the full-participation update.

    `measure_error` gives the squared distance of a server's update from that one.
    """

    estimates: Mapping[str, ProbeEstimate]
    full_update_squared_norm: float
    measure_error: Callable[[Vector], float] | None = None

    def to_metrics(self) -> dict[str, float]:
        """Return the bias and variance of all probed strategies as metrics by name."""
        metrics = {
            name: value for tag, estimate in self.estimates.items() for name, value in estimate.to_metrics(tag).items()
        }
        return metrics | {"probe_full": self.full_update_squared_norm}


class BiasVarianceProbe:
    """Measures the bias and variance of the server's update, for the run's strategy and for other aggregation rules.

    The other rules are measured only for comparison, and never change the model. Their states are still updated in
    every round. The training loop holds these states, so that it can save them in a checkpoint.
    """

    def __init__(
        self,
        scenario: Scenario,
        info: EnvironmentInfo,
        population: Population,
        size: int,
        adapters: AdapterLayout | None = None,
        arrivals: UpdateArrivalSchedule | None = None,
        simulator: ParticipationSimulator | None = None,
    ) -> None:
        assert scenario.probe is not None
        assert isinstance(scenario.strategy, Rule)
        self.interval = scenario.probe.every
        self.num_draws = scenario.probe.draws
        self.rule: Rule = renumber_options(replace(scenario.strategy, server_optimizer=None), population)
        # Like a rule, the probe numbers only the clients that train.
        self.population = population.select_clients(population.training_clients)
        self._run_population = population
        self.projection = RandomProjection(info.seed, size)
        self.num_parameters = size
        self.adapters = adapters if adapters is not None and adapters.layer_names else None
        self._unprojected = RandomProjection(info.seed, size, exact=True)
        self.noise = privacy.build_server_noise(scenario, population)
        self.independent_probabilities: Vector | None = None
        self._lookahead = None if arrivals is None else AsyncCohortLookahead(arrivals, self.num_draws)
        participation = scenario.effective_participation
        if scenario.devices is not None and simulator is not None and simulator.clock is not None:
            participation, _ = invite_more(participation, scenario.devices, simulator.clock, info)
        held_out = draw_held_out_clients(scenario.evaluate.held_out, info.num_clients, scenario.effective_data_seed)
        self._sample_cohort = make_cohort_sampler(participation, info, scenario.faults, simulator, held_out)
        if arrivals is None and not (scenario.devices is not None and scenario.devices.can_drop_clients):
            probabilities = get_probabilities_if_clients_independent(participation, info)
            if probabilities is not None:
                success = 1.0 if scenario.faults is None else scenario.faults.success_probability
                self.independent_probabilities = probabilities[population.training_clients] * success
        self.has_explicit_rules = scenario.probe.family is not None
        rules = select_probed_rules(scenario.probe.family, scenario.probe.betas, population, buffered=bool(arrivals))
        self.compared_rules = {tag: renumber_options(rule, population) for tag, rule in rules.items()}

    def _draw_cohorts(self, round: int) -> list[Cohort]:
        if self._lookahead is not None:
            return self._lookahead.sample(round)
        return [Cohort(round, self._sample_cohort(round, draw)) for draw in range(self.num_draws)]

    def initialize_compared_rules(
        self, params: Parameters | None = None, layout: Layout | None = None
    ) -> dict[str, RuleState]:
        """Return the initial states of the compared rules. A plugin gets the model's `params` and `layout`."""
        states = {}
        for tag, rule in self.compared_rules.items():
            if params is None or layout is None or not isinstance(rule, PluginConfig):
                # The built-in rules compute their weights without a model.
                states[tag] = rule.start(np.zeros(0, np.float32), self.population)
                continue
            population = replace(self.population, layout=layout)
            states[tag] = start_without_updates(rule, params[: layout.size].copy(), population)
            if requests_dot_products(rule, states[tag]):
                raise ScenarioError(f"probe.family: {tag} {ADAPTS_TO_UPDATES}")
        return states

    def advance_compared_rule_states(
        self, compared_states: Mapping[str, RuleState], cohort: Cohort
    ) -> dict[str, RuleState]:
        """Update the states of the aggregation rules that are measured for comparison, given a round's participants.

        These rules do not train the model, but their bias and variance depend on which clients took part earlier.
        """
        advanced = {}
        cohort = renumber_cohort(cohort, self._run_population)
        for tag, rule in self._list_rules_to_compare(compared_states).items():
            sums = {name: np.zeros(0) for name in rule.ask(compared_states[tag], cohort)}
            advanced[tag], _ = rule.step(compared_states[tag], cohort, sums)
        return advanced

    def measure(
        self,
        grid: NodeGrid,
        params: Parameters,
        round: int,
        rule_state: RuleState,
        compared_states: Mapping[str, RuleState],
        scale: Vector | None = None,
        correction: Any = None,
    ) -> ProbeResult:
        """Measure the bias and variance of the update that the server would make in a round, before that round trains.

        Parameters
        ----------
        grid : the back end on which all clients compute their updates.
        params : the current global model.
        round : the number of the next round.
        rule_state, correction : the states of the run's aggregation rule and of its drift correction.
        compared_states : a dict with the states of the other rules that are measured for comparison.
        scale : (N,) the factors that rescale each client's stored update to the round's learning rate.
        """
        # All rules see the same cohorts, so that differences come from the rules alone.
        cohorts = cache(lambda: [renumber_cohort(one, self._run_population) for one in self._draw_cohorts(round)])
        if scale is not None:
            scale = scale[self._run_population.training_clients]
        compare = partial(
            self._estimate_bias_variance_per_rule, round, rule_state, compared_states, correction, cohorts, scale
        )
        adapters = self.adapters
        if adapters is None:
            return compare(
                *self._collect_projected_updates(grid, params, round, rule_state, correction, self.projection),
                self.projection,
            )
        # A projection of the factors would not give their product.
        rows = self._collect_projected_updates(grid, params, round, rule_state, correction, self._unprojected)
        fresh, stale = (zero_frozen_lora_factor(adapters, part, round) for part in rows)
        project = self.projection.apply
        factors = compare(project(fresh.astype(np.float32)), project(stale.astype(np.float32)), self.projection)
        if adapters.lora.updates_base_weights:
            embedded = embed_lora_updates_as_vectors(adapters, params, np.concatenate([fresh, stale]))
            model = compare(embedded[: len(fresh)], embedded[len(fresh) :], self._unprojected)
            # The server's update lacks what these methods add to the base weights.
            model = replace(model, measure_error=None)
        else:
            distances = LoraUpdateDistanceMeasure(adapters, params, self.rule.get_server_lr(round))
            model = compare(fresh, stale, self._unprojected, distances)
        estimates = {
            tag: estimate.with_lora_factor_bias_and_variance(factors.estimates[tag])
            for tag, estimate in model.estimates.items()
        }
        return replace(model, estimates=estimates)

    def measure_staleness_error(self, grid: NodeGrid, state: ServerState, buffer: Cohort) -> float:
        """Return the squared error in an asynchronous server's next mean update that comes from stale client models.

        This is ||mean_S (delta_i(x_s) - delta_i(x))||^2, where S is the set of updates in the server's buffer. Each
        client trains twice on the same batches: from the old global model x_s that it received, and from the current
        global model x.
        """
        assert state.in_flight is not None, "only a buffered server has delays"
        buffer = renumber_cohort(buffer, self._run_population)
        error = np.zeros(self.projection.width)
        shared = (buffer.round, state.rule, state.correction, self.projection)
        for tau in sorted(set(buffer.staleness.tolist()) - {0}):
            clients, repeats = np.unique(buffer.clients[buffer.staleness == tau], return_counts=True)
            models = state.in_flight.versions[buffer.round - 1 - tau].params, state.params
            delayed, current = (self._collect_projected_updates(grid, params, *shared, clients)[0] for params in models)
            error += np.einsum("i,ij->j", repeats / len(buffer), delayed - current)
        return float(np.einsum("i,i->", error, error))

    def _estimate_bias_variance_per_rule(
        self,
        round: int,
        rule_state: RuleState,
        compared_states: Mapping[str, RuleState],
        correction: Any,
        draw_cohorts: Callable[[], list[Cohort]],
        scale: Vector | None,
        fresh: Vector,
        stale: Vector,
        sketch: RandomProjection,
        distances: UpdateDistanceMeasure = EUCLIDEAN,
    ) -> ProbeResult:
        """Estimate the bias and variance of the server's update, for the run's aggregation rule and for other rules.

        Parameters
        ----------
        fresh, stale : the new and the stored updates of all clients, after a random projection to fewer dimensions.
        sketch : that random projection.
        """
        stale = stale if scale is None else stale * scale[:, None]
        target = self.population.weights @ fresh
        estimates = {}
        for tag, rule, state in [
            (OWN_STRATEGY_TAG, self.rule, rule_state),
            *((t, r, compared_states[t]) for t, r in self._list_rules_to_compare(compared_states).items()),
        ]:
            nonlinear_correction = self._get_nonlinear_drift_correction(correction) if tag == OWN_STRATEGY_TAG else None
            is_linear = rule.linear and nonlinear_correction is None

            def get_coefficients(clients: Ids, rule: Rule = rule, state: RuleState = state) -> ClientUpdateCoefficients:
                cohort = Cohort(round, clients)
                try:
                    return compute_client_update_coefficients(rule, state, cohort, self.population.weights)
                except PluginError as error:
                    advice = "the probe calls a linear rule with unit vectors; if it is not linear, set linear = False"
                    raise PluginError(f"{error}; {advice}", error.details) from error

            exact = None
            noise = self.noise if tag == OWN_STRATEGY_TAG else None
            if is_linear and self.independent_probabilities is not None and (noise is None or distances is EUCLIDEAN):
                exact = compute_exact_bias_and_variance(
                    get_coefficients, self.independent_probabilities, fresh, stale, target, distances
                )
            if exact is not None and noise is not None:
                num_trained = (
                    self.num_parameters
                    if self.adapters is None
                    else int(self._zero_frozen_lora_factor(np.ones(self.num_parameters), round).sum())
                )
                exact = exact[0], exact[1] + num_trained * noise.deviation**2
            if exact is not None and self.has_explicit_rules:
                estimates[tag] = ProbeEstimate(*exact, 0.0, *exact)  # The closed form makes sampling unnecessary.
                continue
            cohorts = draw_cohorts()
            if is_linear:
                weights = self.population.weights
                updates = [
                    combine_new_and_stored_updates(
                        compute_client_update_coefficients(rule, state, one, weights), one.clients, fresh, stale
                    )
                    for one in cohorts
                ]
            else:
                updates = [
                    compute_nonlinear_rule_update(rule, state, cohort, fresh, stale, nonlinear_correction)
                    for cohort in cohorts
                ]
                updates = [self._zero_frozen_lora_factor(update, round) for update in updates]
            if noise is not None:
                drawn = (self._draw_privacy_noise(noise, state, cohort, n, sketch) for n, cohort in enumerate(cohorts))
                updates = [update + one for update, one in zip(updates, drawn, strict=True)]
            estimates[tag] = estimate_bias_and_variance(np.stack(updates), target, distances)
            if exact is not None:
                estimates[tag] = replace(estimates[tag], bias2_exact=exact[0], variance_exact=exact[1])

        def measure_error(update: Vector) -> float:
            row = self._zero_frozen_lora_factor(update, round).astype(np.float32)[None]
            return distances.compute_sample_distances(sketch.apply(row), target)[0]

        return ProbeResult(estimates, distances.compute_squared_norm(target), measure_error)

    def _zero_frozen_lora_factor(self, update: Vector, round: int) -> Vector:
        return update if self.adapters is None else zero_frozen_lora_factor(self.adapters, update, round)

    def _list_rules_to_compare(self, compared_states: Mapping[str, RuleState]) -> dict[str, Rule]:
        """Return the other aggregation rules whose bias and variance can be compared with the run's strategy."""
        # A rule can be measured only if its state is known. An old release's checkpoint has no state for newer rules.
        return {tag: rule for tag, rule in self.compared_rules.items() if tag in compared_states}

    def _draw_privacy_noise(
        self, noise: GaussianSumNoise, state: RuleState, cohort: Cohort, draw: int, sketch: RandomProjection
    ) -> Vector:
        """Draw privacy noise for one sampled cohort, and return the model update that this noise alone would cause."""
        reseeded = replace(noise, seed=rng.derive_rng_key(noise.seed, "probe noise", draw))
        sums = reseeded.add_noise({"update": np.zeros(self.num_parameters)}, cohort.round)
        # Only a mean over the participants depends on the cohort, and has no noise in an empty round.
        divides = read_traits(self.rule).divides_by_participants
        step = self.rule.step(state, cohort, sums)[1] if divides else sums["update"]
        if step is None:
            return np.zeros(sketch.width)
        projected: Vector = sketch.apply(self._zero_frozen_lora_factor(step, cohort.round).astype(np.float32)[None])[0]
        return projected

    def _get_nonlinear_drift_correction(self, state: RuleState) -> tuple[Correction, Any] | None:
        """Return the run's client drift correction and its state if the correction also alters the server's update.

        Return None if there is no correction, or if it affects only local training.
        """
        correction = self.rule.get_correction()
        return None if correction is None or correction.linear else (correction, state)

    def _collect_projected_updates(
        self,
        grid: NodeGrid,
        params: Parameters,
        round: int,
        rule_state: RuleState,
        correction_state: Any,
        sketch: RandomProjection,
        clients: Ids | None = None,
    ) -> tuple[Vector, Vector]:
        """Return random projections of the clients' new and stored updates, to estimate bias and variance cheaply.

        The workers train the clients and compute the projections. `clients` lists the ids of the clients to train, in
        ascending order. By default, all clients train.
        """
        clients = np.arange(self.population.num_clients) if clients is None else clients
        run_ids = self._run_population.training_clients[clients]
        count = len(clients)
        ids = dict(group_clients_by_node(run_ids, grid.num_nodes))
        cohort = Cohort(round, clients)
        correction = self.rule.get_correction()
        order = self.rule.build_instructions(rule_state, cohort)
        if correction is not None:
            order = order.merge(correction.build_instructions(correction_state, cohort))
        arguments = {node: (params, run_ids[ids[node]], round, sketch, order.select_clients(ids[node])) for node in ids}
        parts = grid.call_nodes("project_updates_for_probe", arguments)
        fresh = np.empty((count, sketch.width))
        stale = np.empty((count, sketch.width))
        for node, (deltas, memories) in parts.items():
            fresh[ids[node]] = deltas
            stale[ids[node]] = memories
        return fresh, stale
