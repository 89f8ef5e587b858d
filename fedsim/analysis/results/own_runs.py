"""The runs of a result in Python. A later study in the same folder may have relabeled, replaced or deleted them."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from fedsim.analysis.results.study_plan import PlanEntry
from fedsim.analysis.run_result import RunResult
from fedsim.core import ScenarioError
from fedsim.metrics.event_json import to_json_types
from fedsim.store.run_folders import FolderRow, read_row


@dataclass(frozen=True, kw_only=True)
class PlannedRow(FolderRow):
    """A run with the entry that its study's plan had when the study ended, and the entry's position there."""

    entry: PlanEntry | None = field(repr=False, compare=False)
    position: int


def read_own_run(outcome: RunResult) -> FolderRow:
    """Describe a run, or a repetition in its folder with the same result, or raise ScenarioError."""
    # The working directory may have changed since the study.
    places = (os.path.abspath(outcome.folder), outcome.summary.get("folder"))
    for row in (read_row(place) for place in places if isinstance(place, str)):
        if row.run == outcome.summary.get("run") or _identify(row.summary) == _identify(outcome.summary):
            return row
    raise ScenarioError(
        f"{outcome.folder}: no longer holds the run of this result, because it was moved, deleted or trained anew; "
        "repeat the study, or pass the study's folder to read the runs that it holds now"
    )


def _identify(summary: Mapping[str, Any]) -> str:
    facts = [summary.get(key) for key in ("status", "scenario_hash", "params_sha256", "final")]
    return json.dumps(to_json_types(facts), sort_keys=True)
