"""Train the trials that the searches of a comparison propose, batch by batch, and score them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import nan

import numpy as np

from fedsim.analysis.frames import load_runs
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.run_set import get_global_model_metric
from fedsim.analysis.tables import format_settings
from fedsim.analysis.tuning import GridSearchResults, TuningCandidateResult, rank_scores
from fedsim.core import FedsimError
from fedsim.metrics.registry import MAIN_METRICS, higher_is_better
from fedsim.scenario import Scenario
from fedsim.study.run_execution import PlannedRun
from fedsim.study.search.pattern import Point, find_open_axes, propose
from fedsim.study.search.tuning import TuningGrid

Execute = Callable[[Sequence[PlannedRun]], Sequence[RunResult]]


@dataclass
class Trial:
    """One run of a search. `values` are its final values of each metric that has been read."""

    point: Point
    run: PlannedRun
    outcome: RunResult
    values: dict[str, list[float]] = field(default_factory=dict)


@dataclass
class TuningProgress:
    """The trials so far of every method in one setting. `last` is the number of final evaluations to average."""

    grid: TuningGrid
    last: int
    trials: list[Trial] = field(default_factory=list)

    @property
    def metric(self) -> str:
        """The metric that chooses."""
        return self.grid.request.metric or _choose_default_tuning_metric([trial.outcome for trial in self.trials])

    @property
    def unfinished(self) -> set[str]:
        """The methods with a trial outside the part of a card that was asked for. Nothing is chosen for them."""
        return {trial.run.entry for trial in self.trials if trial.outcome.status == NOT_RUN}

    def plan_batch(self) -> list[tuple[Point, PlannedRun]]:
        """Return the next runs of all methods, ordered by seed."""
        if not self.trials:
            return self.grid.plan_first_batch()
        if self.grid.num_trials is None:
            return []
        batch = []
        for label, search in self.grid.searches.items():
            if label not in self.unfinished:
                scores = self._read_scores(label)
                for point in propose(search.space, scores, self.grid.num_trials):
                    batch += [(point, run) for run in self.grid.plan_trial(label, point, len(scores.get(point, ())))]
        return sorted(batch, key=lambda pair: pair[1].scenario.seed)

    def _group_trials(self, label: str) -> dict[Point, list[Trial]]:
        groups: dict[Point, list[Trial]] = {}
        for trial in self.trials:
            if trial.run.entry == label:
                groups.setdefault(trial.point, []).append(trial)
        return groups

    def _read_values(self, trials: Sequence[Trial]) -> tuple[float, ...]:
        metric = self.metric
        for trial in trials:
            if metric not in trial.values:
                trial.values[metric] = _read_final_metric_values(trial.outcome, metric, self.last)
        return tuple(float(np.mean(trial.values[metric])) if trial.values[metric] else nan for trial in trials)

    def _read_scores(self, label: str) -> dict[Point, list[float]]:
        """Return the scores as the search sees them: higher is better, and the seeds of one trial are averaged."""
        sign = 1 if higher_is_better(self.metric) else -1
        width = self.grid.request.num_seeds
        scores = {}
        for point, trials in self._group_trials(label).items():
            values = self._read_values(trials)
            scores[point] = [sign * sum(values[k : k + width]) / width for k in range(0, len(values), width)]
        return scores

    def summarize(self) -> tuple[GridSearchResults, dict[str, Scenario]]:
        """Return the results, and each method's scenario with its best values."""
        grid, metric = self.grid, self.metric
        sign = 1 if higher_is_better(metric) else -1
        tried: list[TuningCandidateResult] = []
        chosen: dict[str, Scenario] = {}
        open_keys: dict[str, tuple[str, ...]] = {}
        for label, search in grid.searches.items():
            if label in self.unfinished:
                continue
            results = {}
            for point, trials in self._group_trials(label).items():
                runs = tuple(str(trial.outcome.summary.get("run", "")) for trial in trials)
                results[point] = TuningCandidateResult(
                    label, search.name_values(point), self._read_values(trials), runs
                )
            best = max(results, key=lambda point: rank_scores([sign * value for value in results[point].results]))
            tried += results.values()
            chosen[label] = search.build_candidate(best).comparison_scenario
            open_keys[label] = tuple(
                search.keys[k] for k in find_open_axes(search.space, self._read_scores(label), best)
            )
        counts = [len(trial.values[metric]) for trial in self.trials if trial.values.get(metric)]
        summary = GridSearchResults(
            metric=metric,
            validation_fraction=grid.validation_fraction,
            axes=grid.tuned_axes,
            seeds=grid.seeds[: max((len(point.results) for point in tried), default=grid.request.num_seeds)],
            grid_points=tuple(tried),
            skip_reasons=grid.skip_reasons,
            last=self.last,
            num_averaged=min(counts, default=self.last),
            budget=grid.request.budget,
            open_keys=open_keys,
        )
        return summary, chosen


def run_searches(settings: Sequence[TuningProgress], execute: Execute) -> None:
    """Advance all searches together until they end, so that each batch has work for many cores.

    Raises
    ------
    TuningError : a run failed for a reason other than divergence.
    """
    while batch := [(progress, *planned) for progress in settings for planned in progress.plan_batch()]:
        runs = [run for _, _, run in batch]
        outcomes = execute(runs)
        _raise_if_runs_failed(runs, outcomes)
        for (progress, point, run), outcome in zip(batch, outcomes, strict=True):
            progress.trials.append(Trial(point, run, outcome))


def _raise_if_runs_failed(runs: Sequence[PlannedRun], outcomes: Sequence[RunResult]) -> None:
    failed = [(run, result) for run, result in zip(runs, outcomes, strict=True) if result.status == "failed"]
    if failed:
        lines = (f"tuning {name_trial(run)}, seed {run.scenario.seed}: {result.error}" for run, result in failed)
        raise TuningError("\n".join(dict.fromkeys(lines)), max(result.exit_code for _, result in failed))


def name_trial(run: PlannedRun) -> str:
    """Name a trial by its method and its values."""
    return f"{run.entry}, {format_settings(run.trial or {})}"


class TuningError(FedsimError):
    """Raised when some runs of hyperparameter tuning failed. Its exit code is the highest of theirs."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def _choose_default_tuning_metric(outcomes: Sequence[RunResult]) -> str:
    """Return the metric that hyperparameter tuning optimizes if the user names none.

    With personalization, this is the metric of the personalized models. Otherwise it is the accuracy or the loss.
    """
    if personal := next(filter(None, (outcome.main_personalization_metric for outcome in outcomes)), None):
        return personal
    reported = {name for outcome in outcomes for name in outcome.final}
    return next((name for name in MAIN_METRICS if name in reported), MAIN_METRICS[0])


def _read_final_metric_values(outcome: RunResult, metric: str, last: int) -> list[float]:
    """Return a metric's values at the final evaluations of a run, or an empty list if the run did not finish.

    `last` is the number of evaluations to return.
    """
    if outcome.exit_code or outcome.status == NOT_RUN:
        return []
    metric = metric if metric in outcome.final else get_global_model_metric(metric)
    if last == 1 and metric in outcome.final:
        return [float(outcome.final[metric])]
    rows = load_runs([outcome], [metric])
    # Round 0 evaluates the untrained model, which does not depend on the tuned values.
    values = rows[(rows["metric"] == metric) & (rows["round"] > 0)].sort_values("round")["value"]
    return [float(value) for value in values.tail(last)]
