"""The search `race` of releases 0.7 to 0.12."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.migrations.stored_run import StoredRun


def drop_race(scenario: dict[str, Any], stored: StoredRun) -> None:
    """A single run stores the section `tune` of its file, which had no effect on it."""
    for holder in (scenario, scenario.get("card") or {}):
        section = holder.get("tune")
        if isinstance(section, dict) and section.get("search") == "race":
            section["search"] = "climb"
