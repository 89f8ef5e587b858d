"""Carry a parent's state over to the settings of its branch.

A state may hold copies of settings, such as a rule's cutoff or its 1/p_i. To find them in any rule, fedsim compares
the states before round 1 under the old and the new settings. A part in which they differ gets its new value if training
has left it as it was. Otherwise the state cannot follow the change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import fields, is_dataclass, replace
from typing import Any

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.state_serialization import pack_state
from fedsim.engine.branch.changes import Change, refuse
from fedsim.engine.branch.point import join_cohorts
from fedsim.engine.checkpoint.storage import VerifiedCheckpoint
from fedsim.engine.experiment import Experiment
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.feature import RunState
from fedsim.engine.round.features import list_features
from fedsim.engine.round.selection import END_OF_ROUND
from fedsim.engine.run.open_backend import create_training_loop
from fedsim.participation.departures import find_last_rounds
from fedsim.participation.traces.pace import jumps_in_log
from fedsim.run_folder.reader import RunRecord
from fedsim.scenario.plugins import find_plugins
from fedsim.server.sampling_variance import restart_counts
from fedsim.strategies.peers import is_gossip

_TRAINING_ONLY = ("grid", "run_id", "schedule_hash", "emit", "csv", "signals", "write_checkpoint", "on_phase")


class _CannotFollowError(Exception):
    """Names a part of the state."""


def check_clients_can_follow(parent: Experiment, branch: Experiment, changes: Sequence[Change]) -> None:
    """Raise ScenarioError unless the branch has the parent's clients, and they store the same things."""
    if parent.num_nodes != branch.num_nodes:
        raise refuse(["engine.nodes"], f"the checkpoint holds the clients' state in {parent.num_nodes} nodes")
    if parent.client_state != branch.client_state:
        reason = "the clients would store other arrays than the checkpoint holds"
        stored_before = parent.scenario.strategy.stores_updates
        if stored_before != branch.scenario.strategy.stores_updates:
            which, other = ("parent", "branch") if stored_before else ("branch", "parent")
            reason = f"the {which}'s rule stores updates, and the {other}'s does not"
        raise refuse(_list_suspects(changes), reason)
    if not _are_equal(_describe_clients(parent), _describe_clients(branch)):
        raise refuse(_list_suspects(changes), "the clients' data, their groups or the attackers would differ")
    # The checkpoint holds only counts of rounds, which the branch would charge at its own price.
    if not _are_equal(_price_one_round(parent), _price_one_round(branch)):
        keys = _list_suspects(changes) or [change.key for change in changes]
        raise refuse(keys, "the privacy account assumes that a round costs each client the same in the whole run")
    has_mail = is_gossip(parent.scenario.strategy) and parent.scenario.strategy.asynchronous is not None
    if has_mail and (find_last_rounds(branch.process) > find_last_rounds(parent.process)).any():
        raise refuse(_list_suspects(changes), "the parent has dropped the messages to clients that leave for good")


def _describe_clients(experiment: Experiment) -> tuple[Any, ...]:
    population = experiment.population
    groups = experiment.membership
    return population.num_examples, groups and groups.labels, population.attackers and population.attackers.mask


def _price_one_round(experiment: Experiment) -> Vector | None:
    ledger = experiment.privacy_ledger
    everyone = np.arange(experiment.population.num_clients)
    return None if ledger is None else ledger.compute_epsilons(ledger.add_round(ledger.start(), everyone, everyone))


def _list_suspects(changes: Sequence[Change]) -> list[str]:
    return [one.key for one in changes if one.affects_training or one.key.startswith(("evaluate.", "probe."))]


def carry_state_over(
    checkpoint: VerifiedCheckpoint, record: RunRecord, parent: Experiment, branch: Experiment, changes: Sequence[Change]
) -> RunState[Any]:
    """Return the state with which the branch begins. Raise ScenarioError if it cannot follow the changes."""
    old = _create_initial_state(parent)
    new = _create_initial_state(branch)
    modules = [plugin.module for plugin in find_plugins(parent.scenario).values()]
    saved = checkpoint.load_state(old, parent.population, modules)
    if parent.gossip_settings is None:
        _add_selector(saved.progress, old.progress, new.progress, parent, checkpoint.round)
        _add_rounds_of_stored_updates(saved.progress, old.progress, new.progress)
        # Under a deadline, the steps decide who replies.
        kinds = ("availability",) if parent.clock is None else ("availability", "steps")
        _restart_variance_counts(saved.progress, old.progress, new.progress, any(one.kind in kinds for one in changes))
        # The bias of estimated weights is measured against one set of probabilities.
        if not _are_equal(parent.population.probabilities, branch.population.probabilities):
            saved.progress.totals = replace(saved.progress.totals, weights=old.progress.totals.weights)
    else:
        _add_selector(saved, old, new, parent, checkpoint.round)
        _add_last_rounds_of_peers(saved, old, new, record)
    try:
        state: RunState[Any] = _follow(saved, old, new, "state")
    except _CannotFollowError as error:
        raise refuse(_list_suspects(changes), f"the parent's value has shaped {error}") from None
    if state.log_time is not None and jumps_in_log(parent.process, branch.process):
        state.log_time = replace(state.log_time, is_mixed=True)
    return state


