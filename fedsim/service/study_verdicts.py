"""The verdicts of studies on the dashboard's first page, each by the study's own metric, baseline and `--last`."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from math import isfinite
from pathlib import Path
from typing import Any

from fedsim.analysis.comparison_files import TABLE_CSV_FILE
from fedsim.analysis.results.decisions import INTERVALS, Paired
from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.facts import Settings, rank_notes
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import add_setting
from fedsim.analysis.results.references import describe_gaps
from fedsim.analysis.results.run_set import RecordedRun, RunSet, format_key_value
from fedsim.analysis.results.study_plan import PlanEntry, read_plan, read_stored_plan
from fedsim.analysis.views.cells import format_interval
from fedsim.analysis.views.table import NOTE_LINES, build_final_values_caption
from fedsim.analysis.views.verdict import state_verdict
from fedsim.metrics.metric import Metric
from fedsim.run_folder.discovery import PLAN_FILE
from fedsim.service.run_comparison import serialize_decision
from fedsim.store.database import Store
from fedsim.store.plans import find_plan_hashes
from fedsim.store.search import name_study

MAX_STUDIES = 5
MAX_MISSING = 5
IDLE_S = 600.0
"""A study whose folder is not at hand counts as over when none of its runs has reported for so long."""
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
    return [_describe_study(store, tuple(own), hash, _is_over(folder, own)) for (folder, hash), own in studies.items()]


def _is_over(study: str, runs: Sequence[RecordedRun]) -> bool:
    """Tell a study whose missing runs were deleted, or never came, from one that is between two runs."""
    if any(run.row.status == "running" for run in runs):
        return False
    latest = max(run.row.updated for run in runs)
    with suppress(OSError, ValueError):
        if Path(study, TABLE_CSV_FILE).stat().st_mtime >= max(latest, Path(study, PLAN_FILE).stat().st_mtime):
            return True
    return time.time() - latest > IDLE_S


def _describe_missing(
    store: Store, runs: Sequence[RecordedRun], plan_hash: str | None, settings: Settings
) -> list[str]:
    """Return notes on the methods that have no run left, and on the missing seeds of the others."""
    plan = read_stored_plan(store, plan_hash) if plan_hash else read_plan(Path(_get_study(runs[0])))
    present = {os.path.basename(run.row.folder) for run in runs}
    gone: dict[str, None] = {}
    seeds = []
    for entry in (entry for folder, entry in plan.items() if entry.is_current and folder not in present):
        name = add_setting(entry.name, _name_setting(entry))
        results = settings.get(_name_setting(entry))
        if results is not None and entry.name in results.groups:
            seeds.append(f"{name}, seed {entry.seed}")
        elif results is not None and entry.is_baseline:
            gone[f"All runs of the baseline {name} are gone, so {next(iter(results.groups))} takes its place."] = None
        else:
            gone[f"All runs of {name} are gone."] = None
    notes = [*gone][:MAX_MISSING]
    if len(gone) > MAX_MISSING:
        notes.append(f"So are those of {len(gone) - MAX_MISSING} more.")
    if seeds:
        more = f"; and {len(seeds) - MAX_MISSING} more" if len(seeds) > MAX_MISSING else ""
        notes.append(f"Missing from this verdict: {'; '.join(seeds[:MAX_MISSING])}{more}.")
    return notes


def _name_setting(entry: PlanEntry) -> str:
    return ", ".join(format_key_value(key, value) for key, value in entry.setting.items())


def _keep_compared(runs: Iterable[RecordedRun]) -> Iterator[RecordedRun]:
    return (run for run in runs if run.entry and run.entry.is_current and run.entry.design.num_methods > 1)


def _get_study(run: RecordedRun) -> str:
    return run.row.folder.rpartition(os.sep)[0]


# A run is the same object until it or its plan changes.
@lru_cache(maxsize=4 * MAX_STUDIES)
def _describe_study(store: Store, runs: Sequence[RecordedRun], plan_hash: str | None, is_over: bool) -> dict[str, Any]:
    planned = {run: run.entry for run in runs if run.entry}
    design = planned[runs[0]].design
    study = {"study": name_study(store, runs[0].row.folder), "last": design.last, "settings": [], "notes": []}
    ended = len({run.row.folder for run in runs if run.row.status != "running"})
    if ended < design.num_runs and not is_over:
        return study | {"metric": None, "basis": f"There is none yet: {ended} of {design.num_runs} runs have ended."}
    run_set = RunSet.from_runs(store, runs)
    metric = run_set.main_metric
    if metric is None:
        return study | {"metric": None, "basis": "No run has a result."}
    settings = _group_by_setting(run_set, planned, design.last)
    declaration = run_set.define(metric)
    percent = declaration.most == 1
    verdicts = []
    for setting, results in settings.items():
        paired = results.compare(metric)
        text = state_verdict(paired, results.titles, declaration, percent=percent)
        text = " ".join([text, *describe_gaps({"": results}, metric)])
        leader = _describe_leader(paired, results.titles, declaration, percent)
        decisions = {name: serialize_decision(decision) for name, decision in paired.decisions.items()}
        verdicts.append(
            {"setting": setting, "baseline": paired.baseline, "verdict": text, "leader": leader, "decisions": decisions}
        )
    period = next(iter(settings.values())).describe_mean(metric)
    if declaration.over_rounds == "final":
        averaged = min(results.count_averaged(metric) for results in settings.values())
        period = build_final_values_caption(design.last, averaged)
    basis = f"By {declaration.display_name} ({period}), with {INTERVALS} of the differences"
    basis += ", in percentage points." if percent else "."
    notes = [*_describe_missing(store, runs, plan_hash, settings), *rank_notes(settings, metric)[0][:NOTE_LINES]]
    return study | {"metric": metric, "basis": basis, "settings": verdicts, "notes": notes}


def _describe_leader(paired: Paired, names: Mapping[str, str], metric: Metric, percent: bool) -> str:
    """Name the best mean, with its difference to the baseline. If that is the baseline's, the next method has one."""
    means = {label: interval.mean for label, interval in paired.intervals.items() if isfinite(interval.mean)}
    if metric.better is None or len(means) < 2:
        return ""
    leader, second, *_ = sorted(means, key=means.__getitem__, reverse=metric.better == "higher")
    rival = second if leader == paired.baseline else paired.baseline
    mean = f"{100 * means[leader]:.1f} %" if percent else choose_digits(means[leader], metric).format(means[leader])
    lead = format_interval(paired.judge(leader, rival).shown_interval, metric, percent, "+")
    return f"{names[leader]} has the best mean: {mean}, {lead} against {names[rival]}."


def _group_by_setting(runs: RunSet, planned: Planned, last: int) -> dict[str, Results]:
    groups: dict[str, dict[str, list[RecordedRun]]] = {}
    for run, entry in planned.items():
        groups.setdefault(_name_setting(entry), {}).setdefault(entry.name, []).append(run)
    baselines = {entry.name for entry in planned.values() if entry.is_baseline}
    settings = {}
    for setting, named in groups.items():
        baseline = next(filter(baselines.__contains__, named), None)
        settings[setting] = replace(
            Results.from_names(runs, named, last), baseline=baseline, any_data=False, in_percent=True
        )
    return settings
