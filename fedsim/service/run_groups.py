"""The dashboard's list: runs that are filtered, grouped and sorted by their settings and metrics.

*Repeats* are the runs of one study that differ only in the seed. A row holds repeats, or pools those that share the
values of some keys. Besides the keys of `RunSet`, there are `study`, `status` and `run`.
"""

from __future__ import annotations

import json
import operator
import os
import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from math import isfinite, isnan, nan
from typing import Any

import numpy as np

from fedsim.analysis.render.dashboard import render_chart, render_curve
from fedsim.analysis.results.digits import Digits
from fedsim.analysis.results.grouped import Results, find_second_halves
from fedsim.analysis.results.run_set import (
    METHOD,
    NO_VALUE,
    UNRELIABLE,
    RecordedRun,
    RunSet,
    format_key_value,
    list_axes,
    shorten_key,
    sort_naturally,
)
from fedsim.analysis.results.troubles import Trouble, find_troubles
from fedsim.analysis.results.update_error import ERROR_RATIO, count_probed_rounds
from fedsim.analysis.results.variance import AVERAGED, is_estimate
from fedsim.analysis.views.chart import HeatMap, Picture
from fedsim.analysis.views.dashboard import Drawing, list_trouble_notes, list_windows, name_curve, name_group
from fedsim.analysis.views.dashboard_run import LOST, read_late_variance
from fedsim.analysis.views.run import chart_participation
from fedsim.core import ScenarioError
from fedsim.metrics.declarations import select_metrics
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Metric
from fedsim.metrics.registry import get_display_name
from fedsim.scenario.paper_names import format_setting
from fedsim.service.run_comparison import MAX_SETTING_COLUMNS
from fedsim.service.run_index import RunIndex
from fedsim.service.study_verdicts import list_verdicts
from fedsim.store import queries
from fedsim.store.database import Store
from fedsim.store.search import ARCHIVED, RunFilter, find_runs, name_study
from fedsim.store.tags import read_tags

CONDITION = r"^([^=!<>]+)(!=|<=|>=|=|<|>)(.*)$"
METRIC_PREFIX = "metric:"
_COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_OWN_KEYS = (METHOD, "study", "status", "name", "seed")
_OWN_FIELDS = {key: operator.attrgetter(f"row.{key}") for key in ("status", "run", "name", "seed")}
_VARIANCES = (SAMPLING_VARIANCE, "probe_variance.this", "consensus_distance", "update_variance", "train_loss")
DEFAULT_CURVES = 8
MAX_COMPARED_RUNS = 200
MAX_METRIC_COLUMNS = 3
MAX_SUGGESTIONS = 50
SAMPLE_SIZE = 100
"""The default columns follow from this many of the newest repeats."""

Runs = list[RecordedRun]
Scores = dict[RecordedRun, str]


@dataclass(frozen=True)
class ListView:
    """What the list shows. `GET /api/groups` describes the fields."""

    search: RunFilter
    where: Sequence[str] = ()
    by: Sequence[str] = ()
    columns: Sequence[str] = ()
    sort: str = ""
    offset: int = 0
    limit: int = 50


def _split(runs: Iterable[RecordedRun], key: Callable[[RecordedRun], Hashable]) -> list[Runs]:
    parts: dict[Hashable, Runs] = {}
    for run in runs:
        parts.setdefault(key(run), []).append(run)
    return list(parts.values())


def _pick_averaged(runs: RunSet, repeats: Iterable[Runs]) -> Runs:
    """Return the runs in a row's numbers and curves. Unsuccessful runs are shown only if none succeeded."""
    results = Results(runs, {members[0].row.run: members for members in repeats})
    picked = results.counted if any(results.counted.values()) else results.drawn
    return [run for seeds in picked.values() for run in seeds.values()]


def _find_replaced(store: Store, stored: Sequence[RecordedRun]) -> set[RecordedRun]:
    """Return the runs that `fedsim table` leaves out, because a later call has trained their method anew."""
    replaced = {run for run in stored if run.is_replaced}
    for runs in _split((run for run in stored if run.entry), lambda run: run.row.folder.rpartition(os.sep)[0]):
        if earlier := {run for run in runs if run.entry and not run.entry.is_current and run.row.scenario}:
            kept = RunSet.from_runs(store, runs).group([METHOD, *list_axes(runs)])
            replaced |= earlier.difference(*kept.values())
    return replaced


