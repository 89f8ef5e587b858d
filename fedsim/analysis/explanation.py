"""The result of `fedsim.explain`. A *cost* is how much better a method scores on a schedule than on the one before."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.render.text import render_csv, render_text
from fedsim.analysis.results.compared import ComparisonMetric
from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.facts import GENERAL, list_caveats
from fedsim.analysis.results.methods import add_setting
from fedsim.analysis.results.paired_statistics import (
    CONFIDENCE_LEVEL,
    PairedDifference,
    compute_t_confidence_interval,
    paired_difference,
)
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.views.cells import format_difference_with_interval
from fedsim.analysis.views.chart import ForestPlot
from fedsim.analysis.views.table import Table, build_final_values_caption
from fedsim.analysis.views.tuning import build_choices_table
from fedsim.core.contracts import Vector
from fedsim.core.wording import count_noun
from fedsim.participation.schedules.shuffles import ACTUAL, FULL, SHUFFLED_CLIENTS, SHUFFLED_ROUNDS
from fedsim.system.owned_files import write_outputs

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

TIMING = "timing"
UNEQUAL = "unequal participation"
TOTAL = "total"
COSTS = {
    TIMING: (ACTUAL, SHUFFLED_ROUNDS),
    UNEQUAL: (SHUFFLED_ROUNDS, SHUFFLED_CLIENTS),
    "small cohorts": (SHUFFLED_CLIENTS, FULL),
    TOTAL: (ACTUAL, FULL),
}
"""The schedule with each cause, and the one without it. The total may be decided although none of its parts is."""
TEXT_WIDTH = 100
FULL_TEXT_WIDTH = 125
IGNORED_STOPS = "Stops on a score (`stop.metric`) are turned off, so that no run ends on a lucky one."


@dataclass(frozen=True, repr=False)
class Explanation:
    """What absence costs each method. Printing it gives the table of `fedsim explain`.

    Attributes
    ----------
    name, folder : the scenario's name, and the folder with the runs and files.
    seeds : the seeds. Every method ran once with each, on each schedule.
    comparisons : a `Comparison` by setting and schedule. Without `across`, the only setting is "".
    measure : the metric that scores a run.

    Examples
    --------
    ::

        explanation = fedsim.explain("scenario.yaml", ["fedavg", "fedvarp"])
        explanation.table[["timing", "unequal_participation", "larger"]]
    """

    name: str
    folder: Path
    seeds: tuple[int, ...]
    comparisons: Mapping[str, Mapping[str, Comparison]]
    measure: ComparisonMetric
    _ignores_stops: bool = field(default=False, kw_only=True)

    @property
    def runs(self) -> dict[str, RunResult]:
        """Each run once, by a text with its method, seed and schedule."""
        runs: dict[Path, tuple[str, RunResult]] = {}
        for method, label, schedule, comparison in self._list_rows():
            for entry in comparison.entries:
                if entry.label == label and entry.outcome.status != NOT_RUN:
                    runs.setdefault(entry.outcome.folder, (f"{method}, seed {entry.seed}, {schedule}", entry.outcome))
        return dict(runs.values())

    @property
    def exit_code(self) -> int:
        """0 if all runs succeeded, otherwise their highest exit code."""
        return max(run.exit_code for run in self.runs.values())

    @property
    def scores(self) -> pd.DataFrame:
        """A DataFrame with the columns method, seed, schedule and score. A failed run has the score NaN."""
        import pandas as pd

        rows = [
            (method, seed, schedule, scores[position])
            for method, by_schedule in self._scores.items()
            for position, seed in enumerate(self.seeds)
            for schedule, scores in by_schedule.items()
        ]
        return pd.DataFrame(rows, columns=["method", "seed", "schedule", "score"])

    @property
    def table(self) -> pd.DataFrame:
        """A DataFrame by method: each cost with its interval, and the `larger` cost or "" if it is undecided."""
        import pandas as pd

        rows = []
        for method in self._scores:
            row: dict[str, float | str] = {"method": method, ACTUAL: self._average_actual(method)}
            for cause in self._causes:
                row |= self._estimate(method, cause).as_columns(cause.replace(" ", "_"))
            rows.append(row | {"larger": self._find_larger(method)[0]})
        return pd.DataFrame(rows).set_index("method")

    def plot(self) -> Figure:
        """Return a Matplotlib figure with a panel for each cost."""
        from fedsim.analysis.render.layout import draw_screen_figure

        panels = [
            ForestPlot(
                "total cost" if cause == TOTAL else f"cost of {cause}",
                {method: self._estimate(method, cause) for method in self._scores},
            )
            for cause in self._causes
        ]
        title = f"{self.name}: simultaneous 95 % intervals; filled: the interval excludes zero"
        figure = draw_screen_figure(title, panels)
        ends = [end for axes in figure.axes for end in axes.get_xlim()]
        for axes in figure.axes:
            axes.set_xlim(min(ends), max(ends))
            axes.xaxis.label.set_text(f"{self.measure.title}; positive: absence hurts")
        return figure

    def __str__(self) -> str:
        return render_text(self._tabulate(), FULL_TEXT_WIDTH if TOTAL in self._causes else TEXT_WIDTH)

    def __repr__(self) -> str:
        return f"Explanation({self.name}: {', '.join(self._scores)}; {self.folder})"

    def _repr_html_(self) -> str:
        return self._tabulate().as_html()

    def _list_rows(self) -> Iterator[tuple[str, str, str, Comparison]]:
        for setting, by_schedule in self.comparisons.items():
            for label, method in by_schedule[ACTUAL]._results.methods.items():
                for schedule, comparison in by_schedule.items():
                    yield add_setting(method.name, setting), label, schedule, comparison

    @cached_property
    def _scores(self) -> dict[str, dict[str, Vector]]:
        scores: dict[str, dict[str, Vector]] = {}
        for method, label, schedule, comparison in self._list_rows():
            scores.setdefault(method, {})[schedule] = np.array(comparison.values(self.measure, label))
        return scores

    @property
    def _causes(self) -> list[str]:
        return [cause for cause, (_, without) in COSTS.items() if all(without in own for own in self._scores.values())]

    @property
    def _level(self) -> float:
        """Bonferroni's correction for each method's costs, and for the difference of its first two."""
        return 1 - (1 - CONFIDENCE_LEVEL) / (len(self._scores) * (len(self._causes) + 1))

    def _average_actual(self, method: str) -> float:
        return compute_t_confidence_interval(self._scores[method][ACTUAL]).mean

    def _compute_costs(self, method: str, cause: str) -> Vector:
        with_cause, without = (self._scores[method][schedule] for schedule in COSTS[cause])
        return without - with_cause if self.measure.better_direction == "higher" else with_cause - without

    def _estimate(self, method: str, cause: str) -> PairedDifference:
        return paired_difference(self._compute_costs(method, cause), np.zeros(len(self.seeds)), self._level)

    def _find_larger(self, method: str) -> tuple[str, PairedDifference]:
        for one, other in (TIMING, UNEQUAL), (UNEQUAL, TIMING):
            lead = paired_difference(self._compute_costs(method, one), self._compute_costs(method, other), self._level)
            if lead.sign_if_significant == "above":
                return one, lead
        return "", lead

    def _tabulate(self) -> Table:
        metric = self.measure.declaration or self.measure.metric
        means = map(self._average_actual, self._scores)
        columns = {"": [*self._scores], ACTUAL: [choose_digits(mean, metric).format(mean) for mean in means]}
        for cause in self._causes:
            costs = (self._estimate(method, cause) for method in self._scores)
            columns[cause] = [format_difference_with_interval(cost, metric) for cost in costs]
        actual = {setting: by_schedule[ACTUAL] for setting, by_schedule in self.comparisons.items()}
        first = next(iter(actual.values()))
        period = build_final_values_caption(first.last, first.count_evaluations_in_final_mean(self.measure))
        if self.measure.reduction != "final":
            period = "all rounds"
        seeds = count_noun(len(self.seeds), "seed")
        title = f"Cost of absence in {self.measure.title} ({period}; {seeds}; simultaneous 95 % intervals)"
        table = Table.from_columns(title, columns, [*self._list_verdicts(), *self._list_caveats(actual)])
        return replace(table, appendix=build_choices_table({name: one._results for name, one in actual.items()}))

    def _list_verdicts(self) -> Iterator[str]:
        undecided = []
        for method in self._scores:
            cause, lead = self._find_larger(method)
            if cause:
                amount = format_difference_with_interval(lead, self.measure.declaration or self.measure.metric)
                yield f"{method}: the larger cost is {cause}, by {amount}."
            else:
                undecided.append(method)
        if undecided:
            separator = "; " if any("," in method for method in undecided) else ", "
            yield f"{separator.join(undecided)}: the seeds do not decide which cost is larger."

    def _list_caveats(self, actual: Mapping[str, Comparison]) -> Iterator[str]:
        yield "A cost is positive if absence hurts."
        if any(comparison.tuning for comparison in actual.values()):
            yield "Each method was tuned on the actual schedule, and keeps those settings on the others."
        for method, by_schedule in self._scores.items():
            if count := int((~np.isfinite([*by_schedule.values()])).any(axis=0).sum()):
                lacking = f"a score is missing for {count} of {count_noun(len(self.seeds), 'seed')}"
                yield f"{method}: {lacking}. The costs leave those runs out, and so can be far off."
        if self._ignores_stops:
            yield IGNORED_STOPS
        if any(run.status == "stopped" for run in self.runs.values()):
            yield "Where a run stopped early, its shuffles have the same number of rounds."
        yield from list_caveats({name: one._results for name, one in actual.items()}, self.measure.metric, GENERAL)


def collect_explanation(
    name: str, folder: Path, comparisons: Mapping[str, Mapping[str, Comparison]], metric: str | None
) -> Explanation:
    """Score the runs by a metric, or by default by the task's."""
    actual = [by_schedule[ACTUAL] for by_schedule in comparisons.values()]
    named = (measure for comparison in actual for measure in comparison.measures if measure.metric == metric)
    measure = next(named if metric else filter(None, (one._main for one in actual)), None)
    if measure is None:
        # Every run has failed.
        measure = ComparisonMetric(metric or "test_loss", metric or "test_loss")
    return Explanation(name, folder, actual[0].seeds, comparisons, measure)


def write_explanation_files(explanation: Explanation) -> None:
    """Write the scores, the table and the figure."""
    from fedsim.analysis.render.layout import save_figure

    table = explanation._tabulate()
    tables = {
        "explanation.csv": render_csv(explanation.scores),
        "explanation.md": render_markdown(replace(table, title=f"{table.title}.")),
    }
    write_outputs(explanation.folder, tables)
    write_outputs(explanation.folder, {"explanation.png": save_figure(explanation.plot(), "png", explanation.name)})
