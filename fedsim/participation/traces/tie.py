"""Tie availability to the data: give the devices that are online least to the clients that hold certain classes.

A client's score is the mean rank of its labels, or its mean target. Let z be the normal score of its rank by that, and
e the normal score of its randomly drawn device's rank by time online. The clients then take the devices in the order of

    tie * z + sqrt(1 - tie²) * e
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import sqrt

import numpy as np

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.client_labels import ClientLabels, DataEnvironment
from fedsim.core.contracts import Vector
from fedsim.core.rng import create_generator
from fedsim.participation.membership import GroupEnvironment, read_labels
from fedsim.participation.traces.replay import AvailabilityTraceProcess

ClassName = str | bool | int
_MAX_LISTED_CLASSES = 20


def tie_devices(
    trace: AvailabilityTraceProcess, world: EnvironmentInfo, tie: float, rare_classes: Sequence[ClassName] | None
) -> AvailabilityTraceProcess:
    """Return a randomly assigned trace with the same devices and copies, handed to other clients."""
    from scipy.special import ndtri
    from scipy.stats import rankdata

    count = world.num_clients
    by_time_online = np.lexsort((trace.shifts_s, trace.devices, trace.compute_shares()))
    noise = np.empty(count)
    noise[by_time_online] = ndtri((np.arange(count) + 0.5) / count)
    # Clients with equal scores share their mean rank, so only chance orders them.
    z = ndtri((rankdata(score_clients(world, rare_classes)) - 0.5) / count)
    taken = np.empty(count, np.int64)
    taken[np.lexsort((noise, tie * z + sqrt(1 - tie**2) * noise))] = by_time_online
    return replace(
        trace, devices=trace.devices[taken], shifts_s=trace.shifts_s[taken], lengths_s=trace.lengths_s[taken]
    )


def score_clients(world: EnvironmentInfo, rare_classes: Sequence[ClassName] | None) -> Vector:
    """Return each client's score. Raise ScenarioError if the data have neither classes nor numeric targets."""
    # All groups of a run share one order of the classes.
    if isinstance(world, GroupEnvironment):
        return score_clients(world.outer, rare_classes)[world.members]
    labels = _read_labels(world)
    if labels.means is not None:
        if rare_classes:
            raise ScenarioError("participation.rare_classes: a regression has no classes; remove this key")
        scores = labels.means
    else:
        seed = world.run_seed if isinstance(world, DataEnvironment) else world.seed
        ranks = _rank_named_classes(labels, rare_classes) if rare_classes else _draw_ranks(labels, seed)
        scores = labels.counts @ ranks / np.maximum(labels.totals, 1)
    has_labels = labels.totals > 0
    return np.where(has_labels, scores, np.median(scores[has_labels]))


def _read_labels(world: EnvironmentInfo) -> ClientLabels:
    if world.label_counts is None:
        raise ScenarioError("participation.tie: needs the clients' labels, which this server cannot see; remove it")
    labels = read_labels(world)
    if labels is None or labels.kind == "labels" or not labels.totals.any():
        found = "neither" if labels is None or labels.kind != "labels" else "several labels"
        text = f"ranks the clients by their examples' class or numeric target, but these examples have {found}"
        raise ScenarioError(f"participation.tie: {text}; remove this key")
    return labels


def _draw_ranks(labels: ClientLabels, seed: int) -> Vector:
    # A model may number the classes otherwise, or add empty ones. Neither must change who gets which device.
    present = sorted(np.flatnonzero(labels.counts.sum(axis=0)).tolist(), key=labels.names.__getitem__)
    ranks = np.zeros(len(labels.names))
    ranks[present] = create_generator(seed, "participation.trace.tie").permutation(len(present))
    return ranks


def _rank_named_classes(labels: ClientLabels, rare_classes: Sequence[ClassName]) -> Vector:
    present = {labels.names[k]: k for k in np.flatnonzero(labels.counts.sum(axis=0)).tolist()}
    ranks = np.ones(len(labels.names))
    for wanted in map(str, rare_classes):
        # YAML turns `true` into a value that prints as "True".
        matches = [wanted] if wanted in present else [name for name in present if name.casefold() == wanted.casefold()]
        if len(matches) != 1:
            listed = ", ".join([*present][:_MAX_LISTED_CLASSES]) + (
                ", ..." if len(present) > _MAX_LISTED_CLASSES else ""
            )
            raise ScenarioError(f"participation.rare_classes: no client holds the class {wanted}; choose from {listed}")
        ranks[present[matches[0]]] = 0
    if not ranks[[*present.values()]].any():
        raise ScenarioError("participation.rare_classes: names every class, so no client is rarer; leave some out")
    return ranks