def _create_initial_state(experiment: Experiment) -> RunState[Any]:
    environment = experiment.create_participation_simulator()
    loop = create_training_loop(
        experiment, environment, None, "cpu", check_folder=None, **dict.fromkeys(_TRAINING_ONLY)
    )
    loop.features = tuple(list_features(loop, (), Callbacks()))
    return loop.create_initial_state()


# Each of the next four fills in a part that only the branch keeps. It makes `old` equal `new` there, so that `_follow`
# leaves the part alone.


def _add_selector(saved: Any, old: Any, new: Any, parent: Experiment, rounds: int) -> None:
    if old.selection is None and new.selection is not None:
        process = join_cohorts(parent.branch, parent.process)
        cohorts = [np.append(process.cohort(round), END_OF_ROUND) for round in range(1, rounds + 1)]
        saved.selection = replace(new.selection, cohorts=np.concatenate(cohorts))
        old.selection = new.selection


def _add_rounds_of_stored_updates(saved: Any, old: Any, new: Any) -> None:
    if old.server.stored_in_round is None and new.server.stored_in_round is not None:
        saved.server = replace(saved.server, stored_in_round=saved.totals.last_seen)
        old.server = replace(old.server, stored_in_round=new.server.stored_in_round)


def _restart_variance_counts(saved: Any, old: Any, new: Any, has_other_cohorts: bool) -> None:
    if has_other_cohorts or not _are_equal(old.server.steps, new.server.steps):
        saved.server = restart_counts(saved.server, new.server, saved.round)
        old.server = restart_counts(old.server, new.server, saved.round)
        new.server = restart_counts(new.server, new.server, saved.round)


def _add_last_rounds_of_peers(saved: Any, old: Any, new: Any, record: RunRecord) -> None:
    if (old.progress.last_seen is None) == (new.progress.last_seen is None):
        return
    last_seen = copy(new.progress.last_seen)
    if last_seen is not None:
        for round in range(1, saved.progress.round + 1):
            if "participants" not in record.vectors.get(round, {}):
                raise refuse(["evaluate.clients"], "the parent's folder and database do not say who took part")
            last_seen[record.vectors[round]["participants"]] = round
    saved.progress = replace(saved.progress, last_seen=last_seen)
    old.progress = replace(old.progress, last_seen=new.progress.last_seen)


def _follow(saved: Any, old: Any, new: Any, name: str) -> Any:
    if _are_equal(old, new):
        return saved
    states = saved, old, new
    if is_dataclass(old) and len({type(state).__qualname__ for state in states}) == 1:
        keys = [field.name for field in fields(old) if field.init]
        parts = {
            key: _follow(getattr(saved, key), getattr(old, key), getattr(new, key), f"{name}.{key}") for key in keys
        }
        return replace(saved, **parts)
    if all(isinstance(state, Mapping) for state in states) and old.keys() == new.keys() <= saved.keys():
        return {**saved, **{key: _follow(saved[key], old[key], new[key], f"{name}.{key}") for key in old}}
    if all(isinstance(state, tuple | list) for state in states) and len(saved) == len(old) == len(new):
        items = [_follow(saved[k], old[k], new[k], f"{name}.{k}") for k in range(len(saved))]
        return items if isinstance(saved, list) else tuple(items)
    # A part that the parent lacked would miss the earlier rounds, unless it is a mere option.
    if _are_equal(saved, old) and (old is not None or np.isscalar(new)):
        return new
    raise _CannotFollowError(name)


def _are_equal(one: Any, other: Any) -> bool:
    left = pack_state(one)
    right = pack_state(other)
    return left.keys() == right.keys() and all(
        array.shape == right[name].shape and array.tobytes() == right[name].tobytes() for name, array in left.items()
    )
