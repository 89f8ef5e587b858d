"""Plan a run's estimate of `sampling_variance`."""

from __future__ import annotations

from dataclasses import replace

from fedsim.core import Cohort, ParticipationProcess, Population, Rule
from fedsim.core.client_clustering import ClusteredStrategy
from fedsim.core.contracts import Parameters
from fedsim.metrics.sampling_summary import UNDECLARED
from fedsim.metrics.setting_doubts import doubt_variance
from fedsim.models.lora.factors import AdapterLayout
from fedsim.participation.clock import VirtualClock
from fedsim.participation.partial_work import PartialWork
from fedsim.participation.sampling_design import SamplingDesign, get_design, has_independent_rounds, thin
from fedsim.participation.simulator import ParticipationSimulator
from fedsim.plugins.extension_point import is_users
from fedsim.privacy.config import ClientSidePrivacy
from fedsim.scenario import Scenario
from fedsim.scenario.doubts import add_remedy, list_linked_processes, read_variance_settings
from fedsim.server.held_out_clients import renumber_options
from fedsim.server.sampling_variance import EstimateSamplingVariance
from fedsim.server.steps import AggregationStep
from fedsim.server.stratified_variance import MAX_STRATA
from fedsim.server.variance_plan import plan_estimate
from fedsim.strategies.peers import is_gossip
from fedsim.strategies.stock import StockFlowerStrategy


def declare_design(
    scenario: Scenario, process: ParticipationProcess, clock: VirtualClock | None, partial_work: PartialWork | None
) -> SamplingDesign | str:
    """Return the design of the cohorts that reach the rule, or the reason why no estimate holds for them."""
    design = get_design(process)
    faults = scenario.faults
    if design is None:
        return UNDECLARED
    if getattr(scenario.participation.select, "selects_every_round", False):
        return "the selector may hold clients back, which its chances do not describe"
    if clock is not None and clock.over_selection > 1:
        return "`devices.invite` keeps the fastest clients, so a client's chance depends on the others"
    # A deadline keeps the design: it removes a client for certain or, with jitter, independently of the others.
    if clock is not None and clock.jitter and partial_work is not None:
        return "with `jitter`, partial work also varies the clients' steps at random, which the estimate leaves out"
    if design.common_stratum is None and any(stratum.size == 1 for stratum in design.strata):
        return "a group draws a single client, which shows no variance within the group"
    if len(design.strata) > MAX_STRATA:
        return f"more than {MAX_STRATA} groups draw a fixed number of clients, and each needs a sum of its own"
    if (doubt := doubt_variance(read_variance_settings(scenario))) and not shows_independent_rounds(scenario, process):
        return doubt
    return design if faults is None else thin(design, faults.success_probability)


def shows_independent_rounds(scenario: Scenario, process: ParticipationProcess) -> bool:
    """Test the cohorts of a user's process for a link between rounds, because its design describes only one round."""
    processes = list_linked_processes(scenario)
    if scenario.buffered_server is not None or not processes or not all(map(is_users, processes)):
        return False
    return has_independent_rounds(process, scenario.rounds)


def explain_missing_estimate(scenario: Scenario, adapters: AdapterLayout | None) -> str | None:
    """Return why a scenario has no estimate under any rule, or None."""
    if is_gossip(scenario.strategy):
        return "gossip has no server update; see the consensus distance"
    if not scenario.evaluate.update_variance:
        return "`evaluate.update_variance` is false"
    if isinstance(scenario.strategy, StockFlowerStrategy):
        return "a strategy of Flower does not reveal its weights"
    if isinstance(scenario.strategy, ClusteredStrategy):
        return "each cluster has an update of its own"
    if scenario.buffered_server is not None:
        return "a buffered server mixes updates of different models; use `probe`"
    if adapters is not None and adapters.layer_names:
        return "a LoRA model is not linear in its factors; use `probe`"
    return None


def plan_sampling_variance(
    scenario: Scenario,
    rule: Rule,
    trial_round: tuple[Parameters, Population, Cohort],
    design: SamplingDesign | str,
    partial_work: PartialWork | None,
) -> EstimateSamplingVariance | str:
    """Return the estimating step, or the reason why there is none."""
    if isinstance(design, str):
        return add_remedy(design, scenario)
    params, population, cohort = trial_round
    rule = renumber_options(rule, population)
    is_partial = partial_work is not None
    step = plan_estimate(rule, params, population, design, cohort, has_partial_work=is_partial)
    if isinstance(step, str) or not isinstance(scenario.effective_privacy, ClientSidePrivacy):
        return step
    return replace(step, assumption=f"{step.assumption}; the noise that clients add is part of their updates")


def connect_to_clock(step: AggregationStep, environment: ParticipationSimulator) -> AggregationStep:
    """Let the estimate ask for the chances of meeting a deadline, which depend on each round's messages."""
    clock = environment.clock
    if isinstance(step, EstimateSamplingVariance) and clock and clock.jitter and clock.deadline_s is not None:
        return replace(step, find_chances=environment.compute_chances_in_time)
    return step
