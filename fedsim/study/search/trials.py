"""Hyperparameter search: Optuna proposes batches of trials from the results of earlier batches.

The search stores nothing but its runs. A batch depends only on the seed, its index and the earlier results, so
repeating
a search proposes the same trials and reuses their runs.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil, floor, inf, isfinite, nan
from statistics import fmean, median
from typing import TYPE_CHECKING, Any

from fedsim.analysis.frames import load_run, read_rounds_csv
from fedsim.analysis.outcome import RunResult
from fedsim.analysis.tables import format_settings
from fedsim.core import ScenarioError
from fedsim.core.rng import digest
from fedsim.metrics.registry import HEADLINES, higher_is_better
from fedsim.scenario import Scenario, Stop, override
from fedsim.scenario.checks.searches import ParsedSearch, SearchRange
from fedsim.study.axes import accepts_value
from fedsim.study.search.goals import require_metric, without_target

if TYPE_CHECKING:
    import optuna
    from optuna.distributions import BaseDistribution

MIN_FINISHED = 5
"""The number of finished trials after which median pruning starts."""
WARMUP_FRACTION = 0.25
"""The fraction of its rounds that a trial runs before it can be pruned."""

Proposed = tuple[dict[str, Any], Scenario]
"""One run's swept values, including its trial number and seed, and its scenario."""
Trials = Generator[list[Proposed], Sequence[RunResult], None]


@dataclass(frozen=True)
class TrialScore:
    """A trial's score, averaged over its runs.

    Attributes
    ----------
    value : the final metric. None if the trial was pruned or failed, and NaN if it diverged.
    curve : the metric by round.
    """

    value: float | None
    curve: Mapping[int, float]

    @property
    def status(self) -> str:
        """The trial's status: `finished`, `pruned`, `diverged` or `failed`."""
        if self.value is None:
            return "pruned" if self.curve else "failed"
        return "finished" if isfinite(self.value) else "diverged"


@dataclass
class TrialScorer:
    """Scores trials by a metric, and keeps the curves of finished trials for pruning."""

    metric: str | None
    finished: list[Mapping[int, float]] = field(default_factory=list)
    trials: dict[int, TrialScore] = field(default_factory=dict)

    @property
    def higher_is_better(self) -> bool:
        """Whether higher values of the metric are better."""
        return higher_is_better(self.metric or HEADLINES[0])

    @property
    def best_trial(self) -> int | None:
        """The number of the best finished trial. Ties go to the earliest."""
        ended = {number: one.value for number, one in self.trials.items() if one.value is not None and one.curve}
        order = sorted(ended, key=lambda number: (-ended[number] if self.higher_is_better else ended[number], number))
        return order[0] if order else None

    def compute_pruning_thresholds(self, last: int) -> tuple[tuple[int, float], ...]:
        """Return the pruning thresholds: the finished trials' median at each round except the early ones and `last`."""
        if len(self.finished) < MIN_FINISHED:
            return ()
        shared = set.intersection(*(set(curve) for curve in self.finished))
        at = [round for round in sorted(shared) if WARMUP_FRACTION * last <= round < last]
        return tuple((round, median(curve[round] for curve in self.finished)) for round in at)

    def score(self, runs: Sequence[RunResult], stop: Stop | None) -> TrialScore:
        """Score a trial from its runs. A diverged run makes it the worst trial, and a failed run leaves it unscored.

        Raises
        ------
        ScenarioError : the runs do not report the metric.
        """
        if any(run.status == "diverged" for run in runs):
            return TrialScore(nan, {})
        if any(run.exit_code for run in runs):
            return TrialScore(None, {})
        if self.metric is None:
            self.metric = runs[0].personal_metric or next(iter(runs[0].headlines), HEADLINES[0])
        curves = [self._read_curve(run) for run in runs]
        curve = {
            round: fmean(one[round] for one in curves) for round in curves[0] if all(round in one for one in curves)
        }
        thresholds = dict(stop.worse_than or ()) if stop is not None else {}
        ends = [(max(one), one[max(one)]) for one in curves]
        # A run that stopped below a pruning threshold was pruned.
        if any(
            end in thresholds and (value < thresholds[end] if self.higher_is_better else value > thresholds[end])
            for end, value in ends
        ):
            return TrialScore(None, curve)
        value = fmean(value for _, value in ends)
        if not isfinite(value):
            return TrialScore(nan, {})
        self.finished.append(curve)
        return TrialScore(value, curve)

    def _read_curve(self, run: RunResult) -> dict[int, float]:
        frame = read_rounds_csv(run.folder)
        if self.metric in frame:
            seen = frame[["round", self.metric]].dropna()
        else:  # a tagged metric has no column in rounds.csv
            rows = load_run(run.folder)
            seen = rows[rows["metric"] == self.metric][["round", "value"]]
        if seen.empty:
            known = ", ".join(name for name in run.final if name != "round")
            raise ScenarioError(f"sweep.metric: {self.metric} was not measured in {run.folder}; choose from {known}")
        return dict(zip(*(seen[name].tolist() for name in seen), strict=True))


