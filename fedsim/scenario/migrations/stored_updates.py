"""The former default of `memory.of`."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.migrations.stored_run import StoredRun


def keep_unscaled_updates(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Release 0.1 never rescaled the stored updates when the learning rate changed."""
    scenario["memory"].setdefault("of", "update")
