"""The probe: a Monte Carlo estimate of the bias and variance of the server's update.

In a probe round every client computes its delta at the current model, on its host, without applying it. Then M cohorts
are drawn with independent seeds. For each cohort the probe forms the update v of this run's strategy, and that of every
other built-in rule given the same history. These compared rules, called *shadows* in the code, never change the model.
They have the same cohorts and memories, and their default options. Updates are taken before any server optimizer. With
g = sum_i a_i delta_i:

    bias^2 = ||E v - g||^2          variance = E ||v - E v||^2

The variance is estimated with denominator M - 1, and variance / M is subtracted from the squared bias. If clients take
part independently and a client's contribution does not depend on the other participants, both also have a closed form:
v = sum_i s_i h_i + X_i (c_i delta_i + t_i h_i) with X_i ~ Bernoulli(p_i) gives
E v = sum_i s_i h_i + p_i (c_i delta_i + t_i h_i) and variance sum_i p_i (1 - p_i) ||c_i delta_i + t_i h_i||^2.

Privacy noise N(0, s^2 I) is drawn again for every cohort and passed through the rule's step, so the variance of the
run's own strategy includes it. The closed form, for a step that uses the sum unchanged, adds d s^2.

Under a buffered server the M cohorts are the next M buffers of the schedule, each with the staleness of its updates.
The deltas are still those at the current model. The estimate therefore shows what the clients' speeds and the staleness
weights do to the update. `Prober.measure_delay` reports separately what it costs that the model has moved since.

With LoRA adapters, bias and variance are those of the product s B A (`fedsim.server.product_probe`). The values for the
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
from fedsim.clients.sketch import RandomProjection
from fedsim.core import Cohort, Correction, Population, Rule, ScenarioError, World, rng
from fedsim.core.coefficients import Coefficients, compute_coefficients
from fedsim.core.config.plain import format_short_value
from fedsim.core.contracts import Ids, Parameters, RuleState
from fedsim.core.sums import DELTA, Vector, group_by_node
from fedsim.models.lora.factors import Adapters
from fedsim.participation.buffered.forecast import UpcomingBuffers
from fedsim.participation.buffered.jobs import ArrivalSchedule
from fedsim.participation.held_out import draw_held_out
from fedsim.participation.redraw import get_independent_probabilities, make_cohort_sampler
from fedsim.plugins.extension_point import copy_for_plugin
from fedsim.privacy.noise import SumNoise
from fedsim.scenario import Scenario
from fedsim.server import privacy
from fedsim.server.coordinator import ServerState
from fedsim.server.product_probe import ProductDistances, drop_paused, embed_products
from fedsim.strategies import catalogue
from fedsim.strategies.shorthands.base import Shorthand

OWN = "this"
"""The name (tag) under which the probe reports the run's own strategy."""


def list_default_strategies(numbers: Mapping[str, Sequence[float]], *, buffered: bool = False) -> dict[str, Rule]:
    """Return the strategies that a probe compares by default, by tag: every variant of every linear built-in rule.

    `numbers` lists values for numeric options. A rule with such an option appears once per value, not at its default.
    The asynchronous rules are included only with `buffered`.
    """
    found: dict[str, Rule] = {}
    for name, rule in catalogue().items():
        if issubclass(rule, Shorthand):  # It aggregates like fedavg, which is already in the family.
            continue
        if not issubclass(rule, Rule) or not rule.linear or any(map(_is_required, fields(rule))):
            continue
        if rule.asynchronous and not buffered:
            continue
        if rule().corrected_by() is None:  # A correction changes the clients' updates, which shadows cannot do.
            found |= _build_rule_variants(name, rule, numbers)
    return found


def select_probed_rules(
    chosen: Sequence[Any] | None, betas: Sequence[float], population: Population, *, buffered: bool = False
) -> dict[str, Rule]:
    """Return the strategies that a probe compares, by tag: those that were chosen, or the whole family.

    Raises
    ------
    ScenarioError : a chosen strategy needs participation probabilities, and these are unknown.
    """
    known = population.probabilities is not None
    if chosen is None:
        rules = list_default_strategies({"beta": betas}, buffered=buffered)
        return {tag: rule for tag, rule in rules.items() if known or not rule.needs_probabilities()}
    found: dict[str, Rule] = {}
    for tag, rule in zip(build_tags(chosen), chosen, strict=True):
        if rule.needs_probabilities() and not known:
            raise ScenarioError(
                f"probe.family: {rule.name} needs the participation probabilities, which are unknown for this "
                "participation process; remove it from the list"
            )
        found[tag] = replace(rule, server_optimizer=None)
    return found


