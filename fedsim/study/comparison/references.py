"""Give the references `centralized` and `local` of a comparison the keys that depend on its data."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.core.data import get_own_test
from fedsim.core.personalization import override_epochs_or_steps
from fedsim.engine.trained.unseen_tests import load_quietly, without_warnings
from fedsim.participation.selector import Selector
from fedsim.scenario import Scenario, override
from fedsim.scenario.ready_made_entries import FEDERATED_CLIENT_KEYS

if TYPE_CHECKING:
    from fedsim.core.contracts import Vector
    from fedsim.engine.experiment import Experiment

MAX_SCORED_CLIENTS = 100
MAX_SAMPLED_ROUNDS = 1_000
_LENGTH_KEYS = ("client.local_steps", "client.local_epochs")
_AVERAGE_KEY = "server.average_rounds"


def is_foreign_key(scenario: Scenario, key: str) -> bool:
    """Return whether the scenario is a reference, and the key belongs to a federation, so that tuning skips it."""
    section, _, rest = key.partition(".")
    if scenario.reference is None:
        return False
    if section != "client":
        return True
    is_matched = scenario.reference == "centralized" and key in _LENGTH_KEYS
    return is_matched or rest.partition(".")[0] in FEDERATED_CLIENT_KEYS


def score_on_same_rows(scenarios: Mapping[str, Scenario], *, is_tuned: bool) -> dict[str, Scenario]:
    """If there is a reference, score all entries on the same clients' test examples, or `local` on the test set."""
    unscored = [one for one in scenarios.values() if one.evaluate.clients is None]
    if not unscored or not any(one.reference for one in scenarios.values()):
        return dict(scenarios)
    sample = next((one.evaluate.clients for one in scenarios.values() if one.evaluate.clients is not None), None)
    keys: list[tuple[str, Any]] = [("evaluate.clients", sample)]
    is_shared = False
    if sample is None:
        # In a tuned comparison, `validation` applies only to the trials.
        data = load_quietly(replace(unscored[0], pooled=False, validation=None if is_tuned else unscored[0].validation))
        if data is None:
            return dict(scenarios)
        tests = get_own_test(data)
        is_shared = tests is None
        count = np.count_nonzero((tests or data).num_examples)
        sample = MAX_SCORED_CLIENTS if count > MAX_SCORED_CLIENTS else "all"
        keys = [("evaluate.clients", sample), ("evaluate.shared_test", is_shared)]
    scored = dict(scenarios)
    for label, one in scenarios.items():
        if one.evaluate.clients is None and (one.reference == "local" or not is_shared):
            scored[label] = override(one, keys)
    return scored


def match_cohort(
    base: Scenario,
    scenarios: Mapping[str, Scenario],
    written: Mapping[str, Collection[str]],
    tuned: Mapping[str, Sequence[Any]],
) -> dict[str, Scenario]:
    """Give `centralized` the work of the busiest entry's average cohort, unless it has `written` a length itself.

    A cohort's mean model has less noise than any one run of SGD. So `centralized` gets an average model too, over as
    many rounds as a cohort has clients, but over at most a fifth of all rounds.
    """
    pooled = {label: one for label, one in scenarios.items() if one.reference == "centralized"}
    if not pooled:
        return dict(scenarios)
    federated = [one for one in scenarios.values() if not one.reference and not one.pooled] or [base]
    distinct = {repr((one.data, one.participation, one.groups, one.server, one.client)): one for one in federated}
    cohorts = np.array([cohort for one in distinct.values() for cohort in _measure_cohorts(one, tuned)])
    clients, examples, longest, total = cohorts.max(axis=0)
    matched = dict(scenarios)
    for label, one in pooled.items():
        if not any(key in written[label] for key in _LENGTH_KEYS):
            # Its batches may hold more examples than a client has, but it never takes fewer steps than a client.
            steps = max(1, round(examples / min(one.client.examples_per_step, total)), round(longest))
            matched[label] = override(one, [("client.local_epochs", None), ("client.local_steps", int(steps))])
        window = min(round(clients), one.rounds // 5)
        if window > 1 and _AVERAGE_KEY not in written[label]:
            matched[label] = _add_average(matched[label], int(window))
    return matched


def _add_average(scenario: Scenario, window: int) -> Scenario:
    try:
        return override(scenario, [(_AVERAGE_KEY, window)])
    except ScenarioError:  # Some models cannot be averaged, such as those with private parameters.
        return scenario


def _measure_cohorts(scenario: Scenario, tuned: Mapping[str, Sequence[Any]]) -> Iterator[tuple[float, ...]]:
    """Yield a cohort's mean clients, examples and longest training, and all examples, for each length to be tuned."""
    from fedsim.clients.batches import count_processed_examples
    from fedsim.core.group_lengths import count_by_group, count_planned_steps
    from fedsim.engine.experiment import build_experiment

    with without_warnings():
        experiment = build_experiment(scenario)
        shares, busy = _sample_cohorts(experiment)
    sizes = experiment.data.num_examples
    works: list[LocalTrainingConfig] = [experiment.local_training]
    works += [override_epochs_or_steps(works[0], None, n) for n in tuned.get(_LENGTH_KEYS[0], ()) if type(n) is int]
    works += [override_epochs_or_steps(works[0], n, None) for n in tuned.get(_LENGTH_KEYS[1], ()) if type(n) is int]
    for work in works:
        examples = shares @ count_by_group(count_processed_examples, work, sizes)
        steps = shares @ count_planned_steps(work, sizes) / max(shares.sum(), 1e-12)
        yield shares.sum(), float(examples), busy * steps, sizes.sum()


def _sample_cohorts(experiment: Experiment) -> tuple[Vector, float]:
    """Return the share of the rounds in which each client is selected, and the share in which any is."""
    scenario = experiment.scenario
    count = experiment.data.num_clients
    if scenario.buffered_server is not None:
        return np.full(count, (scenario.buffered_server.buffer or 1) / count), 1.0
    select = scenario.effective_participation.select
    rounds = min(scenario.rounds, MAX_SAMPLED_ROUNDS)
    shares = np.zeros(count)
    busy = 0
    for number in range(1, rounds + 1):
        if len(cohort := experiment.process.cohort(number)):
            # For a selector that depends on training, the process gives all available clients.
            shares[cohort] += min(1, select.size / len(cohort)) if isinstance(select, Selector) else 1
            busy += 1
    return shares / rounds, busy / rounds
