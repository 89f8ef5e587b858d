"""Find runs on the same data that report different things under one metric's name, as `f1` does under two losses."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from fedsim.metrics.catalog import IN_DEVIATIONS, has_label_unit
from fedsim.metrics.class_scores import MACRO, POSITIVES
from fedsim.store.database import RunRow

_ONE_SIDED = re.compile(r"(?:^|_)(f1_binary|f1(?!_macro)|average_precision|recall|precision)(?:$|[_.])")
MIXED_UNITS = "they are in standard deviations of the label, and other runs' are in its unit, so they are not ranked"


class _Run(Protocol):
    @property
    def row(self) -> RunRow: ...

    @property
    def settings(self) -> Mapping[str, str]: ...

    def get_summary_section(self, key: str) -> Mapping[str, Any]: ...


def _has_scaled_scores(run: _Run) -> bool:
    # A view reads the scenario as it was stored, and only a run with scores in the label's unit says `false`.
    return run.settings.get("data.scale_label") == "true" and run.settings.get("data.scale_scores") != "false"


def note_label_unit(runs: Sequence[_Run]) -> str:
    """Return the end of a score's title if some runs have measured it on a scaled label, or else ""."""
    are_scaled = {_has_scaled_scores(run) for run in runs if run.row.scenario}
    if True not in are_scaled:
        return ""
    return ", partly in standard deviations" if False in are_scaled else IN_DEVIATIONS


def _find_mixed_units(runs: Sequence[_Run], metric: str) -> dict[str, str]:
    scaled = [run for run in runs if _has_scaled_scores(run)]
    if metric.endswith("test_r2"):
        # One scale for all clients leaves R^2 as it is.
        scaled = [run for run in scaled if run.settings.get("data.normalise") == "client"]
    if not scaled:
        return {}
    unscaled = {_name_label(run) for run in {*runs} - {*scaled}}
    return {run.row.run: MIXED_UNITS for run in scaled if _name_label(run) in unscaled}


def _name_label(run: _Run) -> str | None:
    return run.settings.get("data.label") or run.settings.get("data.label.0")


def find_mixed_definitions(runs: Sequence[_Run], metric: str) -> dict[str, str]:
    """Return why a metric cannot be ranked, by the id of each run whose rivals define it otherwise."""
    match = _ONE_SIDED.search(metric)
    if match is None:
        return _find_mixed_units(runs, metric) if has_label_unit(metric) or metric.endswith("test_r2") else {}
    name = match[1]
    by_data: dict[frozenset[tuple[str, str]], dict[str, str]] = {}
    for run in runs:
        if definition := run.get_summary_section("definitions").get(name) or _infer_definition(run, name):
            data = frozenset(item for item in run.settings.items() if item[0].startswith("data."))
            by_data.setdefault(data, {})[run.row.run] = str(definition)
    doubts: dict[str, str] = {}
    for definitions in by_data.values():
        found = set(definitions.values())
        # A stored run does not name its positive class.
        if any(text.startswith(f"{POSITIVES} ") for text in found):
            found.discard(POSITIVES)
        if len(found) > 1:
            reason = "positive classes differ; set one `task.positive`"
            if MACRO in found:
                reason = f"{name} has two meanings; use f1_binary or f1_macro"
            doubts |= dict.fromkeys(definitions, reason)
    return doubts


def _infer_definition(run: _Run, name: str) -> str | None:
    """Tell the definition of `f1` from the settings of a run that has recorded none."""
    settings = run.settings
    if name != "f1" or not any(key.startswith("task.metrics.") and value == "f1" for key, value in settings.items()):
        return None
    loss = settings.get("task.loss.kind", "")
    if re.search("^bce$|BCE|binary_cross_entropy", loss):
        return POSITIVES
    # Several labels have the loss bce by default, and only a table's settings show whether there are several.
    has_classes = re.search("cross_entropy|CrossEntropy|NLL|nll", loss) or (not loss and "data.label.1" not in settings)
    return MACRO if has_classes else None
