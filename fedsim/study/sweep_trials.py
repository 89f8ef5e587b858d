"""Hyperparameter search: Optuna proposes batches of trials from the results of earlier batches.

The search stores nothing but its runs. A batch depends only on the seed, its index and the earlier results, so
repeating a search proposes the same trials and reuses their runs.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil, floor, inf, isfinite, nan
from statistics import fmean, median
from typing import TYPE_CHECKING, Any

from fedsim.analysis.frames import load_run, read_rounds_csv
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.table import format_settings
from fedsim.core import ScenarioError
from fedsim.core.rng import derive_rng_key
from fedsim.engine.trained.unseen_tests import keep_tests_unseen
from fedsim.metrics.catalog import MetricCatalog, get_process_catalog, read_catalog
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.metrics.validity import UNDEFINED, is_measured, is_undefined
from fedsim.scenario import EarlyStoppingConfig, Scenario, override
from fedsim.scenario.checks.search_space import ParsedHyperparameterSearch, SearchRange
from fedsim.study.phase_diagram_axes import is_scenario_valid_with_value
from fedsim.study.tuning.held_out import SplitFixer, reserve_tests_for_apps
from fedsim.study.tuning.optimized_metric import (
    check_metric_is_reported,
    choose_search_metric,
    reject_untrained_score,
    remove_early_stopping_target,
)
from fedsim.study.tuning.planning import DEFAULT_VALIDATION

if TYPE_CHECKING:
    import optuna
    from optuna.distributions import BaseDistribution

log = logging.getLogger(__name__)

MIN_TRIALS_FOR_PRUNING = 5
"""The number of finished trials after which median pruning starts."""
WARMUP_FRACTION = 0.25
"""The fraction of its rounds that a trial runs before it can be pruned."""

ProposedRun = tuple[dict[str, Any], Scenario]
"""One run's swept values, including its trial number and seed, and its scenario."""
TrialGenerator = Generator[list[ProposedRun], Sequence[RunResult], None]


@dataclass(frozen=True)
class SearchTrialScore:
    """The result of one trial of a hyperparameter search, averaged over the trial's seeds.

    Attributes
    ----------
    value : the final metric. None if the trial was pruned or failed, and NaN if it diverged or `is_undefined`.
    curve : the metric by round.
    """

    value: float | None
    curve: Mapping[int, float]
    is_undefined: bool = False

    @property
    def status(self) -> str:
        """The trial's status: `finished`, `pruned`, `diverged`, `undefined` or `failed`."""
        if self.is_undefined:
            return UNDEFINED
        if self.value is None:
            return "pruned" if self.curve else "failed"
        return "finished" if isfinite(self.value) else "diverged"