def build_tags(rules: Sequence[Any]) -> list[str]:
    """Return a tag for each chosen strategy: its name, followed by the options that are not at their default.

    >>> from fedsim.strategies.fedstale import FedStale
    >>> build_tags([FedStale(), FedStale(beta=0.0), FedStale(probabilities=(0.5,) * 60, on_empty="skip"), FedStale()])
    ['fedstale', 'fedstale_0', 'fedstale_60-values_skip', 'fedstale-2']
    """
    found: list[str] = []
    for rule in rules:
        own = (getattr(rule, option.name) for option in fields(rule) if option.init and option.name != "name")
        usual = (_get_option_default(option) for option in fields(rule) if option.init and option.name != "name")
        words = (
            re.findall(r"[\w.+-]+", format_short_value(value))
            for value, at in zip(own, usual, strict=True)
            if value != at
        )
        tag = "_".join((str(rule.name), *map("-".join, words)))
        count = sum(before.rpartition("-")[0] == tag or before == tag for before in found)
        found.append(f"{tag}-{count + 1}" if count else tag)
    return found


def _get_option_default(option: Field[Any]) -> Any:
    return option.default if option.default_factory is MISSING else option.default_factory()


def _build_rule_variants(name: str, rule: type[Any], numbers: Mapping[str, Sequence[float]]) -> dict[str, Rule]:
    hints, forms = get_type_hints(rule), rule.forms
    found = {} if any(option in numbers for option in forms) else {name: rule()}
    for option in forms:
        words = get_args(hints[option]) if get_origin(hints[option]) is Literal else ()
        found |= {f"{name}_{value:g}": rule(**{option: value}) for value in numbers.get(option, ())}
        found |= {f"{name}_{word}": rule(**{option: word}) for word in words if word != getattr(rule, option)}
    return found


def _is_required(option: Field[Any]) -> bool:
    return option.default is MISSING and option.default_factory is MISSING


@dataclass(frozen=True)
class ProbeEstimate:
    """Bias and variance of one strategy's update at one round; `error` is the standard error of `variance`."""

    bias2: float
    variance: float
    error: float
    bias2_exact: float | None = None
    variance_exact: float | None = None
    factor_bias2: float | None = None
    factor_variance: float | None = None

    def with_factors(self, factors: ProbeEstimate) -> ProbeEstimate:
        """Add the estimate for the LoRA factors, in closed form if there is one."""
        if factors.bias2_exact is None:
            return replace(self, factor_bias2=factors.bias2, factor_variance=factors.variance)
        return replace(self, factor_bias2=factors.bias2_exact, factor_variance=factors.variance_exact)

    def to_table(self) -> dict[str, float]:
        """Return the numbers by name, including the closed forms if there are any."""
        return {name: value for name, value in asdict(self).items() if value is not None}

    def to_metrics(self, tag: str) -> dict[str, float]:
        """Return the metrics of this estimate."""
        return {f"probe_{name}.{tag}": value for name, value in self.to_table().items()}


def combine_updates(used: Coefficients, clients: Ids, fresh: Vector, stale: Vector) -> Vector:
    """Return the update of a cohort from everyone's deltas and memories (N, s)."""
    update = used.fresh @ fresh[clients]
    return update if used.stale is None else update + used.stale @ stale


def compute_nonlinear_update(
    rule: Rule,
    state: RuleState,
    cohort: Cohort,
    fresh: Vector,
    stale: Vector,
    correction: tuple[Correction, Any] | None = None,
) -> Vector:
    """Return the update of a cohort under a nonlinear rule, by calling its step. The rows must have length d.

    `correction` is the rule's correction with its state, if the correction changes the update.
    """
    known = cohort.clients, {DELTA: fresh[cohort.clients]}, {DELTA: stale}
    sums = {name: request.compute(*known) for name, request in rule.ask(state, cohort).items()}
    _, update = rule.step(state, cohort, sums)
    if correction is not None:
        kind, own = correction
        sums = {name: request.compute(*known) for name, request in kind.ask(own, cohort).items()}
        _, update = kind.step(own, cohort, sums, copy_for_plugin(kind, update))
    return np.zeros(fresh.shape[1]) if update is None else update


