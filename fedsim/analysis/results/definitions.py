"""Find runs on the same data that report different things under one metric's name, as `f1` does under two losses."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from fedsim.metrics.class_scores import MACRO, POSITIVES
from fedsim.store.database import RunRow

_ONE_SIDED = re.compile(r"(?:^|_)(f1_binary|f1(?!_macro)|average_precision|recall|precision)(?:$|[_.])")


class _Run(Protocol):
    @property
    def row(self) -> RunRow: ...

    @property
    def settings(self) -> Mapping[str, str]: ...

    def get_summary_section(self, key: str) -> Mapping[str, Any]: ...


def find_mixed_definitions(runs: Sequence[_Run], metric: str) -> dict[str, str]:
    """Return why a metric cannot be ranked, by the id of each run whose rivals define it otherwise."""
    match = _ONE_SIDED.search(metric)
    if match is None:
        return {}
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
