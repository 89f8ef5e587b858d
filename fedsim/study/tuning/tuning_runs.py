"""Train the trials that the searches of a comparison propose, batch by batch, and score them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import isnan, nan, sqrt

import numpy as np

from fedsim.analysis.frames import load_runs
from fedsim.analysis.results.run_set import get_global_model_metric
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.tuning import NOT_LEARNED, GridSearchResults, TuningCandidateResult
from fedsim.metrics.catalog import MetricCatalog, read_catalog
from fedsim.metrics.validity import is_measured, is_undefined
from fedsim.scenario import Scenario
from fedsim.scenario.checks.idle_settings import find_rising_schedules
from fedsim.study.execution.run_execution import PlannedRun
from fedsim.study.tuning.failures import raise_if_broken, raise_if_interrupted
from fedsim.study.tuning.optimized_metric import choose_search_metric
from fedsim.study.tuning.planning import TuningCandidate, TuningGrid
from fedsim.study.tuning.searches.search import Conclusion
from fedsim.study.tuning.searches.space import CHANCE, Point, Scale

LEAST_GAIN = 0.01
"""The share of its untrained error that a model must remove to count as having learned."""

Execute = Callable[[Sequence[PlannedRun]], Sequence[RunResult]]
OnBatch = Callable[[Sequence[tuple[Point, PlannedRun]]], None]


@dataclass
class Trial:
    """One run of a search."""

    point: Point
    run: PlannedRun
    outcome: RunResult
    _curves: dict[str, dict[int, float]] = field(default_factory=dict)

    @property
    def has_finished(self) -> bool:
        """Whether the run was trained, and did not diverge."""
        return not self.outcome.exit_code and self.outcome.status != NOT_RUN

    def _resolve(self, metric: str) -> str:
        return metric if metric in self.outcome.final else get_global_model_metric(metric)

    def read_curve(self, metric: str) -> dict[int, float]:
        """Return a metric's values by round."""
        if self.outcome.curves is not None:
            rounds, values = self.outcome.curves.get(self._resolve(metric), ((), ()))
            # A record has NaN and infinity as text.
            return dict(zip(rounds, map(float, values), strict=True))
        _load_curves([self], metric)
        return self._curves[metric]

    def read_last(self, metric: str, count: int, after: int = 0) -> list[float]:
        """Return the last values after a round, or none if the run did not finish."""
        if not self.has_finished:
            return []
        if count == 1 and self._resolve(metric) in self.outcome.final:
            return [float(self.outcome.final[self._resolve(metric)])]
        return [value for round, value in self.read_curve(metric).items() if round > after][-count:]


def _load_curves(trials: Sequence[Trial], metric: str) -> None:
    """Read the curves that the trials lack. Opening the database costs more than reading many curves."""
    missing = [trial for trial in trials if metric not in trial._curves]
    if not missing:
        return
    rows = load_runs([trial.outcome for trial in missing], [*{trial._resolve(metric) for trial in missing}])
    curves: dict[tuple[str, str], dict[int, float]] = {}
    for run, name, round, value in rows.sort_values("round")[["run", "metric", "round", "value"]].to_numpy().tolist():
        curves.setdefault((str(run), name), {})[round] = value
    for trial in missing:
        trial._curves[metric] = curves.get((str(trial.outcome.summary.get("run")), trial._resolve(metric)), {})