class RunList:
    """The rows of one view."""

    def __init__(self, store: Store, view: ListView, stored: Sequence[RecordedRun], tags: str) -> None:
        self._store = store
        self._view = view
        self._tags: dict[str, dict[str, str]] = json.loads(tags)
        self._stored = stored
        self._replaced = _find_replaced(store, stored)
        known = {run.row.run: run for run in stored}
        if any(vars(view.search).values()):
            labels = {name: run.name_method() for name, run in known.items()} if view.search.text else {}
            self._matches = [known[match.run] for match in find_runs(store, view.search, labels) if match.run in known]
        else:
            self._matches = [run for name, run in known.items() if ARCHIVED not in self._tags.get(name, ())]
        self._studies: dict[RecordedRun, str] = {}
        for runs in _split(self._matches, lambda run: run.row.folder.rpartition(os.sep)[0]):
            self._studies |= dict.fromkeys(runs, name_study(store, runs[0].row.folder))
        self._all_repeats = RunSet.from_runs(store, self._matches).group_repeats()
        self._repeat_of = {run: number for number, runs in enumerate(self._all_repeats) for run in runs}
        self._runs = RunSet.from_runs(store, self._filter(self._matches))

    def _get_value(self, run: RecordedRun, key: str) -> str:
        if key in _OWN_FIELDS:
            return str(_OWN_FIELDS[key](run)) or NO_VALUE
        if key == METHOD and run in self._replaced:
            return f"{run.get_value(key)} (replaced)"
        return (self._studies[run] if key == "study" else run.get_value(key)) or NO_VALUE

    def _filter(self, runs: Runs) -> Runs:
        conditions = [parts.groups() for text in self._view.where if (parts := re.match(CONDITION, text))]
        for key, sign, text in conditions:
            if sign in _COMPARISONS:
                limit = _to_number(text)
                if isnan(limit):
                    raise ScenarioError(
                        f"{key}{sign}{text}: {text!r} is not a number; give one, or filter with = or !="
                    )
                runs = [run for run in runs if _COMPARISONS[sign](_to_number(self._get_value(run, key)), limit)]
            else:
                listed = {format_setting(value).casefold() for *same, value in conditions if same == [key, sign]}
                runs = [run for run in runs if (self._get_value(run, key).casefold() in listed) == (sign == "=")]
        return runs

    @cached_property
    def _repeats(self) -> list[Runs]:
        """The newest study first, and its runs as it planned them."""
        repeats = []
        for study in _split(self._runs.runs, lambda run: self._studies[run] or self._repeat_of[run]):
            for runs in _split(sorted(study, key=lambda run: run.position), self._repeat_of.__getitem__):
                # A run that repeats a seed under another name must not hide the first.
                has_duplicates = len({run.seed for run in runs}) < len(runs)
                repeats += _split(runs, lambda run: run.row.name) if has_duplicates else [runs]
        return repeats

    @cached_property
    def _rows(self) -> list[Runs]:
        rows = self._repeats
        view = self._view
        if view.by:
            ordered = (run for runs in rows for run in runs)
            rows = _split(ordered, lambda run: tuple(self._get_value(run, key) for key in view.by))
        column = view.sort.removeprefix("-")
        is_descending = view.sort.startswith("-")
        if column.startswith(METRIC_PREFIX):
            means = [cell["mean"] for cell in self._summarize(rows, column.removeprefix(METRIC_PREFIX))[0]]
            signed = np.array(means, np.float64) * (-1 if is_descending else 1)
            return [rows[index] for index in np.argsort(signed, kind="stable")]  # NaN comes last.
        if column:
            return sorted(
                rows, key=lambda runs: sort_naturally(self._get_value(runs[0], column)), reverse=is_descending
            )
        return rows

    def _list_averaged(self, runs: Runs) -> Runs:
        return _pick_averaged(self._runs, _split(runs, self._repeat_of.__getitem__))

    def _summarize(self, rows: Sequence[Runs], metric: str) -> tuple[list[dict[str, Any]], Scores]:
        """Return each row's mean and standard deviation of the runs' last values, and each run's value as text."""
        scored = [run for runs in rows for run in runs if run.row.status not in ("diverged", "failed")]
        values = self._read_values(scored, metric)
        is_fraction = self._define(metric).most == 1
        cells = [_build_cell([values.get(run, nan) for run in self._list_averaged(runs)], is_fraction) for runs in rows]
        return cells, {run: _format(value, value, is_fraction) for run, value in values.items() if isfinite(value)}

    def _read_values(self, runs: Runs, metric: str) -> dict[RecordedRun, float]:
        if metric == ERROR_RATIO:
            curves = self._update_errors
            return {run: float(curves[run.row.run][1].mean()) for run in runs if run.row.run in curves}
        if is_estimate(self._define(metric)):
            return {run: self._read_variance(run, self._second_halves[run]) for run in runs}
        names = {run: name for run in runs if (name := run.choose_metric(metric))}
        last = {
            run: run.get_summary_section("final").get(name) if run.succeeded else None for run, name in names.items()
        }
        missing = {(run.row.run, names[run]): run for run, value in last.items() if value is None}
        last |= {missing[key]: value for key, value in queries.read_latest_metric_values(self._store, missing).items()}
        return {run: _to_number(value) for run, value in last.items()}

    @cached_property
    def _update_errors(self) -> dict[str, queries.Series]:
        curves = self._listed_runs.read_curves([ERROR_RATIO])
        return {run: curve for (run, name), curve in curves.items() if name == ERROR_RATIO}

    @cached_property
    def _second_halves(self) -> dict[RecordedRun, tuple[int, int]]:
        """Of all stored runs, because a filter must not change the rounds that a study's runs share."""
        return find_second_halves(self._stored)

    def _read_variance(self, run: RecordedRun, half: tuple[int, int]) -> float:
        stored = run.get_summary_section(SAMPLING_VARIANCE).get("second_half")
        if isinstance(stored, dict) and stored.get("rounds") == [*half] and run.row.run not in self._listed_runs.probed:
            return _to_number(stored.get("scaled_mean"))
        return read_late_variance(self._listed_runs, run, half)

    @cached_property
    def _sample(self) -> RunSet:
        return RunSet.from_runs(self._store, (runs[0] for runs in self._repeats[:SAMPLE_SIZE]))

    @cached_property
    def _metric_sources(self) -> RunSet:
        """One run of each kind, because runs with the same keys and final metrics record the same metrics."""
        latest = (max(runs, key=lambda run: run.row.round) for runs in self._repeats)

        def describe(run: RecordedRun) -> tuple[object, ...]:
            unit = run.settings.get("data.scale_scores")
            return run.row.strategy, run.row.round > 0, unit, *run.settings, *run.get_summary_section("final")

        kinds = _split(latest, describe)
        return RunSet.from_runs(self._store, (runs[0] for runs in kinds))

    @cached_property
    def _variance(self) -> Metric:
        """Its title and direction depend on the server of each experiment."""
        latest = (max(runs, key=lambda run: run.succeeded) for runs in self._repeats)
        return RunSet.from_runs(self._store, latest).define(SAMPLING_VARIANCE)

    @cached_property
    def _listed_runs(self) -> RunSet:
        return RunSet.from_runs(self._store, (run for runs in self._repeats for run in runs))

    def _define(self, metric: str) -> Metric:
        declaration = self._variance if metric == SAMPLING_VARIANCE else self._metric_sources.define(metric)
        # A doubt may concern a single seed.
        marked = self._listed_runs.mark_if_unreliable(metric, declaration)
        if marked.display_name.endswith(UNRELIABLE) and not self._listed_runs.list_shared_marks(metric):
            return replace(marked, title=marked.display_name.removesuffix(UNRELIABLE))
        return marked

    def _choose_columns(self, table_metrics: Sequence[str]) -> list[str]:
        shown = [METHOD, *list_axes(self._sample.runs)]
        keys = [key for key in self._view.by if key != "run"]
        if not keys:
            keys = [key for key in (*shown, *self._sample.find_separating_keys(shown)) if key != "run_name"]
            keys = keys[: 1 + MAX_SETTING_COLUMNS]
            if self._view.by:
                keys.append("seed")
            if len({*self._studies.values()}) > 1:
                keys.append("study")
        # A metric on the progress line, such as epsilon, is too important to leave out.
        headlines = select_metrics(table_metrics, "progress", self._metric_sources.define)
        metrics = list(table_metrics)
        if {SAMPLING_VARIANCE, "update_variance"} <= {*metrics}:
            metrics[metrics.index("update_variance")] = SAMPLING_VARIANCE
        metrics = metrics[:MAX_METRIC_COLUMNS]
        # The newest run orders the metrics, but must not take the variance from a study beside it.
        if SAMPLING_VARIANCE in table_metrics and SAMPLING_VARIANCE not in metrics and self._is_variance_older:
            metrics.append(SAMPLING_VARIANCE)
        if SAMPLING_VARIANCE in metrics and "objective_tv" in table_metrics:
            metrics.append("objective_tv")
        metrics += self._listed_runs.list_update_error()
        return [*keys, *(METRIC_PREFIX + name for name in (*metrics, *headlines))]

    @property
    def _is_variance_older(self) -> bool:
        """Whether the newest row lacks the variance, and another has it."""
        newest, *others = ("mean" in run.get_summary_section(SAMPLING_VARIANCE) for run in self._sample.runs)
        return not newest and any(others)

    def _list_settings(self) -> list[dict[str, Any]]:
        """Return every key with some of its values, before `where` applies. Keys whose values differ come first."""
        first = [runs[0] for runs in self._all_repeats]
        values: dict[str, set[str]] = {}
        for key, value in set().union(*(run.settings.items() for run in first)):
            values.setdefault(key, set()).add(NO_VALUE if value == "null" else value)
        special = [*_OWN_KEYS, *list_axes(first)]
        for key in special:
            if key in _OWN_FIELDS:
                values[key] = {str(value) or NO_VALUE for value in {*map(_OWN_FIELDS[key], self._matches)}}
            else:
                values[key] = {self._get_value(run, key) for run in (first if key == METHOD else self._matches)}
        keys = dict.fromkeys([*special, *sorted(values, key=lambda key: (len(values[key]) == 1, key))])
        return [{"key": key, "values": sorted(values[key], key=sort_naturally)[:MAX_SUGGESTIONS]} for key in keys]

    @cached_property
    def _troubles(self) -> dict[str, Trouble]:
        return find_troubles(self._store, (run for runs in self._page for run in runs), self._stored)

    def _list_remarks(self) -> list[str]:
        """Return the reason for each mark on the page, after the rows or seeds that have it."""
        subjects: dict[str, dict[str, None]] = {}
        metrics = [column.removeprefix(METRIC_PREFIX) for column in self._columns if column.startswith(METRIC_PREFIX)]
        for runs, name in zip(self._page, self._name_rows(self._page), strict=True):
            for run in sorted(runs, key=lambda run: run.seed):
                if trouble := self._troubles.get(run.row.run):
                    subjects.setdefault(trouble.reason, {})[f"{name}, seed {run.seed}"] = None
                if run.row.status == "lost":
                    subjects.setdefault(LOST, {})[f"{name}, seed {run.seed}"] = None
                for metric in metrics:
                    if reason := self._listed_runs.find_doubts(metric).get(run.row.run):
                        subjects.setdefault(f"{get_display_name(metric)} is unreliable: {reason}", {})[name] = None
        remarks = []
        for reason, (first, *others) in subjects.items():
            names = f"{first} and {len(others)} more" if len(others) > 2 else "; ".join([first, *others])
            remarks.append(f"{names}: {reason}.")
        return remarks

    def list_gone(self, ids: Iterable[str]) -> list[str]:
        """Return those of the ids that belong to no stored run."""
        known = {run.row.run for run in self._stored}
        return [run for run in ids if run not in known]

    def _describe_run(self, run: RecordedRun, scores: Mapping[str, Scores]) -> dict[str, Any]:
        about = {"id": run.row.run, "seed": str(run.seed), "status": run.row.status}
        if trouble := self._troubles.get(run.row.run):
            about["trouble"] = trouble.word
        own = {column: texts[run] for column, texts in scores.items() if run in texts}
        return about | {"scores": own, "tags": self._tags.get(run.row.run, {})}

    def _describe_row(self, runs: Runs, scores: Mapping[str, Scores]) -> dict[str, Any]:
        first, *others = (self._tags.get(run.row.run, {}) for run in runs)
        names = list(dict.fromkeys(run.row.name for run in runs))
        return {
            "label": self._name_row(runs, [key for key in self._columns if not key.startswith(METRIC_PREFIX)]),
            "name": names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more",
            "title": f"{runs[0].title} and {len(names) - 1} more" if len(names) > 1 else runs[0].title,
            "runs": [self._describe_run(run, scores) for run in sorted(runs, key=lambda run: run.seed)],
            "statuses": Counter(run.row.status for run in runs),
            "num_settings": len({self._repeat_of[run] for run in runs}),
            "round": min(run.row.round for run in runs),
            "rounds": max(run.row.rounds for run in runs),
            "updated": queries.finite_or_none(max(run.row.updated for run in runs)),
            "tags": {tag: note for tag, note in first.items() if all(tag in tags for tags in others)},
        }

    def _name_rows(self, rows: Sequence[Runs]) -> list[str]:
        """Name rows by their methods, and by the columns in which the rows of one method differ."""
        keys = [key for key in self._columns if not key.startswith(METRIC_PREFIX)]
        if METHOD in keys:
            methods = _split((run for runs in rows for run in runs), lambda run: self._get_value(run, METHOD))
            differing = {
                key for key in keys for runs in methods if len({self._get_value(run, key) for run in runs}) > 1
            }
            keys = [key for key in keys if key == METHOD or key in differing]
        return [self._name_row(runs, keys) for runs in rows]

    def _name_row(self, runs: Runs, keys: Sequence[str]) -> str:
        values = {key: {self._get_value(run, key) for run in runs} for key in keys}
        shared = [format_key_value(key, *own) for key, own in values.items() if len(own) == 1 and NO_VALUE not in own]
        return ", ".join(shared) or runs[0].row.name

    @cached_property
    def _table_metrics(self) -> list[str]:
        sources = self._metric_sources
        names = select_metrics(sources.metrics, "table", sources.define)
        # Older runs may be of another task.
        newest = next((run for run in sources.runs if run.row.round), None)
        if newest is not None:
            recorded = queries.list_metric_names(self._store, newest.row.run)
            names.sort(key=lambda name: newest.choose_metric(name) not in recorded)
            study = (run for run in self._sample.runs if self._studies[run] == self._studies[newest])
            main = RunSet.from_runs(self._store, study if self._studies[newest] else [newest]).main_metric
            names = [*dict.fromkeys(filter(None, (main, *names)))]
        return names

    @cached_property
    def _columns(self) -> list[str]:
        return list(dict.fromkeys(self._view.columns or self._choose_columns(self._table_metrics)))

    @property
    def _page(self) -> list[Runs]:
        return self._rows[self._view.offset : self._view.offset + self._view.limit]

    def list_verdicts(self) -> list[dict[str, Any]]:
        """Return the verdicts of the first studies on the page."""
        return list_verdicts(self._store, (run for runs in self._page for run in runs), self._stored)

    def draw(self, pick: Sequence[str], y: str, variance: str, clients: str, drawing: Drawing) -> dict[str, Any]:
        """Return the charts of the page's rows that have a run in `pick`, or else of its first rows."""
        picked = [runs for runs in self._page if any(run.row.run in pick for run in runs)]
        rows: dict[str, Runs] = {}
        chosen = picked or self._page[:DEFAULT_CURVES]
        for number, (runs, name) in enumerate(zip(chosen, self._name_rows(chosen), strict=True), 1):
            rows[f"{name} #{number}" if name in rows else name] = sorted(runs, key=lambda run: run.seed)
        notes = []
        if picked:
            notes.append("selected rows")
        elif len(rows) < len(self._rows):
            notes.append(f"first {len(rows)} rows")
        if any(len(runs) > MAX_COMPARED_RUNS for runs in rows.values()):
            notes.append(f"{MAX_COMPARED_RUNS} runs each")
        rows = {name: runs[:MAX_COMPARED_RUNS] for name, runs in rows.items()}
        titles = {run: f"{name}, seed {run.seed}" for name, runs in rows.items() for run in runs}
        drawn = RunSet.from_runs(self._store, titles)
        notes += list_trouble_notes(self._troubles, titles)
        by_run = choose_run_styles(RunSet.from_runs(self._store, (runs[0] for runs in rows.values())))
        styles = {name: by_run[runs[0].row.run] for name, runs in rows.items()}
        known = [*self._table_metrics, *self._metric_sources.metrics, "test_loss"]
        shown = [next(filter(known.__contains__, names), known[0]) for names in ([y], [variance, *_VARIANCES])]
        charts: list[Picture] = []
        for metric in shown:
            entries = {name_curve(drawn, metric, name, runs): name for name, runs in rows.items()}
            curves = {
                entry: drawing.average(drawn, self._list_averaged(rows[name]), metric)
                for entry, name in entries.items()
            }
            own = {entry: styles[name] for entry, name in entries.items()}
            charts.append(drawing.chart(drawn, metric, curves, own, *notes))
        rendered = [render_chart(chart, drawing.points) for chart in charts]
        if titles:
            run = min(titles, key=lambda run: run.row.run != clients)
            shown.append(run.row.run)
            (heat,) = chart_participation(self._store, {"": run.row}) or [HeatMap("", np.zeros((0, 0)), [], [])]
            rendered.append(render_chart(heat, drawing.points) | {"subject": titles[run]})
        content = {"shown": shown, "styles": by_run, "runs": [(run.row.run, title) for run, title in titles.items()]}
        return content | {"windows": list_windows(drawn), "charts": rendered}

    def to_json(self) -> dict[str, Any]:
        """Return a page of rows, and the settings and metrics that a view can choose from."""
        sources = self._metric_sources
        page = self._page
        columns = self._columns
        titles = []
        by_column = []
        scores = {}
        for column in columns:
            metric = column.removeprefix(METRIC_PREFIX)
            cells: Sequence[Any]
            if metric == ERROR_RATIO:
                counts = [len(rounds) for rounds, _ in self._update_errors.values()]
                titles.append(f"update error with bias, {count_probed_rounds(counts or [0])}")
                cells, scores[column] = self._summarize(page, metric)
            elif metric != column:
                declaration = self._define(metric)
                title = self._listed_runs.mark_title(metric, get_display_name(metric, declaration))
                titles.append(f"{title}, second half" if is_estimate(declaration) else title)
                cells, scores[column] = self._summarize(page, metric)
                for cell, runs in zip(cells, page, strict=True):
                    if marks := self._listed_runs.list_own_marks(metric, self._list_averaged(runs)):
                        cell["marks"] = marks
            else:
                is_unique = [*map(shorten_key, columns)].count(shorten_key(column)) == 1 and not column.endswith(
                    (".name", ".kind")
                )
                title = shorten_key(column) if is_unique else column
                titles.append("method" if column == METHOD else title)
                cells = [sorted({self._get_value(run, column) for run in runs}, key=sort_naturally) for runs in page]
            by_column.append(cells)
        rows = [
            self._describe_row(runs, scores) | {"cells": [cells[k] for cells in by_column]}
            for k, runs in enumerate(page)
        ]
        metrics = {name: self._define(name) for name in (*self._table_metrics, *sources.metrics)}
        return {
            "num_runs": len(self._runs.runs),
            "num_rows": len(self._rows),
            "columns": [{"key": key, "title": title} for key, title in zip(columns, titles, strict=True)],
            "rows": rows,
            "remarks": self._list_remarks(),
            "settings": self._list_settings(),
            "metrics": [
                {"name": name, "title": get_display_name(name, metric), "better": metric.better}
                | {"percent": metric.most == 1, "group": name_group(name)}
                | ({"averaged": AVERAGED} if is_estimate(metric) else {})
                for name, metric in metrics.items()
            ],
        }


