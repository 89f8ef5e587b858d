"""Set up a run's differential privacy: the server's noise, and the ledger that fits the scenario."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedsim.core import ClientData, Cohort, ParticipationProcess, Population, Rule, ScenarioError
from fedsim.core.contracts import Vector
from fedsim.core.strategy_traits import read_traits
from fedsim.data.reading.table_encoding import EncodedTable, IdEncoding
from fedsim.privacy.central import CentralPrivacy
from fedsim.privacy.config import ClientSidePrivacy
from fedsim.privacy.ledger import KnownCohortLedger, Ledger, Mechanisms, SecretCohortLedger, StepLedger
from fedsim.privacy.noise import MAX_NOISE, GaussianSumNoise
from fedsim.run_folder.discovery import find_source_run
from fedsim.scenario import Scenario
from fedsim.scenario.checks.privacy_validity import is_weighted_average, list_uncovered_uses
from fedsim.scenario.checks.strategy.privacy import explain_withheld_epsilon, find_secret_sampling
from fedsim.server.sum_noise import AddNoise

COHORTS_FOR_MEAN_SIZE = 100


def build_server_noise(scenario: Scenario, population: Population) -> GaussianSumNoise | None:
    """Return the noise of `strategy.server_noise` for the probe, or None."""
    central = scenario.effective_privacy
    if not isinstance(central, CentralPrivacy) or not central.noise:
        return None
    largest = compute_max_aggregation_weight(scenario.strategy.rule, population)
    return GaussianSumNoise(scenario.seed, central.noise * largest * central.clip)


def compute_max_aggregation_weight(rule: Rule | None, population: Population) -> float:
    """Return c_max."""
    return float(compute_coefficients(rule, population).max())


def compute_coefficients(rule: Rule | None, population: Population) -> Vector:
    """Return the c_i: each client's coefficient in FedAvg's sum, or its objective weight under any other rule."""
    if rule is None or not is_weighted_average(rule):
        return population.weights
    everyone = Cohort(1, np.arange(population.num_clients))
    request: Any = rule.ask(rule.start(np.zeros(0, np.float32), population), everyone)["update"]
    return np.asarray(request.fresh)


def build_noise_step(scenario: Scenario, population: Population, process: ParticipationProcess) -> AddNoise | None:
    """Return the server's step for `central`, or None."""
    central = scenario.effective_privacy
    rule = scenario.strategy.rule
    if not isinstance(central, CentralPrivacy):
        return None
    is_average = is_weighted_average(rule)
    divides = not is_average or read_traits(rule).divides_by_participants
    coefficients = compute_coefficients(rule, population)
    return AddNoise(central, scenario.seed, coefficients, is_average, divides, _choose_count_noise(central, process))


def _choose_count_noise(central: CentralPrivacy, process: ParticipationProcess) -> float:
    if central.adaptive is None or not central.noise:
        return 0.0
    if central.adaptive.count_noise is not None:
        return central.adaptive.count_noise
    if process.probabilities is None:
        size = float(np.mean([len(process.cohort(round + 1)) for round in range(COHORTS_FOR_MEAN_SIZE)]))
    else:
        size = float(process.probabilities.sum())
    if 2 * size / 20 <= central.noise * (1 + 1e-9):
        raise ScenarioError(
            f"privacy.adaptive.count_noise: must exceed noise / 2 = {central.noise / 2:g}, but its default, the "
            f"expected cohort size / 20, is {size / 20:g}; set it"
        )
    return size / 20


def _list_table_values(scenario: Scenario, data: ClientData) -> list[str]:
    """Name the values of a table that set the model's shape, although a single row may hold them."""
    values = []
    if isinstance(data, EncodedTable) and any(
        one.categories is not None and not isinstance(one, IdEncoding) for one in data.encodings
    ):
        values.append("data.features (categories)")
    if isinstance(data, EncodedTable) and data.label and data.num_classes:
        values.append("data.label (classes)")
    return values


def build_ledger(
    scenario: Scenario, population: Population, process: ParticipationProcess, data: ClientData
) -> Ledger | None:
    """Return the ledger of a run that reports epsilon, or None."""
    privacy = scenario.effective_privacy
    if privacy is None or privacy.delta is None or explain_withheld_epsilon(scenario):
        return None
    uncovered = [key for key, _ in list_uncovered_uses(scenario)] + _list_table_values(scenario, data)
    if find_source_run(scenario.model, scenario.folder) is not None:
        uncovered.append("model.init")
    description = {
        "kind": privacy.kind,
        "delta": privacy.delta,
        "unit": privacy.unit,
        "neighbors": privacy.neighbors,
        "not_covered": uncovered,
    }
    common: dict[str, Any] = {"delta": privacy.delta, "probabilities": process.probabilities}
    if isinstance(privacy, ClientSidePrivacy):
        work = population.local_training or scenario.client
        mechanisms, uses = privacy.describe_noisy_training(population.num_examples, work)
        if privacy.kind == "dp_sgd" and scenario.devices is not None and scenario.devices.late == "partial":
            once = np.ones_like(uses)
            return StepLedger(mechanisms=mechanisms, uses=once, planned=uses, description=description, **common)
        return Ledger(mechanisms=mechanisms, uses=uses, description=description, **common)
    assert isinstance(privacy, CentralPrivacy)
    coefficients = compute_coefficients(scenario.strategy.rule, population)
    # Less noise than a client really has can only overstate its epsilon.
    multipliers = privacy.noise / np.maximum(coefficients / coefficients.max(), 1 / MAX_NOISE)
    uses = (coefficients > 0).astype(np.int64)
    p = process.probabilities
    sampling = find_secret_sampling(scenario)
    description["amplified"] = sampling is not None
    if sampling is None or p is None:
        mechanisms = privacy.apply_accountant(Mechanisms(np.ones(len(uses)), multipliers))
        weights = privacy.band_weights
        return KnownCohortLedger(
            mechanisms=mechanisms, uses=uses, description=description, band_weights=weights, **common
        )
    if sampling == "fixed size":
        description["neighbors"] = "one client is replaced by another"
        mechanisms = Mechanisms(p, np.full(len(p), privacy.noise / 2), sampling)
    else:
        uses = uses * (p > 0)
        mechanisms = Mechanisms(np.where(p > 0, p, p.max() or 1.0), multipliers).coarsen()
    mechanisms = privacy.apply_accountant(mechanisms)
    return SecretCohortLedger(mechanisms=mechanisms, uses=uses, description=description, **common)