@dataclass
class TuningProgress:
    """The trials so far of every method in one setting. `last` is the number of final evaluations to average."""

    grid: TuningGrid
    last: int
    trials: list[Trial] = field(default_factory=list)

    @property
    def metric(self) -> str:
        """The metric that chooses."""
        return self.grid.request.metric or self._choose_default_metric(self.trials)

    def _choose_default_metric(self, trials: Sequence[Trial]) -> str:
        # One trial of each method, so that the choice does not change while the searches go on.
        first = {trial.run.entry: trial.outcome for trial in reversed(trials) if trial.outcome.final}
        return choose_search_metric([*first.values()])

    @property
    def unfinished(self) -> set[str]:
        """The methods with a trial outside the part of a card that was asked for. Nothing is chosen for them."""
        return {trial.run.entry for trial in self.trials if trial.outcome.status == NOT_RUN}

    def plan_batch(self) -> list[tuple[Point, PlannedRun]]:
        """Return the next runs of all methods, ordered by seed."""
        if not self.trials:
            return self.grid.plan_first_batch()
        self.preload_curves()
        batch = []
        for label in self.grid.searches:
            if label not in self.unfinished:
                scores = self._read_scores(label)
                for point in self.grid.propose(label, scores, self._read_scale(label)):
                    batch += [(point, run) for run in self.grid.plan_trial(label, point, len(scores.get(point, ())))]
        return sorted(batch, key=lambda pair: pair[1].scenario.seed)

    def preload_curves(self) -> None:
        """Read the curves of all trials at once."""
        # Recorded trials carry their curves, and may have no ID.
        stored = [trial for trial in self.trials if trial.has_finished and trial.outcome.curves is None]
        _load_curves(stored, self.metric)

    def _group_trials(self, label: str) -> dict[Point, list[Trial]]:
        groups: dict[Point, list[Trial]] = {}
        for trial in self.trials:
            if trial.run.entry == label:
                groups.setdefault(trial.point, []).append(trial)
        return groups

    def _list_finished(self, label: str) -> list[Trial]:
        return [trial for trial in self.trials if trial.run.entry == label and trial.has_finished]

    def _read_catalog(self, label: str) -> MetricCatalog:
        # A method may return a metric that only another method's file declares.
        return read_catalog(trial.outcome.summary for trial in (*self._list_finished(label), *self.trials))

    def _choose_metric(self, label: str) -> str:
        """Return `metric`, or the method's own default if it does not report that."""
        metric = self.metric
        own = self._list_finished(label)
        if own and not is_measured(metric, own[0].outcome.summary):
            return self._choose_default_metric(own)
        if not own or any(trial.read_last(metric, 1) for trial in own):
            return metric
        return self._choose_default_metric(own)

    def _read_scale(self, label: str) -> Scale:
        metric = self._choose_metric(label)
        own = self._list_finished(label)
        # Fine-tuning trains a personal model even in round 0.
        is_trained = metric.startswith("personal_") and any(trial.run.scenario.personal_epochs for trial in own)
        untrained = own[0].read_curve(metric).get(0, nan) if own and not is_trained else nan
        catalog = self._read_catalog(label)
        low, high = catalog.get_bounds(metric)
        return Scale(untrained, high) if catalog.higher_is_better(metric) else Scale(-untrained, -low)

    def _read_averaged(self, trial: Trial, metric: str) -> list[float]:
        if self.last > 1:
            return trial.read_last(metric, self.last)
        half = trial.outcome.summary.get("rounds", 0) // 2
        return trial.read_last(metric, self.grid.search.late_evaluations, after=half) or trial.read_last(metric, 1)

    def _score_trials(self, label: str) -> dict[Point, tuple[float, ...]]:
        """Return the score of each of a method's runs, in the metric's own direction."""
        metric = self._choose_metric(label)
        sign = self._read_sign(label)
        scale = self._read_scale(label)

        def score(trial: Trial) -> float:
            late = [sign * value for value in self._read_averaged(trial, metric)]
            return sign * self.grid.search.score(late, scale) if late else nan

        return {point: tuple(map(score, trials)) for point, trials in self._group_trials(label).items()}

    def _read_sign(self, label: str) -> int:
        return 1 if self._read_catalog(label).higher_is_better(self._choose_metric(label)) else -1

    def _has_learned(self, label: str, point: Point) -> bool:
        """Return False if a point's runs are known to gain no more than noise over their untrained models."""
        trials = self._group_trials(label)[point]
        metric = self._choose_metric(label)
        scale = self._read_scale(label)
        if isnan(scale.untrained) or not all(trial.has_finished for trial in trials):
            return True
        sign = self._read_sign(label)
        before = sign * np.array([trial.read_curve(metric).get(0, nan) for trial in trials])
        after = sign * np.array(self._score_trials(label)[point])
        if len(trials) > 1 and np.mean(after - before) <= np.std(after - before, ddof=1) / sqrt(len(trials)):
            return False
        # A model that predicts one class beats a random one by a few points. A loss may have a high floor instead.
        least = CHANCE if scale.perfect == 1 else LEAST_GAIN
        return not replace(scale, untrained=float(before.mean())).measure_progress(float(after.mean())) <= least

    def _read_scores(self, label: str) -> dict[Point, list[float]]:
        """Return the scores as the search sees them: higher is better, and the seeds of one trial are averaged."""
        sign = self._read_sign(label)
        width = self.grid.request.num_seeds
        scores = {}
        for point, values in self._score_trials(label).items():
            scores[point] = [sign * sum(values[k : k + width]) / width for k in range(0, len(values), width)]
        return scores

    def choose_scenarios(self) -> dict[str, Scenario]:
        """Return each method's scenario with its best values. Unlike `summarize`, this computes no margins."""
        return {
            label: search.build_candidate(self._conclude(label).choice).comparison_scenario
            for label, search in self.grid.searches.items()
            if label not in self.unfinished
        }

    def _conclude(self, label: str) -> Conclusion:
        space = self.grid.searches[label].space
        return self.grid.search.conclude(space, self._read_scores(label), self._read_scale(label))

    def summarize(self) -> tuple[GridSearchResults, dict[str, Scenario]]:
        """Return the results, and each method's scenario with its best values."""
        grid = self.grid
        tried: list[TuningCandidateResult] = []
        chosen: dict[str, TuningCandidate] = {}
        open_keys: dict[str, tuple[str, ...]] = {}
        edge_keys: dict[str, tuple[str, ...]] = {}
        untried: dict[str, tuple[dict[str, float], ...]] = {}
        verdicts = {}
        margins: dict[str, float | None] = {}
        endings = {}
        metrics = {label: self._choose_metric(label) for label in grid.searches}
        for label, search in grid.searches.items():
            groups = self._group_trials(label)
            if label in self.unfinished or not groups:
                continue
            for point, values in self._score_trials(label).items():
                trials = groups[point]
                runs = tuple(str(trial.outcome.summary.get("run", "")) for trial in trials)
                failure = next((trial.outcome.error for trial in trials if trial.outcome.status == "failed"), "")
                undefined = any(is_undefined(metrics[label], trial.outcome.summary) for trial in trials)
                tried.append(TuningCandidateResult(label, search.name_values(point), values, runs, failure, undefined))
            conclusion = self._conclude(label)
            chosen[label] = search.build_candidate(conclusion.choice)
            open_keys[label] = tuple(search.keys[k] for k in conclusion.open_axes)
            edge_keys[label] = tuple(search.keys[k] for k in conclusion.edge_axes)
            margins[label] = None
            if not self._has_learned(label, conclusion.choice):
                verdicts[label] = NOT_LEARNED
                continue
            if conclusion.untried:
                untried[label] = tuple({search.keys[k]: value} for k, value in conclusion.untried)
            # Without a budget, the user asks for the best of the listed values, and for nothing beyond them.
            if grid.request.budget is not None:
                scores = self._read_scores(label)
                scale = self._read_scale(label)
                margins[label] = grid.search.measure_margin(search.space, scores, conclusion.choice, scale)
            if conclusion.ending:
                endings[label] = conclusion.ending
        counts = (len(self._read_averaged(trial, metrics[trial.run.entry])) for trial in self.trials)
        averaged = min(filter(None, counts), default=self.last)
        summary = GridSearchResults(
            metric=self.metric,
            validation_fraction=grid.validation_fraction,
            validation_source="test" if grid.uses_test_reserve else "training",
            axes=grid.tuned_axes,
            seeds=grid.seeds[: max((len(point.results) for point in tried), default=grid.request.num_seeds)],
            grid_points=tuple(tried),
            skip_reasons=grid.skip_reasons,
            last=max(self.last, averaged),
            num_averaged=averaged,
            budget=grid.budget,
            open_keys=open_keys,
            edge_keys=edge_keys,
            metrics={label: metric for label, metric in metrics.items() if metric != self.metric},
            choices={label: candidate.values for label, candidate in chosen.items()},
            verdicts=verdicts,
            caveats=(*grid.caveats, *_list_rising_rates(chosen)),
            untried=untried,
            margins=margins,
            endings=endings,
            _catalogs={label: self._read_catalog(label) for label in grid.searches},
        )
        return summary, {label: candidate.comparison_scenario for label, candidate in chosen.items()}


def _list_rising_rates(chosen: Mapping[str, TuningCandidate]) -> Iterator[str]:
    for label, candidate in chosen.items():
        for path, text in find_rising_schedules(candidate.comparison_scenario):
            yield f"The tuned values of {label} do not suit `{'.'.join(path)}`: {text}."


def run_searches(settings: Sequence[TuningProgress], execute: Execute, on_batch: OnBatch | None = None) -> None:
    """Advance all searches together until they end, so that each batch has work for many cores.

    Raises
    ------
    TuningError : a trial has no score for a reason outside it, or all first trials of a method failed.
    """
    while batch := [(progress, *planned) for progress in settings for planned in progress.plan_batch()]:
        runs = [run for _, _, run in batch]
        if on_batch is not None:
            on_batch([(point, run) for _, point, run in batch])
        outcomes = execute(runs)
        raise_if_interrupted(runs, outcomes)
        is_first = not any(progress.trials for progress in settings)
        for (progress, point, run), outcome in zip(batch, outcomes, strict=True):
            progress.trials.append(Trial(point, run, outcome))
        if is_first:
            raise_if_broken(runs, outcomes)
