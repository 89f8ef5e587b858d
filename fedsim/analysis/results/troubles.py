"""Find the runs whose status looks sound although their training has failed, also while they run."""

from __future__ import annotations

import os
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from fedsim.analysis.results.grouped import find_ends, find_last
from fedsim.analysis.results.outlines import POINTS, read_outlines
from fedsim.analysis.results.run_set import RecordedRun, RunSet, pick_run_per_seed
from fedsim.metrics.collapse import CLEAR_GAP, Ends, find_collapsed_seeds, format_score
from fedsim.store.database import Store

EXPLOSION = 10
"""A loss has exploded if it is this many times the initial model's."""
STALL = 0.98
"""A loss has not fallen if it is at least this share of the initial model's."""
MIN_ROUNDS = 50
"""A run gets this many rounds to begin learning."""
_LOSS = "test_loss"


@dataclass(frozen=True)
class Trouble:
    """`word` is "collapsed", "exploding" or "not learning". `reason` is a clause with the numbers."""

    word: str
    reason: str
    is_relative: bool = False
    """Whether only the other seeds show it."""


def find_troubles(store: Store, runs: Iterable[RecordedRun], stored: Iterable[RecordedRun]) -> dict[str, Trouble]:
    """Return the troubles of some runs by id. Their other seeds come from `stored`, whatever a view shows."""
    wanted = [run for run in runs if run.row.status not in ("diverged", "failed")]
    repeats: dict[Hashable, list[RecordedRun]] = {_identify(run): [] for run in wanted if run.succeeded}
    strategies = {run.row.strategy for run in wanted if run.succeeded}
    for run in stored:
        if run.succeeded and run.row.strategy in strategies and _identify(run) in repeats:
            repeats[_identify(run)].append(run)
    collapsed = dict(pair for seeds in repeats.values() if len(seeds) > 1 for pair in _compare_seeds(store, seeds))
    troubles = {run.row.run: _judge_loss(store, run) or collapsed.get(run.row.run) for run in wanted}
    return {run: trouble for run, trouble in troubles.items() if trouble}


def count_exploding(runs: RunSet, members: Iterable[RecordedRun]) -> int:
    """Return how many of some finished runs are "exploding". Unlike `find_troubles`, this needs no database."""
    curves = runs.read_curves([_LOSS])
    scored = (run for run in members if run.succeeded and run.choose_metric(_LOSS) == _LOSS)
    losses = (curves.get((run.row.run, _LOSS)) for run in scored)
    return sum(_has_exploded(find_ends(loss, "final", 1, is_higher=False)) for loss in losses if loss and len(loss[0]))


def _has_exploded(loss: Ends) -> bool:
    return bool(loss.after > EXPLOSION * loss.before > 0)


def _identify(run: RecordedRun) -> Hashable:
    # The seeds of a trial are for tuning to judge.
    if run.entry is None and run.get_value("validation"):
        return run.row.run
    return run.row.folder.rpartition(os.sep)[0] if run.entry else "", run.signature, run.is_replaced


def _compare_seeds(store: Store, repeats: Sequence[RecordedRun]) -> Iterator[tuple[str, Trouble]]:
    """Yield the seeds that a comparison's notes call collapsed."""
    runs = RunSet.from_runs(store, repeats)
    metric = runs.main_metric
    if metric is None or metric == "consensus_distance" or not runs.catalog.define(metric).better:
        return
    seeds = pick_run_per_seed(repeats)
    is_higher = runs.catalog.higher_is_better(metric)
    last = find_last(repeats)
    ends = {seed: own for seed, run in seeds.items() if (own := _read_ends(store, run, metric, last, is_higher))}
    for seed in find_collapsed_seeds(metric, ends, runs.catalog):
        score = format_score(ends[seed].after, in_percent=runs.catalog.define(metric).most == 1)
        reason = f"{runs.get_title(metric)} ended at {score}, far behind the other seeds"
        yield seeds[seed].row.run, Trouble("collapsed", reason, is_relative=True)


def _judge_loss(store: Store, run: RecordedRun) -> Trouble | None:
    # Only a summary says whether the global model beside personal ones is trained.
    if not run.row.summary and any(key.startswith(("personal.", "model.private")) for key, _ in run.signature):
        return None
    loss = _read_ends(store, run, _LOSS, 1, is_higher=False)
    if loss is None or not loss.after >= STALL * loss.before > 0:
        return None
    change = f"from {loss.before:.3g} to {loss.after:.3g}"
    if _has_exploded(loss):
        return Trouble("exploding", f"the loss has grown {change}")
    if run.row.round < MIN_ROUNDS:
        return None
    # An overconfident model can gain accuracy while its loss rises.
    accuracy = _read_ends(store, run, "test_accuracy", 1, is_higher=True)
    if accuracy is not None and accuracy.after - accuracy.before > CLEAR_GAP:
        return None
    if accuracy is not None and accuracy.best - accuracy.after > CLEAR_GAP:
        best, latest = (format_score(value, in_percent=True) for value in (accuracy.best, accuracy.after))
        return Trouble("collapsed", f"the accuracy has fallen from {best} to {latest}")
    return Trouble("not learning", f"the loss has gone {change} in {run.row.round:,} rounds")


_ENDS = WeakKeyDictionary[RecordedRun, dict[Hashable, Ends | None]]()
"""The service makes a new `RecordedRun` whenever a run changes."""


def _read_ends(store: Store, run: RecordedRun, metric: str, last: int, is_higher: bool) -> Ends | None:
    known = _ENDS.setdefault(run, {})
    key = metric, last, is_higher
    if key not in known:
        name = run.choose_metric(metric)
        curve = None if name is None else read_outlines(store, [(run.row, name)], POINTS).get(run.row.run)
        known[key] = None if curve is None else find_ends(curve, "final", last, is_higher=is_higher)
    return known[key]
