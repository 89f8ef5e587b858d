"""Compare a scenario's `sampling_variance` with the variance over many of its cohorts, for updates that stay fixed."""

from dataclasses import replace

import numpy as np

from fedsim.core import LinearSum, Reply
from fedsim.core.draw import Draw
from fedsim.engine.experiment.sampling_variance import summarize_sampling_variance
from fedsim.engine.experiment.variance_estimate import connect_to_clock
from fedsim.participation.selectors.optimal import compute_chances
from fedsim.server.held_out_clients import expand_to_all_clients
from fedsim.server.strategy import RuleStrategy
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedvarp import FedVARP

NAME = "sampling_variance"
SIZE = 8
DRAWS = 800
CHECKS = (30, 150, DRAWS)
"""The mean takes the estimates of more cohorts until it is well inside the bound."""
WARM_UP = 15
"""Groups join and leave during the warm-up, after which the rule's state stays as it is."""


def create_updates(is_first):
    """Return (new, stored) updates that are similar, and those that are opposed between two parts of the clients."""
    noise = 0.1 * np.random.default_rng(0).normal(size=(2, len(is_first), SIZE))
    centers = {"similar": 1.0, "opposed": np.where(is_first, 1.0, -1.0)[:, None]}
    return {name: (center + noise[0], 0.4 * center + noise[1]) for name, center in centers.items()}


def draw_cohorts(experiment, environment):
    """Yield each round's accepted clients, those of them that do not fail, and the selector's draw."""
    scenario, rng = experiment.scenario, np.random.default_rng(1)
    selector, attackers = scenario.participation.select, experiment.population.attackers
    for round in range(1, WARM_UP + DRAWS + 1):
        scheduled, draw = experiment.process.cohort(round), None
        if getattr(selector, "knows_chances", False):
            chances = compute_chances(1.0 + scheduled % 3, selector.size)
            if attackers is not None:
                chances[attackers.mask[scheduled]] = 1.0
            sends = rng.random(len(scheduled)) < chances
            draw = Draw(scheduled[sends], chances[sends], scheduled[~sends])
            scheduled = draw.clients
        invited = replied = environment.set_cohort(round, scheduled, None).participants
        if scenario.faults is not None:
            replied = scenario.faults.remove_failed_clients(scenario.seed, round, invited)
        yield invited, replied, draw


def is_marked(experiment, sizes, folder):
    """Return whether the summary of a run with these cohort sizes warns of its estimate."""
    rows = "".join(f"{round},1.0,{size}\n" for round, size in enumerate(sizes, 1))
    (folder / "rounds.csv").write_text(f"round,{NAME},cohort_size\n{rows}")
    summary = summarize_sampling_variance(experiment, experiment.sampling_variance, folder)
    return bool({"unreliable", "missing"} & set(summary[NAME]))


def answer(task, replied, new, stored):
    places, sums = task.clients.searchsorted(replied), {}
    for name, request in task.sums.items():
        rows = request.fresh[places, None] * new[replied]
        if request.stale is not None:
            rows = rows + request.stale[places, None] * stored[replied]
        sums[name] = rows.sum(axis=0) if isinstance(request, LinearSum) else np.array([(rows**2).sum()])
    return Reply(0, task.round, replied, sums)


def estimate(experiment, environment, cohorts, updates):
    """Yield the mean estimate for each kind of update, and the rule's state, at each of the `CHECKS`."""
    steps = [connect_to_clock(experiment.sampling_variance, environment)]
    strategy = RuleStrategy(
        experiment.rule, experiment.population, lambda r: cohorts[r - 1][0], 1, steps=steps, measures_variance=False
    )
    strategy.initialize_state(np.zeros(SIZE, np.float32))
    values = {kind: [] for kind in updates}
    for round, (_, replied, strategy.draw) in enumerate(cohorts, 1):
        state, tasks = strategy.state.rule, strategy.build_node_training_tasks(round)
        for kind, vectors in updates.items():
            result = strategy.step(round, [answer(task, replied, *vectors) for task in tasks.values()])
            if round <= WARM_UP:
                break
            strategy.state = replace(strategy.state, rule=state)
            if NAME in result.reports:
                values[kind].append(result.reports[NAME].value)
        if round - WARM_UP in CHECKS:
            yield {kind: np.mean(found) for kind, found in values.items()}, state


def compute_truth(rule, state, population, present, new, stored):
    """Return the variance of the update as the papers define it. `present` has a row of 1 / chance for each cohort."""
    weights = present * population.weights
    if rule.name == "fedstale":
        updates = weights / rule.probabilities @ (new - rule.beta * stored)
    elif rule.name == "fedau":
        updates = weights * expand_to_all_clients(state.weight, population) @ new
    else:
        weights = weights[present.sum(axis=1) >= 2]
        updates = weights / weights.sum(axis=1, keepdims=True) @ (new - stored if rule.name == "fedvarp" else new)
    return updates.var(axis=0).sum()


def compare_with_truth(experiment, updates, folder):
    """Return estimate / truth by rule and kind of update. The rules whose estimate is marked are left out."""
    if is_marked(experiment, [10], folder):
        return {}
    environment = experiment.create_participation_simulator()
    cohorts = list(draw_cohorts(experiment, environment))
    present = np.zeros((DRAWS, experiment.population.num_clients))
    for row, (_, replied, draw) in zip(present, cohorts[WARM_UP:], strict=True):
        row[replied] = 1.0 if draw is None else 1 / draw.get_chances(replied)
    rules = [FedStale(probabilities=tuple(present.mean(axis=0).round(1).clip(0.05, 1).tolist()))]
    if experiment.scenario.strategy.weights == "examples":
        rules = [FedAvg(weights="examples")]
    elif cohorts[0][2] is None:
        rules += [FedAvg(), FedVARP(), FedAU()]
    ratios = {}
    for rule in rules:
        own = replace(experiment, scenario=replace(experiment.scenario, strategy=rule))
        if is_marked(own, np.count_nonzero(present, axis=1).tolist(), folder):
            continue
        for means, state in estimate(own, environment, cohorts, updates):
            for kind, mean in means.items():
                truth = compute_truth(rule, state, own.population, present, *updates[kind])
                # Without any chance, both are 0 but for rounding.
                ratios[rule.name, kind] = (mean + 1e-15) / (truth + 1e-15)
            if all(0.8 < ratios[rule.name, kind] < 1.25 for kind in means):
                break
    return ratios