class Distances(Protocol):
    """How the probe measures squared distances between updates (s,)."""

    def square_norm(self, update: Vector) -> float:
        """Return the squared size of an update."""

    def sample(self, updates: Vector, target: Vector) -> tuple[float, Vector]:
        """Return the squared distance from the mean of updates (M, s) to the target, and to each of them (M,)."""

    def expect(self, mean: Vector, contributions: Vector, p: Vector, target: Vector) -> tuple[float, float]:
        """Return the exact squared bias and variance of an update under independent participation.

        The update is mean + sum_i (X_i - p_i) contributions_i, with X_i ~ Bernoulli(p_i).
        """


class _Euclidean:
    """Measures plain Euclidean distances between update vectors."""

    def square_norm(self, update: Vector) -> float:
        return float(update @ update)

    def sample(self, updates: Vector, target: Vector) -> tuple[float, Vector]:
        mean = updates.mean(axis=0)
        return float(((mean - target) ** 2).sum()), ((updates - mean) ** 2).sum(axis=1)

    def expect(self, mean: Vector, contributions: Vector, p: Vector, target: Vector) -> tuple[float, float]:
        return float(((mean - target) ** 2).sum()), float((p * (1 - p)) @ (contributions**2).sum(axis=1))


EUCLIDEAN: Distances = _Euclidean()


def estimate_bias_and_variance(updates: Vector, target: Vector, distances: Distances = EUCLIDEAN) -> ProbeEstimate:
    """Estimate squared bias and variance from M sampled updates (M, s) and the full-participation update (s,)."""
    draws = len(updates)
    distance, squares = distances.sample(updates, target)
    squares = squares * draws / (draws - 1)  # Their mean is now the unbiased variance.
    variance = float(squares.mean())
    return ProbeEstimate(max(0.0, distance - variance / draws), variance, float(squares.std(ddof=1) / np.sqrt(draws)))