_build_list = lru_cache(maxsize=2)(RunList)


def read_list(index: RunIndex, view: ListView) -> RunList:
    """Return a view's rows. They are kept until a run or a tag changes, because the table and the charts share them."""
    return _build_list(index.store, view, tuple(index.read().values()), json.dumps(read_tags(index.store)))


def _build_cell(numbers: Sequence[float], is_fraction: bool) -> dict[str, Any]:
    values = np.array([*filter(isfinite, numbers)])
    if not len(values):
        return {"mean": None, "sd": None, "count": 0, "text": []}
    sd = float(values.std(ddof=1)) if len(values) > 1 else nan
    text = [_format(number, float(values.mean()), is_fraction) for number in (float(values.mean()), sd)]
    mean = queries.finite_or_none(float(values.mean()))
    return {"mean": mean, "sd": queries.finite_or_none(sd), "count": len(values), "text": text[: len(values)]}


def _format(number: float, mean: float, is_fraction: bool) -> str:
    return Digits.choose(mean, 100).format(100 * number) if is_fraction else Digits.choose(mean).format(number)


def _to_number(value: Any) -> float:
    try:
        return float(value)
    except (TypeError, ValueError, OverflowError):
        return nan


def build_row_curves(runs: RunSet, metrics: Sequence[str], points: int) -> dict[str, Any]:
    """Return the mean curve of a row's runs for each metric, with a band of one standard deviation."""
    seeds = _pick_averaged(runs, runs.group_repeats())
    return {metric: render_curve(Drawing(points=points).average(runs, seeds, metric), points) for metric in metrics}


def choose_run_styles(runs: RunSet) -> dict[str, int]:
    """Return the curve style of each run, as the page that compares these runs has it."""
    results = Results.from_repeats(runs)
    return {run.row.run: results.methods[label].style for label, members in results.groups.items() for run in members}
