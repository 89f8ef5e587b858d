"""Build the simulation of which clients are available, and when they reply."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from fedsim.core import ClientData, EnvironmentInfo, ParticipationProcess, Population
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.contracts import Ids
from fedsim.data.client_labels import LabelReader, describe_clients
from fedsim.participation.attackers import add_attackers
from fedsim.participation.clock import VirtualClock
from fedsim.participation.held_out_clients import ProcessWithoutHeldOutClients
from fedsim.participation.message_account import MessageAccount
from fedsim.participation.partial_work import PartialWork
from fedsim.participation.selector import Selection, get_adaptive_selector
from fedsim.participation.simulator import ParticipationSimulator
from fedsim.scenario import Scenario
from fedsim.strategies.clusters.clustered import get_clients_per_cluster


def build_environment_info(
    scenario: Scenario,
    data: ClientData,
    inputs: Sequence[HashedInputFile],
    read_labels: LabelReader | None = None,
    *,
    is_stored: bool = False,
) -> EnvironmentInfo:
    """Collect the run's settings that client sampling depends on, such as the seed and the number of clients."""
    # The result is used as a cache key, so it must differ if the input files differ.
    content = "".join(file.sha256 for file in inputs)
    world = describe_clients(data, scenario.seed, scenario.folder, content, read_labels)
    return replace(world, is_stored=is_stored, client_names=replace(world.client_names, prefers_names=is_stored))


def build_availability(
    scenario: Scenario, population: Population, info: EnvironmentInfo
) -> ParticipationProcess | None:
    """Return the process before `participation.select`, if a synchronous server selects."""
    config = scenario.effective_participation
    if not isinstance(config.select, Selection) or scenario.buffered_server is not None:
        return None
    process = add_attackers(replace(config, select=None).process(info), population.attackers)
    return process if population.held_out is None else ProcessWithoutHeldOutClients(process, population.held_out)


def create_simulator(
    scenario: Scenario,
    process: ParticipationProcess,
    clock: VirtualClock | None,
    gradients: Ids,
    account: MessageAccount,
    availability: ParticipationProcess | None,
    partial_work: PartialWork | None,
) -> ParticipationSimulator:
    """Create the simulator of synchronous rounds, in which the clients compute `gradients` (N,) each."""
    faults = scenario.faults
    selects_by_cluster = get_clients_per_cluster(scenario.strategy) is not None
    return ParticipationSimulator(
        process,
        clock,
        gradients,
        account,
        None if faults is None else partial(faults.find_lost_replies, scenario.seed),
        availability=availability,
        is_adaptive=selects_by_cluster or get_adaptive_selector(scenario.participation) is not None,
        partial_work=partial_work,
    )