def compute_exact_moments(
    weigh: Callable[[Ids], Coefficients],
    p: Vector,
    fresh: Vector,
    stale: Vector,
    target: Vector,
    distances: Distances = EUCLIDEAN,
) -> tuple[float, float] | None:
    """Return the exact squared bias and variance under independent participation.

    Return None if a client's contribution depends on the number of participants.
    """
    count = len(p)
    everyone, nobody = weigh(np.arange(count)), weigh(np.zeros(0, np.int64))
    none = np.zeros(count)
    c = everyone.fresh
    s = none if nobody.stale is None else nobody.stale
    t = (none if everyone.stale is None else everyone.stale) - s
    # If a weight depends on the other participants, one of these two cohorts reveals it.
    for part in (np.arange(0, count, 2), np.arange(count // 2)):
        if 0 < len(part) < count:
            seen = weigh(part)
            present = np.isin(np.arange(count), part)
            expected = s + np.where(present, t, 0.0)
            stale_seen = none if seen.stale is None else seen.stale
            if not (np.allclose(seen.fresh, c[part], atol=1e-15) and np.allclose(stale_seen, expected, atol=1e-15)):
                return None
    contribution = c[:, None] * fresh + t[:, None] * stale
    return distances.expect(s @ stale + p @ contribution, contribution, p, target)


@dataclass(frozen=True)
class ProbeResult:
    """The result of a probe: each strategy's estimate, and the full-participation update's squared norm for scale."""

    estimates: Mapping[str, ProbeEstimate]
    full: float

    def to_metrics(self) -> dict[str, float]:
        """Return the metrics of the probe."""
        found = {name: value for tag, one in self.estimates.items() for name, value in one.to_metrics(tag).items()}
        return found | {"probe_full": self.full}


class Prober:
    """Measures the bias and variance of the run's strategy, and of other rules for comparison, in probe rounds.

    The compared rules (*shadows*) never change the model, but their states advance in every round. The caller holds
    `shadows`, a mapping from each rule's tag to its state, so that it can be saved in a checkpoint.
    """

    def __init__(
        self,
        scenario: Scenario,
        world: World,
        population: Population,
        size: int,
        adapters: Adapters | None = None,
        arrivals: ArrivalSchedule | None = None,
    ) -> None:
        assert scenario.probe is not None
        self.every, self.draws = scenario.probe.every, scenario.probe.draws
        self.rule: Rule = replace(scenario.strategy, server_optimizer=None)
        self.population = population
        self.sketch, self.size = RandomProjection(world.seed, size), size
        self.adapters = adapters if adapters is not None and adapters.layers else None
        self._unprojected = RandomProjection(world.seed, size, exact=True)
        self.noise = privacy.draw_noise(scenario, population)
        self.independent: Vector | None = None
        self._draw_cohorts: Callable[[int], list[Cohort]]
        if arrivals is None:
            faults, there = scenario.faults, get_independent_probabilities(scenario.participation, world)
            redraw = make_cohort_sampler(scenario.participation, world, faults)
            held_out = draw_held_out(scenario.evaluate.held_out, world.num_clients, world.seed)

            def draw_cohorts(round: int) -> list[Cohort]:
                drawn = (redraw(round, draw) for draw in range(self.draws))
                return [Cohort(round, clients[~held_out[clients]]) for clients in drawn]

            self._draw_cohorts = draw_cohorts
            self.independent = there if there is None or faults is None else there * faults.replying
        else:
            self._draw_cohorts = UpcomingBuffers(arrivals, self.draws).sample
        self.chosen = scenario.probe.family is not None
        self.rules = select_probed_rules(
            scenario.probe.family, scenario.probe.betas, population, buffered=bool(arrivals)
        )

    def start(self) -> dict[str, RuleState]:
        """Return the compared rules' states before round 1. Only coefficients are needed, so vectors have length 0."""
        return {tag: rule.start(np.zeros(0, np.float32), self.population) for tag, rule in self.rules.items()}

    def advance_shadows(self, shadows: Mapping[str, RuleState], cohort: Cohort) -> dict[str, RuleState]:
        """Return the compared rules' states after a round."""
        moved = {}
        for tag, rule in self._list_stateful_rules(shadows).items():
            sums = {name: np.zeros(0) for name in rule.ask(shadows[tag], cohort)}
            moved[tag], _ = rule.step(shadows[tag], cohort, sums)
        return moved

    def measure(
        self,
        grid: NodeGrid,
        params: Parameters,
        round: int,
        own: RuleState,
        shadows: Mapping[str, RuleState],
        scale: Vector | None = None,
        correction: Any = None,
    ) -> ProbeResult:
        """Probe a round before it is trained. `own` is the state of the rule, `correction` that of its correction.

        `scale` (N,) rescales each client's memory to the round's learning rate.
        """
        # All rules see the same cohorts, so that differences come from the rules alone.
        cohorts = cache(partial(self._draw_cohorts, round))
        compare = partial(self._compare, round, own, shadows, correction, cohorts, scale)
        adapters = self.adapters
        if adapters is None:
            return compare(*self._collect_sketches(grid, params, round, own, correction, self.sketch), self.sketch)
        # A projection of the factors would not give their product.
        rows = self._collect_sketches(grid, params, round, own, correction, self._unprojected)
        fresh, stale = (drop_paused(adapters, part, round) for part in rows)
        project = self.sketch.apply
        factors = compare(project(fresh.astype(np.float32)), project(stale.astype(np.float32)), self.sketch)
        if adapters.lora.moves_base:
            embedded = embed_products(adapters, params, np.concatenate([fresh, stale]))
            model = compare(embedded[: len(fresh)], embedded[len(fresh) :], self._unprojected)
        else:
            distances = ProductDistances(adapters, params, self.rule.server_rate(round))
            model = compare(fresh, stale, self._unprojected, distances)
        both = {tag: one.with_factors(factors.estimates[tag]) for tag, one in model.estimates.items()}
        return ProbeResult(both, model.full)

    def measure_delay(self, grid: NodeGrid, state: ServerState, buffer: Cohort) -> float:
        """Return the squared error that staleness causes in the mean update of the next server step.

        This is ||mean_S (delta_i(x_s) - delta_i(x))||^2, where S is the buffer of that step.

        Each client trains on the same batches from its version x_s and from the current model x.
        """
        assert state.in_flight is not None, "only a buffered server has delays"
        error, shared = np.zeros(self.sketch.width), (buffer.round, state.rule, state.correction, self.sketch)
        for tau in sorted(set(buffer.staleness.tolist()) - {0}):
            clients, repeats = np.unique(buffer.clients[buffer.staleness == tau], return_counts=True)
            models = state.in_flight.versions[buffer.round - 1 - tau].params, state.params
            delayed, current = (self._collect_sketches(grid, params, *shared, clients)[0] for params in models)
            error += np.einsum("i,ij->j", repeats / len(buffer), delayed - current)
        return float(np.einsum("i,i->", error, error))

    def _compare(
        self,
        round: int,
        own: RuleState,
        shadows: Mapping[str, RuleState],
        correction: Any,
        draw_cohorts: Callable[[], list[Cohort]],
        scale: Vector | None,
        fresh: Vector,
        stale: Vector,
        sketch: RandomProjection,
        distances: Distances = EUCLIDEAN,
    ) -> ProbeResult:
        """Estimate each rule's bias and variance from all deltas and memories (N, s), as `sketch` projected them."""
        stale = stale if scale is None else stale * scale[:, None]
        target = self.population.weights @ fresh
        found = {}
        for tag, rule, state in [
            (OWN, self.rule, own),
            *((t, r, shadows[t]) for t, r in self._list_stateful_rules(shadows).items()),
        ]:
            altered = self._get_altering_correction(correction) if tag == OWN else None
            plain = rule.linear and altered is None

            def weigh(clients: Ids, rule: Rule = rule, state: RuleState = state) -> Coefficients:
                return compute_coefficients(rule, state, Cohort(round, clients), self.population.weights)

            exact, noise = None, self.noise if tag == OWN else None
            if plain and self.independent is not None and (noise is None or distances is EUCLIDEAN):
                exact = compute_exact_moments(weigh, self.independent, fresh, stale, target, distances)
            if exact is not None and noise is not None:
                moving = self.size if self.adapters is None else int(self._drop_paused(np.ones(self.size), round).sum())
                exact = exact[0], exact[1] + moving * noise.deviation**2
            if exact is not None and self.chosen:
                found[tag] = ProbeEstimate(*exact, 0.0, *exact)  # The closed form makes sampling unnecessary.
                continue
            cohorts = draw_cohorts()
            if plain:
                weights = self.population.weights
                updates = [
                    combine_updates(compute_coefficients(rule, state, one, weights), one.clients, fresh, stale)
                    for one in cohorts
                ]
            else:
                updates = [compute_nonlinear_update(rule, state, cohort, fresh, stale, altered) for cohort in cohorts]
                updates = [self._drop_paused(update, round) for update in updates]
            if noise is not None:
                drawn = (self._draw_noise(noise, state, cohort, n, sketch) for n, cohort in enumerate(cohorts))
                updates = [update + one for update, one in zip(updates, drawn, strict=True)]
            found[tag] = estimate_bias_and_variance(np.stack(updates), target, distances)
            if exact is not None:
                found[tag] = replace(found[tag], bias2_exact=exact[0], variance_exact=exact[1])
        return ProbeResult(found, distances.square_norm(target))

    def _drop_paused(self, update: Vector, round: int) -> Vector:
        return update if self.adapters is None else drop_paused(self.adapters, update, round)

    def _list_stateful_rules(self, shadows: Mapping[str, RuleState]) -> dict[str, Rule]:
        """Return the rules that have a state. A checkpoint of an earlier version lacks the rules added since."""
        return {tag: rule for tag, rule in self.rules.items() if tag in shadows}

    def _draw_noise(
        self, noise: SumNoise, state: RuleState, cohort: Cohort, draw: int, sketch: RandomProjection
    ) -> Vector:
        """Draw the privacy noise for one cohort, and return the rule's step for that noise alone."""
        anew = replace(noise, seed=rng.digest(noise.seed, "probe noise", draw))
        _, step = self.rule.step(state, cohort, anew.add_noise({"update": np.zeros(self.size)}, cohort.round))
        if step is None:
            return np.zeros(sketch.width)
        projected: Vector = sketch.apply(self._drop_paused(step, cohort.round).astype(np.float32)[None])[0]
        return projected

    def _get_altering_correction(self, state: RuleState) -> tuple[Correction, Any] | None:
        """Return the correction of the run's rule with its state, if the correction changes the update."""
        correction = self.rule.corrected_by()
        return None if correction is None or correction.linear else (correction, state)

    def _collect_sketches(
        self,
        grid: NodeGrid,
        params: Parameters,
        round: int,
        own: RuleState,
        corrected: Any,
        sketch: RandomProjection,
        clients: Ids | None = None,
    ) -> tuple[Vector, Vector]:
        """Have the hosts compute random projections of the updates and stored updates of some clients; by default all.

        The client ids must be ascending.
        """
        clients = np.arange(self.population.num_clients) if clients is None else clients
        count, ids = len(clients), dict(group_by_node(clients, grid.num_nodes))
        everybody, correction = Cohort(round, clients), self.rule.corrected_by()
        order = self.rule.order(own, everybody)
        if correction is not None:
            order = order.beside(correction.order(corrected, everybody))
        asked = {node: (params, clients[ids[node]], round, sketch, order.at(ids[node])) for node in ids}
        parts = grid.call_nodes("probe", asked)
        fresh, stale = np.empty((count, sketch.width)), np.empty((count, sketch.width))
        for node, (deltas, memories) in parts.items():
            fresh[ids[node]], stale[ids[node]] = deltas, memories
        return fresh, stale
