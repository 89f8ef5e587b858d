"""What tuning chose for each method, and its trials."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from fedsim.analysis.results.facts import UNKNOWN, Settings, describe_margin
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import Method, Preparation, add_setting
from fedsim.analysis.tuning import AT_CAP, GridSearchResults
from fedsim.analysis.views.table import Table
from fedsim.metrics.catalog import read_catalog
from fedsim.metrics.validity import UNDEFINED


def _list_prepared_methods(settings: Settings) -> dict[str, Method]:
    methods = ((setting, method) for setting, results in settings.items() for method in results.methods.values())
    return {add_setting(method.name, setting): method for setting, method in methods if method.preparation}


def list_preparations(settings: Settings) -> dict[str, Preparation]:
    """Return how each method was prepared in each setting, as far as that is known."""
    return {name: one.preparation for name, one in _list_prepared_methods(settings).items() if one.preparation}


def build_choices_table(
    settings: Settings, *, with_verdicts: bool = False, in_percent: Collection[str] = ()
) -> Table | None:
    """Return each method's trials, chosen values and tuning margin, or None if none was tuned."""
    methods = _list_prepared_methods(settings)
    prepared = list_preparations(settings)
    users: dict[str, list[str]] = {}
    for name, one in prepared.items():
        if one.trials:
            users.setdefault(one.chosen_by, []).append(name)
    if not users:
        return None
    criteria = [f"for {' and '.join(names)}, by {text}" if k else text for k, (text, names) in enumerate(users.items())]
    columns = {
        "": [*prepared],
        "runs": [_count_runs(one) for one in prepared.values()],
        "chosen": [one.trials[0]["values"] if one.trials else "" for one in prepared.values()],
    }
    catalog = read_catalog(run.row.summary for results in settings.values() for run in results.runs.runs)
    margins = [describe_margin(method, catalog, in_percent=in_percent) for method in methods.values()]
    # Without a margin, only the verdict shows that a choice lies at the edge of its grid.
    if with_verdicts or UNKNOWN in margins:
        columns["verdict"] = [one.verdict for one in prepared.values()]
    columns["tuning margin"] = margins
    return replace(Table.from_columns(f"Tuned by {'; '.join(criteria)}", columns), prose=len(columns) - 2)


def _count_runs(one: Preparation) -> str:
    runs = sum(len(trial["runs"]) for trial in one.trials)
    lost = Counter(trial["score"] for trial in one.trials if trial["score"] in ("diverged", "failed", UNDEFINED))
    notes = [f"{count} {kind}" for kind, count in lost.items()]
    if one.trials and one.trials[0].get("ending") == AT_CAP:
        notes.insert(0, "the cap")
    return f"{runs} ({', '.join(notes)})" if notes else str(runs)


def build_trials_table(tuning: GridSearchResults, results: Results) -> Table:
    """Return every trial's score, under the methods' names. It has no interval, because no decision uses one."""
    table = tuning.as_table()
    names = results.titles
    rows = [
        (names.get(str(label), label), *values, str(score).partition(" ± ")[0], remark)
        for label, *values, score, remark in table.rows
    ]
    return replace(table, header=(*table.header[:-2], "mean", ""), rows=tuple(rows))