@dataclass
class SearchTrialScorer:
    """Scores the trials of a hyperparameter search, and keeps the learning curves of finished trials for pruning."""

    metric: str | None
    finished_curves: list[Mapping[int, float]] = field(default_factory=list)
    trials: dict[int, SearchTrialScore] = field(default_factory=dict)
    catalog: MetricCatalog = field(default_factory=get_process_catalog)

    @property
    def higher_is_better(self) -> bool:
        """Whether the hyperparameter search maximizes its metric, as for accuracy, instead of minimizing it."""
        return self.catalog.higher_is_better(self.metric or MAIN_METRICS[0])

    @property
    def best_trial(self) -> int | None:
        """The number of the best finished trial in a hyperparameter search. Ties go to the earliest trial."""
        values = {
            number: score.value for number, score in self.trials.items() if score.value is not None and score.curve
        }
        order = sorted(
            values, key=lambda number: (-values[number] if self.higher_is_better else values[number], number)
        )
        return order[0] if order else None

    def compute_pruning_thresholds(self, last: int) -> tuple[tuple[int, float], ...]:
        """Return the (round, metric value) thresholds at which a hyperparameter search stops (prunes) a poor trial.

        A trial stops if its metric in that round is worse than the threshold. Each threshold is the median of the
        finished trials in that round. Early rounds have no threshold, and neither has `last`, the final round of a
        trial.
        """
        if len(self.finished_curves) < MIN_TRIALS_FOR_PRUNING:
            return ()
        shared = set.intersection(*(set(curve) for curve in self.finished_curves))
        rounds = [round for round in sorted(shared) if WARMUP_FRACTION * last <= round < last]
        return tuple((round, median(curve[round] for curve in self.finished_curves)) for round in rounds)

    def score(self, runs: Sequence[RunResult], stop: EarlyStoppingConfig | None) -> SearchTrialScore:
        """Return the score of one trial of a hyperparameter search, computed from the trial's run for each seed.

        If a run diverged or its score is undefined, the trial ranks worst. If a run failed, the trial gets no score.

        Raises
        ------
        ScenarioError : the runs do not report the metric.
        """
        if any(run.status == "diverged" for run in runs):
            return SearchTrialScore(nan, {})
        if any(run.exit_code for run in runs):
            return SearchTrialScore(None, {})
        if self.metric is None:
            self.metric = choose_search_metric(runs[:1])
        self.catalog = read_catalog(run.summary for run in runs)
        if any(is_undefined(self.metric, run.summary) for run in runs):
            return SearchTrialScore(nan, {}, is_undefined=True)
        curves = [self._read_learning_curve(run) for run in runs]
        curve = {
            round: fmean(run_curve[round] for run_curve in curves)
            for round in curves[0]
            if all(round in run_curve for run_curve in curves)
        }
        thresholds = dict(stop.worse_than or ()) if stop is not None else {}
        ends = [(max(run_curve), run_curve[max(run_curve)]) for run_curve in curves]
        # A run that stopped below a pruning threshold was pruned.
        if any(
            end in thresholds and (value < thresholds[end] if self.higher_is_better else value > thresholds[end])
            for end, value in ends
        ):
            return SearchTrialScore(None, curve)
        value = fmean(value for _, value in ends)
        if not isfinite(value):
            return SearchTrialScore(nan, {})
        self.finished_curves.append(curve)
        return SearchTrialScore(value, curve)

    def _read_learning_curve(self, run: RunResult) -> dict[int, float]:
        frame = read_rounds_csv(run.folder)
        if self.metric in frame:
            points = frame[["round", self.metric]].dropna()
        else:  # A metric with a suffix, such as probe_variance.fedvarp, has no column in rounds.csv.
            rows = load_run(run.folder)
            points = rows[rows["metric"] == self.metric][["round", "value"]]
        if points.empty or not is_measured(str(self.metric), run.summary):
            choices = ", ".join(name for name in run.final if name != "round" and is_measured(name, run.summary))
            raise ScenarioError(f"sweep.metric: {self.metric} was not measured in {run.folder}; choose from {choices}")
        return dict(zip(*(points[name].tolist() for name in points), strict=True))


def hold_out_for_search(scenario: Scenario, search: ParsedHyperparameterSearch) -> Scenario:
    """Return the scenario of the trials. They are scored on held-out training data, and never meet its test set."""
    (scenario,) = reserve_tests_for_apps([scenario])
    keys: dict[str, Any] = dict.fromkeys(("sweep", "compare", "across"))
    # A quadratic problem has no examples to hold out.
    if scenario.validation is None and scenario.data.dataset != "quadratic":
        keys["validation"] = DEFAULT_VALIDATION
        source = "training data" if scenario.evaluate.test_reserve is None else "test set (`evaluate.test_reserve`)"
        log.warning("validation: note: the trials are scored on a fifth of the %s; this key sets the share", source)
    (base,) = keep_tests_unseen([override(scenario, [*keys.items()])], is_study=True)
    return base if search.seeds is None else SplitFixer(loads_data=True).fix(base)


def generate_trials(base: Scenario, search: ParsedHyperparameterSearch, scorer: SearchTrialScorer) -> TrialGenerator:
    """Yield the runs of a hyperparameter search batch by batch.

    The caller executes each batch, and passes the results back with the generator's `send` method. If Optuna proposes
    the same hyperparameter values twice, they are trained only once.

    Raises
    ------
    ScenarioError : Optuna is not installed, or the runs do not report the metric.
    """
    study = _create_optuna_study()
    options = search.options
    own_stop = remove_early_stopping_target(base.stop)
    axes = _build_search_space(base, search)
    scores = dict[str, SearchTrialScore]()
    for first in range(0, options.trials, options.batch):
        # Optuna needs a 32-bit seed.
        study.sampler = _create_optuna_sampler(options.search, derive_rng_key(base.seed, "search", first) % 2**32)
        proposals = [study.ask(axes) for _ in range(min(options.batch, options.trials - first))]
        suggested = [_get_trial_hyperparameters(proposal, search) for proposal in proposals]
        new: dict[str, tuple[int, dict[str, Any]]] = {}
        for proposal, values in zip(proposals, suggested, strict=True):
            if repr(values) not in scores:
                new.setdefault(repr(values), (proposal.number, values))
        # With several seeds, the score is a mean that no single run knows, so pruning is off.
        has_one_seed = search.seeds is None or len(search.seeds) == 1
        stop = _add_pruning_thresholds(own_stop, scorer, base.rounds) if options.prune and has_one_seed else own_stop
        runs = [_build_trial_runs(base, number, values, search.seeds, stop) for number, values in new.values()]
        if first == 0 and options.metric is not None:
            check_metric_is_reported("sweep.metric", options.metric, (run for trial in runs for _, run in trial))
        if first == 0:
            reject_untrained_score("sweep.metric", options.metric, (run for trial in runs for _, run in trial))
        results = (yield [run for trial in runs for run in trial]) if runs else []
        for index, key in enumerate(new):
            width = len(runs[index])
            scores[key] = scorer.score(results[index * width : (index + 1) * width], stop)
            scorer.trials[new[key][0]] = scores[key]
        for proposal, values in zip(proposals, suggested, strict=True):
            _report_trial_to_optuna(study, proposal, scores[repr(values)], 1 if scorer.higher_is_better else -1)


