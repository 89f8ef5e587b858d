"""The result of comparing strategies: statistics paired over seeds, as tables and curves."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from functools import cached_property
from html import escape
from typing import TYPE_CHECKING, Any

from fedsim.analysis.frames import COLUMNS, load_runs
from fedsim.analysis.render.text import render_text, wrap_line
from fedsim.analysis.results.compared import (
    ComparisonStatistics,
)
from fedsim.analysis.results.own_runs import read_own_run
from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL
from fedsim.analysis.results.target_costs import TargetCosts
from fedsim.analysis.views.budgets import TrainingBudgetCurves, build_budget_curves
from fedsim.analysis.views.chart import Chart, name_methods
from fedsim.analysis.views.comparison import build_answer, build_comparison_panels, build_details, select_main_panels
from fedsim.analysis.views.label_shift import describe_label_shift
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.wording import count_noun
from fedsim.metrics.passwords import hide_nested_passwords
from fedsim.system.terminal import escape_control_characters
from fedsim.system.versions import read_package_versions

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

ANSWER_WIDTH = 100


@dataclass(frozen=True)
class Comparison(ComparisonStatistics):
    """The result of `fedsim.compare`: the runs of several strategies on the same seeds, and statistics on them.

    `table` has one row per strategy, `rounds` has every metric of every round, and `plot()` draws the curves.
    Printing it gives the table and the verdict of `fedsim compare`. A later study in its folder does not change it.

    Attributes
    ----------
    name, folder : the name of the comparison and the folder with its files.
    strategies : the configuration of each strategy, by label.
    baseline : the label of the strategy that the others are compared with.
    seeds : the seeds. Every strategy ran once with each.
    entries : the runs, seed by seed.
    requested_target : the metric value that the user asked the runs to reach, if any.
    last : the number of evaluations at the end of a run that are averaged to give a metric's final value.
    difference_notes : by label, how a variant differs from the others in data, initial parameters or participants.
    extra_metrics : metrics to compare in addition to the default ones.
    tuning : the result of hyperparameter tuning, or None if nothing was tuned.
    paper_names, styles : the name in figures by label, and the curve style by that name.
    simultaneous : whether the intervals of a metric's differences have Bonferroni's correction.

    Examples
    --------
    ::

        comparison = fedsim.compare("scenario.yaml", ["fedavg", "fedstale"], seeds=5)
        comparison.table[["test_accuracy", "test_accuracy_p"]]
    """

    @cached_property
    def rounds(self) -> pd.DataFrame:
        """A DataFrame of all metrics of all runs. Columns: label, run, name, strategy, seed, round, metric, value."""
        runs = {e.outcome.summary["run"]: e for e in self.entries if e.outcome.summary.get("run") is not None}
        frame = load_runs([entry.outcome for entry in runs.values()])
        found = set(frame["run"])
        lost = {run for run, e in runs.items() if run not in found and e.outcome.final and e.outcome.curves is None}
        if lost:
            # A repetition with the same result has another id.
            repeats = {run: read_own_run(runs[run].outcome).summary for run in lost}
            outcomes = [replace(e.outcome, summary=repeats.get(run, e.outcome.summary)) for run, e in runs.items()]
            frame = load_runs(outcomes)
            frame["run"] = frame["run"].replace({summary["run"]: run for run, summary in repeats.items()})
        return frame.assign(label=frame["run"].map({run: e.label for run, e in runs.items()}))[["label", *COLUMNS]]

    @cached_property
    def curves_by_time_and_updates(self) -> list[TrainingBudgetCurves]:
        """The main metric against simulated time and against client updates, if all runs simulate time."""
        return build_budget_curves(self._budget_metric, self._results)

    @cached_property
    def panels(self) -> list[Chart]:
        """The subplots of the comparison's figure: accuracy, loss, paired differences, variance and client scores."""
        return build_comparison_panels(self)

    def plot(self) -> Figure:
        """Return a matplotlib figure of each strategy's learning curves and paired differences to the baseline."""
        from fedsim.analysis.render.layout import draw_screen_figure

        return draw_screen_figure(self.name, name_methods(select_main_panels(self.panels), self._results.methods))

    @cached_property
    def _costs(self) -> TargetCosts | None:
        if self.requested_target is None:
            return None
        return TargetCosts({"": self._results}, self.target or self.requested_target)

    def __repr__(self) -> str:
        labels = ", ".join(label.removeprefix("object:") for label in self.labels)
        return f"Comparison({self.name}: {labels}; {count_noun(len(self.seeds), 'seed')}; {self.folder})"

    def __str__(self) -> str:
        answer = render_text(build_answer(self, ANSWER_WIDTH), ANSWER_WIDTH, wraps_names=False)
        if shift := self._state_label_shift():
            return "\n".join([answer, "", *shift])
        return answer

    def _state_label_shift(self) -> list[str]:
        return wrap_line(escape_control_characters(describe_label_shift({"": self._results})), ANSWER_WIDTH, "  ")

    def _repr_html_(self) -> str:
        name, folder = (escape(escape_control_characters(str(text))) for text in (self.name, self.folder))
        heading = f"<p><b>{name}</b>, {count_noun(len(self.seeds), 'seed')}, in <code>{folder}</code></p>"
        details = "".join(table.as_html() for table in build_details(self))
        return f"{heading}{build_answer(self).as_html()}<details><summary>All tables</summary>{details}</details>"

    def as_json(self) -> dict[str, Any]:
        """Return the content of comparison.json. It has each run's values, so the statistics can be recomputed."""
        strategies = []
        decisions = {measure.name: self._pair(measure).decisions for measure in self.measures}
        for label, rule in self.strategies.items():
            runs = [
                {
                    "seed": e.seed,
                    "folder": str(e.outcome.folder),
                    "status": e.outcome.status,
                    "exit_code": e.outcome.exit_code,
                    "error": e.outcome.error,
                    **{k: e.outcome.summary.get(k) for k in ("run", "scenario_hash", "schedule_hash", "params_sha256")},
                }
                for e in self.entries
                if e.label == label
            ]
            measures = {
                measure.name: asdict(self.summaries[measure.name][label])
                | {"values": self.values(measure, label)}
                | self._list_marks(measure, label)
                | self._summarize_second_half(measure, label)
                for measure in self.measures
            }
            for name, by_label in decisions.items():
                measures[name]["decision"] = by_label[label].as_json() if label in by_label else None
            strategy: dict[str, Any] = {
                "label": label,
                **({"mark": self.difference_notes[label]} if label in self.difference_notes else {}),
                "options": hide_nested_passwords(serialize_config_value(rule)),
                "measures": measures,
                "runs": runs,
            }
            if self.target is not None:
                strategy["rounds_to_target"] = [asdict(run) for run in self.rounds_to_target[label]]
                for seed, rounds in zip(self.seeds, strategy["rounds_to_target"], strict=True):
                    if self._lacks_target_metric(label, seed):
                        rounds["measured"] = False
            strategies.append(strategy)
        header = {
            "name": self.name,
            "baseline": self.baseline,
            "seeds": self.seeds,
            "level": CONFIDENCE_LEVEL,
            "difference_level": self.difference_level,
            "last": self.last,
            "main_metric": self._main and self._main.name,
        }
        target = None if self.target is None else asdict(self.target)
        tuning = {} if self.tuning is None else {"tuning": self.tuning.as_json()}
        return {**header, "target": target, **tuning, "strategies": strategies, "versions": read_package_versions()}
