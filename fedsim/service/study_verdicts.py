"""The verdicts of studies on the dashboard's first page, each by the study's own metric, baseline and `--last`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from fedsim.analysis.results.decisions import INTERVALS
from fedsim.analysis.results.facts import rank_notes
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.run_set import RecordedRun, RunSet, format_key_value
from fedsim.analysis.results.study_plan import PlanEntry
from fedsim.analysis.views.table import NOTE_LINES, build_final_values_caption
from fedsim.analysis.views.verdict import state_verdict
from fedsim.service.run_comparison import serialize_decision
from fedsim.store.database import Store
from fedsim.store.plans import find_plan_hashes
from fedsim.store.search import name_study

MAX_STUDIES = 5
Planned = Mapping[RecordedRun, PlanEntry]


def list_verdicts(store: Store, shown: Iterable[RecordedRun], stored: Iterable[RecordedRun]) -> list[dict[str, Any]]:
    """Describe the first studies among the `shown` runs. A verdict uses all of a study's runs, whatever is shown."""
    folders = [*dict.fromkeys(map(_get_study, _keep_compared(shown)))][:MAX_STUDIES]
    runs = [run for run in _keep_compared(stored) if _get_study(run) in folders]
    # The studies of two senders may have the same folder.
    plans = find_plan_hashes(store, [run.row for run in runs])
    studies: dict[tuple[str, str | None], list[RecordedRun]] = {}
    for run in sorted(runs, key=lambda run: (folders.index(_get_study(run)), run.position)):
        studies.setdefault((_get_study(run), plans.get(run.row.run)), []).append(run)
    return [_describe_study(store, tuple(own)) for own in studies.values()]


def _keep_compared(runs: Iterable[RecordedRun]) -> Iterator[RecordedRun]:
    return (run for run in runs if run.entry and run.entry.is_current and run.entry.design.num_methods > 1)


def _get_study(run: RecordedRun) -> str:
    return run.row.folder.rpartition(os.sep)[0]


# A run is the same object until it or its plan changes.
@lru_cache(maxsize=4 * MAX_STUDIES)
def _describe_study(store: Store, runs: Sequence[RecordedRun]) -> dict[str, Any]:
    planned = {run: run.entry for run in runs if run.entry}
    design = planned[runs[0]].design
    study = {"study": name_study(store, runs[0].row.folder), "last": design.last, "settings": [], "notes": []}
    ended = len({run.row.folder for run in runs if run.row.status != "running"})
    if ended < design.num_runs:
        return study | {"metric": None, "basis": f"There is none yet: {ended} of {design.num_runs} runs have ended."}
    run_set = RunSet.from_runs(store, runs)
    metric = run_set.main_metric
    if metric is None:
        return study | {"metric": None, "basis": "No run has a result."}
    settings = _group_by_setting(run_set, planned, design.last)
    declaration = run_set.define(metric)
    verdicts = []
    for setting, results in settings.items():
        paired = results.compare(metric)
        text = state_verdict(paired, results.titles, declaration)
        decisions = {name: serialize_decision(decision) for name, decision in paired.decisions.items()}
        verdicts.append({"setting": setting, "baseline": paired.baseline, "verdict": text, "decisions": decisions})
    period = "all rounds"
    if declaration.over_rounds == "final":
        averaged = min(results.count_averaged(metric) for results in settings.values())
        period = build_final_values_caption(design.last, averaged)
    basis = f"By {declaration.display_name} ({period}), with {INTERVALS} of the differences."
    notes = rank_notes(settings, metric)[0][:NOTE_LINES]
    return study | {"metric": metric, "basis": basis, "settings": verdicts, "notes": notes}


def _group_by_setting(runs: RunSet, planned: Planned, last: int) -> dict[str, Results]:
    groups: dict[str, dict[str, list[RecordedRun]]] = {}
    for run, entry in planned.items():
        setting = ", ".join(format_key_value(key, value) for key, value in entry.setting.items())
        groups.setdefault(setting, {}).setdefault(entry.name, []).append(run)
    baselines = {entry.name for entry in planned.values() if entry.is_baseline}
    settings = {}
    for setting, named in groups.items():
        baseline = next(filter(baselines.__contains__, named), None)
        settings[setting] = replace(Results.from_names(runs, named, last), baseline=baseline, any_data=False)
    return settings