def _create_optuna_study() -> optuna.Study:
    try:
        import optuna
    except ImportError as error:
        raise ScenarioError("sweep.search: Optuna is not installed; run `pip install optuna`") from error
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    # Values are negated if lower is better, which is known only after the first runs.
    return optuna.create_study(direction="maximize")


def _create_optuna_sampler(kind: str, seed: int) -> optuna.samplers.BaseSampler:
    from optuna.samplers import RandomSampler, TPESampler

    # A whole batch is proposed before any result arrives. Without `constant_liar`, its trials would be very similar.
    return RandomSampler(seed=seed) if kind == "random" else TPESampler(seed=seed, constant_liar=True)


def _build_search_space(base: Scenario, search: ParsedHyperparameterSearch) -> dict[str, BaseDistribution]:
    """Return the Optuna distribution from which each hyperparameter of a search is sampled."""
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    space: dict[str, BaseDistribution] = {}
    for key, axis in search.search_space.items():
        if not isinstance(axis, SearchRange):
            # Optuna samples an index into the list of candidate values, because the values can have any type.
            space[key] = CategoricalDistribution(range(len(axis)))
        elif _is_integer_only_key(base, key, axis):
            space[key] = IntDistribution(ceil(axis.low), floor(axis.high), log=axis.log)
        else:
            space[key] = FloatDistribution(axis.low, axis.high, log=axis.log)
    return space


def _is_integer_only_key(base: Scenario, key: str, axis: SearchRange) -> bool:
    """Return whether a hyperparameter accepts only integers, by checking if a fractional value fails validation."""
    return (
        axis.low.is_integer() and axis.high.is_integer() and not is_scenario_valid_with_value(base, key, axis.low + 0.5)
    )


def _get_trial_hyperparameters(trial: optuna.Trial, search: ParsedHyperparameterSearch) -> dict[str, Any]:
    return {
        key: value if isinstance(axis := search.search_space[key], SearchRange) else axis[value]
        for key, value in trial.params.items()
    }


def _build_trial_runs(
    base: Scenario,
    number: int,
    values: Mapping[str, Any],
    seeds: Sequence[int] | None,
    stop: EarlyStoppingConfig | None,
) -> list[ProposedRun]:
    """Return the hyperparameter values and the scenario for each seed of one search trial."""
    chosen = replace(override(base, [*values.items()]), name=f"{base.name}: {format_settings(values)}"[:200], stop=stop)
    if seeds is None:
        return [({"trial": number, **values}, chosen)]
    return [({"trial": number, **values, "seed": seed}, replace(chosen, seed=seed)) for seed in seeds]


def _add_pruning_thresholds(
    stop: EarlyStoppingConfig | None, scorer: SearchTrialScorer, last: int
) -> EarlyStoppingConfig | None:
    """Return early-stopping settings with added thresholds that end (prune) a poor trial of a hyperparameter search.

    Early stopping can monitor only one metric. The settings are therefore returned unchanged if they already monitor a
    different metric than the search optimizes.
    """
    thresholds = scorer.compute_pruning_thresholds(last)
    if not thresholds or (stop is not None and stop.metric not in (None, scorer.metric)):
        return stop
    stop = stop or EarlyStoppingConfig()
    stricter = max if scorer.higher_is_better else min
    limits = (*(stop.worse_than or ()), *thresholds)
    joined = {at: stricter(value for round, value in limits if round == at) for at, _ in limits}
    return replace(stop, metric=scorer.metric, worse_than=tuple(joined.items()))


def _report_trial_to_optuna(study: optuna.Study, trial: optuna.Trial, score: SearchTrialScore, sign: int) -> None:
    """Report the score of a hyperparameter search trial to Optuna, which maximizes it.

    The score is multiplied by `sign`: 1 for a metric such as accuracy, and -1 for a metric such as loss.
    """
    from optuna.trial import TrialState

    for round, value in score.curve.items():
        trial.report(sign * value, round)
    if score.value is not None:
        study.tell(trial, sign * score.value if isfinite(score.value) else -inf)
    else:
        study.tell(trial, state=TrialState.PRUNED if score.curve else TrialState.FAIL)