def generate_trials(scenario: Scenario, search: ParsedSearch, scorer: TrialScorer) -> Trials:
    """Yield each batch of runs, and receive their results through `send`.

    Values that are proposed again are not run again.

    Raises
    ------
    ScenarioError : Optuna is not installed, or the runs do not report the metric.
    """
    study, how = _create_study(), search.how
    bare = override(scenario, [("sweep", None), ("compare", None)])
    own = without_target(bare.stop)
    axes, known = _build_search_space(bare, search), dict[str, TrialScore]()
    for first in range(0, how.trials, how.batch):
        # Optuna takes seeds of 32 bits
        study.sampler = _create_sampler(how.search, digest(scenario.seed, "search", first) % 2**32)
        asked = [study.ask(axes) for _ in range(min(how.batch, how.trials - first))]
        drawn = [_suggest_values(one, search) for one in asked]
        new: dict[str, tuple[int, dict[str, Any]]] = {}
        for one, values in zip(asked, drawn, strict=True):
            if repr(values) not in known:
                new.setdefault(repr(values), (one.number, values))
        # With several seeds, the score is a mean that no single run knows, so pruning is off.
        alone = search.seeds is None or len(search.seeds) == 1
        stop = _add_pruning(own, scorer, bare.rounds) if how.prune and alone else own
        runs = [_trial_runs(bare, number, values, search.seeds, stop) for number, values in new.values()]
        if first == 0 and how.metric is not None:
            require_metric("sweep.metric", how.metric, (one for trial in runs for _, one in trial))
        ended = (yield [run for trial in runs for run in trial]) if runs else []
        for place, key in enumerate(new):
            width = len(runs[place])
            known[key] = scorer.score(ended[place * width : (place + 1) * width], stop)
            scorer.trials[new[key][0]] = known[key]
        for one, values in zip(asked, drawn, strict=True):
            _report_trial(study, one, known[repr(values)], 1 if scorer.higher_is_better else -1)


def _create_study() -> optuna.Study:
    try:
        import optuna
    except ImportError as error:
        raise ScenarioError("sweep.search: needs the package optuna: pip install optuna") from error
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    # values are negated if lower is better, which is known only after the first runs
    return optuna.create_study(direction="maximize")


def _create_sampler(kind: str, seed: int) -> optuna.samplers.BaseSampler:
    from optuna.samplers import RandomSampler, TPESampler

    # A whole batch is proposed before any result arrives. Without `constant_liar`, its trials would be very similar.
    return RandomSampler(seed=seed) if kind == "random" else TPESampler(seed=seed, constant_liar=True)


def _build_search_space(bare: Scenario, search: ParsedSearch) -> dict[str, BaseDistribution]:
    """Return Optuna's search space. For a list, Optuna samples an index, because the values can have any type."""
    from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

    found: dict[str, BaseDistribution] = {}
    for key, axis in search.axes.items():
        if not isinstance(axis, SearchRange):
            found[key] = CategoricalDistribution(range(len(axis)))
        elif _takes_whole_numbers(bare, key, axis):
            found[key] = IntDistribution(ceil(axis.low), floor(axis.high), log=axis.log)
        else:
            found[key] = FloatDistribution(axis.low, axis.high, log=axis.log)
    return found


def _takes_whole_numbers(bare: Scenario, key: str, axis: SearchRange) -> bool:
    """Return whether a key accepts only integers, by testing a value between two integers in its range."""
    return axis.low.is_integer() and axis.high.is_integer() and not accepts_value(bare, key, axis.low + 0.5)


def _suggest_values(trial: optuna.Trial, search: ParsedSearch) -> dict[str, Any]:
    return {
        key: value if isinstance(axis := search.axes[key], SearchRange) else axis[value]
        for key, value in trial.params.items()
    }


def _trial_runs(
    bare: Scenario, number: int, values: Mapping[str, Any], seeds: Sequence[int] | None, stop: Stop | None
) -> list[Proposed]:
    """Return the runs of a trial, one for each seed."""
    chosen = replace(override(bare, [*values.items()]), name=f"{bare.name}: {format_settings(values)}"[:200], stop=stop)
    if seeds is None:
        return [({"trial": number, **values}, chosen)]
    return [({"trial": number, **values, "seed": seed}, replace(chosen, seed=seed)) for seed in seeds]


def _add_pruning(own: Stop | None, scorer: TrialScorer, last: int) -> Stop | None:
    """Add the pruning thresholds to the scenario's stopping conditions, unless those use a different metric."""
    thresholds = scorer.compute_pruning_thresholds(last)
    if not thresholds or (own is not None and own.metric not in (None, scorer.metric)):
        return own
    own, stricter = own or Stop(), max if scorer.higher_is_better else min
    limits = (*(own.worse_than or ()), *thresholds)
    joined = {at: stricter(value for round, value in limits if round == at) for at, _ in limits}
    return replace(own, metric=scorer.metric, worse_than=tuple(joined.items()))


def _report_trial(study: optuna.Study, trial: optuna.Trial, found: TrialScore, sign: int) -> None:
    """Report a trial's result to Optuna, multiplied by `sign` so that higher is better."""
    from optuna.trial import TrialState

    for round, value in found.curve.items():
        trial.report(sign * value, round)
    if found.value is not None:
        study.tell(trial, sign * found.value if isfinite(found.value) else -inf)
    else:
        study.tell(trial, state=TrialState.PRUNED if found.curve else TrialState.FAIL)
