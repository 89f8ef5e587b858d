"""What every table says about how it was made: each method's tuning, and whether it knew the true probabilities."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from fedsim.analysis.tuning import BUDGET_SPENT, GridSearchResults, TuningCandidateResult
from fedsim.analysis.views.table import TextTable, choose_digits

NOT_TUNED = "Not tuned. For a fair comparison, add `tune: {budget: 24}` to the scenario."


@dataclass(frozen=True)
class Preparation:
    """How one method was prepared in one setting.

    Attributes
    ----------
    chosen_by : the metric and the data that chose its values.
    trials : the `values` and `score` as text, and the ids of the `runs`, of each trial. The best comes first.
    """

    knows_probabilities: bool = False
    chosen_by: str = ""
    verdict: str = "not tuned"
    trials: tuple[Mapping[str, Any], ...] = ()

    @classmethod
    def of(cls, label: str, strategy: Any, tuning: GridSearchResults | None) -> Preparation:
        """Describe an entry of a comparison."""
        knows = strategy is not None and bool((strategy.rule or strategy).needs_probabilities())
        if tuning is None or label not in tuning.best_settings_by_method:
            return cls(knows)
        verdict = tuning.get_verdict(label)
        if verdict == BUDGET_SPENT:
            verdict += f", at the edge of {', '.join(tuning.find_open_keys(label))}"
        trials = tuple(_describe_trial(point, tuning.metric) for point in tuning.rank_trials(label))
        return cls(knows, tuning.selection_metric_text, verdict, trials)


def _describe_trial(point: TuningCandidateResult, metric: str) -> dict[str, Any]:
    score = choose_digits(point.mean, metric).format(point.mean) if point.has_score else "diverged"
    return {"values": point.settings_text, "score": score, "runs": [*point.run_ids] or [""] * len(point.results)}


@dataclass(frozen=True)
class Preparations:
    """The preparation of a table's methods, by (method, setting). The setting may be empty."""

    methods: Mapping[tuple[str, str], Preparation]

    @property
    def notes(self) -> list[str]:
        """The lines for a caption. A method without rivals needs no advice on fairness."""
        names = dict.fromkeys(method for method, _ in self.methods)
        told = dict.fromkeys(method for (method, _), one in self.methods.items() if one.knows_probabilities)
        notes = [NOT_TUNED] if len(names) > 1 and self.table is None else []
        if told:
            notes.append(f"Told the true probabilities of participation: {', '.join(told)}.")
        elif self.table is not None:
            notes.append("No method was told the true probabilities of participation.")
        return notes

    @property
    def table(self) -> TextTable | None:
        """Each method's trials, chosen values and verdict, or None if none was tuned."""
        criteria = dict.fromkeys(one.chosen_by for one in self.methods.values() if one.trials)
        rows = tuple((_join(*place), *_format_cells(one)) for place, one in self.methods.items())
        header = ("", "runs", "chosen", "verdict")
        return TextTable(f"Tuned by {'; '.join(criteria)}", header, rows) if criteria else None

    def as_lines(self) -> list[str]:
        """Return the table and the notes as sentences, for LaTeX comments."""
        if (table := self.table) is None:
            return self.notes
        rows = [
            f"{name}: {runs} runs; {chosen or 'nothing chosen'}; {verdict}."
            for name, runs, chosen, verdict in table.rows
        ]
        return [f"{table.title}:", *rows, *self.notes]

    def as_text(self) -> str:
        """Return the table and the notes for a terminal."""
        return "\n".join([*([] if self.table is None else [self.table.as_text()]), *self.notes])

    def as_json(self) -> dict[str, Any] | None:
        """Return the table with each row's trials, for the dashboard."""
        if (table := self.table) is None:
            return None
        rows = zip(table.rows, self.methods.values(), strict=True)
        methods = [{"cells": cells, "trials": one.trials} for cells, one in rows]
        return {"title": table.title, "header": table.header, "methods": methods}


def _join(method: str, setting: str) -> str:
    return f"{method}, {setting}" if setting else method


def _format_cells(one: Preparation) -> tuple[str, str, str]:
    runs = sum(len(trial["runs"]) for trial in one.trials)
    diverged = sum(trial["score"] == "diverged" for trial in one.trials)
    count = f"{runs} ({diverged} diverged)" if diverged else str(runs)
    return count, one.trials[0]["values"] if one.trials else "", one.verdict
