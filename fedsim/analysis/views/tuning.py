"""What tuning chose for each method, and its trials."""

from __future__ import annotations

from dataclasses import replace

from fedsim.analysis.results.facts import Settings
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import Preparation, add_setting
from fedsim.analysis.tuning import GridSearchResults
from fedsim.analysis.views.table import Table


def list_preparations(settings: Settings) -> dict[str, Preparation]:
    """Return how each method was prepared in each setting, as far as that is known."""
    methods = ((setting, method) for setting, results in settings.items() for method in results.methods.values())
    return {add_setting(method.name, setting): method.preparation for setting, method in methods if method.preparation}


def build_choices_table(settings: Settings) -> Table | None:
    """Return each method's trials, chosen values and verdict, or None if none was tuned."""
    prepared = list_preparations(settings)
    criteria = dict.fromkeys(one.chosen_by for one in prepared.values() if one.trials)
    rows = tuple((name, *_format_cells(one)) for name, one in prepared.items())
    return Table(f"Tuned by {'; '.join(criteria)}", ("", "runs", "chosen", "verdict"), rows) if criteria else None


def _format_cells(one: Preparation) -> tuple[str, str, str]:
    runs = sum(len(trial["runs"]) for trial in one.trials)
    diverged = sum(trial["score"] == "diverged" for trial in one.trials)
    count = f"{runs} ({diverged} diverged)" if diverged else str(runs)
    return count, one.trials[0]["values"] if one.trials else "", one.verdict


def build_trials_table(tuning: GridSearchResults, results: Results) -> Table:
    """Return every trial's score, under the methods' names."""
    table, names = tuning.as_table(), results.titles
    return replace(table, rows=tuple((names.get(str(label), label), *cells) for label, *cells in table.rows))
