"""Resample the participants of a round with independent seeds, to estimate the bias and variance of an update.

The clients' probabilities stay fixed, even if they were drawn from the seed or from labels; only the cohort changes.
A Markov chain is sampled from its stationary distribution. Inside `separation`, whose rounds depend on all earlier
ones, it stays a chain. A trace or a schedule keeps the run's devices, and is read at a random round.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from math import ceil

import numpy as np

from fedsim.core import EnvironmentInfo, ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask, derive_rng_key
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
from fedsim.participation.processes.trace import AvailabilityTraceProcess, Trace
from fedsim.participation.simulator import ParticipationSimulator

FIXED_SCHEDULE_TYPES = (Schedule, Trace)
"""The participation processes that replay fixed data."""
_HORIZON = 10**9
"""A random round below this number falls on each part of a repeating trace about equally often."""


@dataclass
class _Jump:
    """A draw reads round `target` in place of round `source`. All replays share it, so that groups stay in step."""

    source: int = 1
    target: int = 1


@dataclass(frozen=True)
class _ShiftedProcess:
    replayed: ParticipationProcess
    rounds: int
    num_clients: int
    probabilities: Vector | None

    def cohort(self, round: int) -> Ids:
        return self.replayed.cohort(round + self.rounds)


@dataclass(frozen=True, kw_only=True)
class _Replay(Participation):
    """A run's own trace or schedule, whatever the seed."""

    kind: str = "replay"
    replayed: ParticipationProcess
    jump: _Jump

    def build_unmodified_process(self, world: EnvironmentInfo) -> ParticipationProcess:
        process = self.replayed
        source = self.jump.source
        target = self.jump.target
        if not isinstance(process, AvailabilityTraceProcess):
            return _ShiftedProcess(process, target - source, process.num_clients, process.probabilities)
        first_s = process.offset_s
        if not process.cycle:
            first_s = process.begin_s + (process.offset_s - process.begin_s) % process.round_s
            target = 1 + (target - 1) % max(1, ceil((process.until_s - first_s) / process.round_s))
        # It stays a trace, in which the simulator finds the dropouts.
        return replace(process, offset_s=first_s + (target - source) * process.round_s)


def make_cohort_sampler(
    config: Participation,
    world: EnvironmentInfo,
    faults: Faults | None = None,
    simulator: ParticipationSimulator | None = None,
    held_out: Mask | None = None,
) -> Callable[[int, int], Ids]:
    """Return a function that resamples the clients that reply in a round: (round, sample index) -> client IDs.

    With the run's `simulator`, it also leaves out those that are late, surplus or drop out. Their speeds stay fixed.
    """
    jump = _Jump()
    fixed_config = freeze_drawn_probabilities_and_graphs(config, world, jump=jump)

    def cohort(round: int, draw: int) -> Ids:
        seed = derive_rng_key(world.seed, "probe", round, draw) % 2**63  # the range of a scenario's seed
        jump.source = round
        jump.target = round + seed % _HORIZON
        process = fixed_config.process(replace(world, seed=seed))
        clients = process.cohort(round)
        if held_out is not None:
            clients = clients[~held_out[clients]]
        if simulator is not None:
            redrawn = replace(
                simulator,
                process=process,
                clock=None if simulator.clock is None else replace(simulator.clock, seed=seed),
                find_lost_replies=None if faults is None else partial(faults.find_lost_replies, seed),
            )
            clients = redrawn.set_cohort(round, clients, None).participants
        return clients if faults is None else faults.remove_failed_clients(seed, round, clients)

    return cohort


def freeze_drawn_probabilities_and_graphs(
    config: Participation, world: EnvironmentInfo, *, chained: bool = False, jump: _Jump | None = None
) -> Participation:
    """Return a copy of a participation config in which a new seed changes only who is sampled in each round.

    The bias and variance probe uses this copy to resample a round's participants. Random values that are drawn once per
    run, such as the clients' participation probabilities or a graph of clients, become constants in the copy.

    If client availability follows Markov chains, the copy uses independent Bernoulli draws instead. Both have the same
    distribution in a single round. Pass `chained=True` to keep the Markov chains.
    """
    if isinstance(config, FIXED_SCHEDULE_TYPES) and jump is not None:
        own = config.build_unmodified_process(world)
        return _Replay(replayed=own, jump=jump, modulate=config.modulate, select=config.select)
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
                config.of, build_nested_process_environment(world, 0), chained=True, jump=jump
            ),
        )
    from fedsim.participation.processes.walk import Walk

    if isinstance(config, Walk):
        graph = config.topology.get_graph(world, 0)
        once = graph.receivers < graph.senders
        pairs = np.stack([graph.receivers[once], graph.senders[once]], axis=1).tolist()
        from fedsim.graphs.topology import EdgeList

        return replace(config, topology=EdgeList(pairs=tuple(map(tuple, pairs))))
    if isinstance(config, Groups):
        inner = config.build_environment_per_group(world)
        parts = (
            freeze_drawn_probabilities_and_graphs(group.process, w, chained=chained, jump=jump)
            for group, w in zip(config.groups, inner, strict=True)
        )
        groups = (replace(group, process=part) for group, part in zip(config.groups, parts, strict=True))
        return replace(config, groups=tuple(groups))
    if isinstance(config, AllOf):
        inner = config.build_environment_per_process(world)
        parts = (
            freeze_drawn_probabilities_and_graphs(part, w, chained=chained, jump=jump)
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
