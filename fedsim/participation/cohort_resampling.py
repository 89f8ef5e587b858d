"""Resample the participants of a round with independent seeds, to estimate the bias and variance of an update.

The clients' probabilities stay fixed, even if they were drawn from the seed or from labels; only the cohort changes.
A Markov chain is sampled from its stationary distribution. Inside `separation`, whose rounds depend on all earlier
ones, it stays a chain.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import derive_rng_key
from fedsim.graphs.topology import EdgeList
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.config import Participation, build_nested_process_environment
from fedsim.participation.distributions import ProbabilityDistribution, resolve_probabilities
from fedsim.participation.faults import Faults
from fedsim.participation.processes.all_of import AllOf
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.groups import Groups
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.separation import Separation
from fedsim.participation.processes.trace import Trace
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.processes.walk import Walk

FIXED_SCHEDULE_TYPES = (Schedule, Trace)
"""The participation processes that replay fixed data, so that their cohorts cannot be resampled."""


def make_cohort_sampler(
    config: Participation, world: EnvironmentInfo, faults: Faults | None = None
) -> Callable[[int, int], Ids]:
    """Return a function that resamples the participants of a round: (round, sample index) -> client IDs.

    Clients that suffer a simulated failure, such as a crash, are left out of each sample.

    Raises
    ------
    ScenarioError : the scenario replays recorded participants, so there is nothing random to resample.
    """
    _reject_fixed_schedules(config)
    fixed_config = freeze_drawn_probabilities_and_graphs(config, world)

    def cohort(round: int, draw: int) -> Ids:
        seed = derive_rng_key(world.seed, "probe", round, draw) % 2**63  # the range of a scenario's seed
        participants = fixed_config.process(replace(world, seed=seed)).cohort(round)
        return participants if faults is None else faults.remove_failed_clients(seed, round, participants)

    return cohort


def _reject_fixed_schedules(config: Participation) -> None:
    if isinstance(config, FIXED_SCHEDULE_TYPES):
        raise ScenarioError(
            f"probe: needs random participation, but `kind: {config.kind}` replays fixed participants; "
            "use a random kind such as bernoulli"
        )
    if isinstance(config, Groups | AllOf):
        for part in config.processes if isinstance(config, AllOf) else [group.process for group in config.groups]:
            _reject_fixed_schedules(part)


def freeze_drawn_probabilities_and_graphs(
    config: Participation, world: EnvironmentInfo, *, chained: bool = False
) -> Participation:
    """Return a copy of a participation config in which a new seed changes only who is sampled in each round.

    The bias and variance probe uses this copy to resample a round's participants. Random values that are drawn once per
    run, such as the clients' participation probabilities or a graph of clients, become constants in the copy.

    If client availability follows Markov chains, the copy uses independent Bernoulli draws instead. Both have the same
    distribution in a single round. Pass `chained=True` to keep the Markov chains.
    """
    if isinstance(config, Markov):
        listed = tuple(resolve_probabilities(config.probabilities, world).tolist())
        if chained:
            return replace(config, probabilities=listed)
        return Bernoulli(probabilities=listed, modulate=config.modulate, select=config.select)
    if isinstance(config, Bernoulli | Cyclic):  # `phase: turns` accepts a number but not a list
        drawn = isinstance(config.probabilities, ProbabilityDistribution)
        return (
            replace(config, probabilities=tuple(resolve_probabilities(config.probabilities, world).tolist()))
            if drawn
            else config
        )
    if isinstance(config, Separation):
        return replace(
            config,
            of=freeze_drawn_probabilities_and_graphs(
                config.of, build_nested_process_environment(world, 0), chained=True
            ),
        )
    if isinstance(config, Walk):
        graph = config.topology.get_graph(world, 0)
        once = graph.receivers < graph.senders
        pairs = np.stack([graph.receivers[once], graph.senders[once]], axis=1).tolist()
        return replace(config, topology=EdgeList(pairs=tuple(map(tuple, pairs))))
    if isinstance(config, Groups):
        inner = config.build_environment_per_group(world)
        parts = (
            freeze_drawn_probabilities_and_graphs(group.process, w, chained=chained)
            for group, w in zip(config.groups, inner, strict=True)
        )
        groups = (replace(group, process=part) for group, part in zip(config.groups, parts, strict=True))
        return replace(config, groups=tuple(groups))
    if isinstance(config, AllOf):
        inner = config.build_environment_per_process(world)
        parts = (
            freeze_drawn_probabilities_and_graphs(part, w, chained=chained)
            for part, w in zip(config.processes, inner, strict=True)
        )
        return replace(config, processes=tuple(parts))
    return config


def get_probabilities_if_clients_independent(config: Participation, world: EnvironmentInfo) -> Vector | None:
    """Return each client's participation probability if clients take part independently of each other, else None."""
    if config.has_modulation_or_selection:
        return None
    if isinstance(config, Full):
        return np.ones(world.num_clients)
    if isinstance(config, Bernoulli | Markov):
        return resolve_probabilities(config.probabilities, world)
    return None


def is_independent_bernoulli(config: Participation) -> bool:
    """Return whether participation is independent across both clients and rounds.

    >>> is_independent_bernoulli(Bernoulli(probabilities=0.5))
    True
    >>> is_independent_bernoulli(AllOf(processes=(Full(), Markov(probabilities=0.5))))
    False
    """
    if config.has_modulation_or_selection:
        return False
    if isinstance(config, AllOf):
        return all(map(is_independent_bernoulli, config.processes))
    if isinstance(config, Groups):
        return all(is_independent_bernoulli(group.process) for group in config.groups)
    return isinstance(config, Full | Bernoulli)


def get_uniform_cohort_size(config: Participation, num_clients: int) -> int | None:
    """Return m if every set of m clients is equally likely to be a round's cohort, else None.

    >>> get_uniform_cohort_size(Full(select=ClientSelection(size=3)), 10), get_uniform_cohort_size(Full(), 10)
    (3, 10)
    """
    if not isinstance(config, Uniform | Full) or replace(config, select=None).has_modulation_or_selection:
        return None
    size = config.size if isinstance(config, Uniform) else num_clients
    if isinstance(config.select, ClientSelection):
        return min(size, config.select.size)
    return None if config.has_modulation_or_selection else size
