"""The version of a run's folder, which covers all its files, and the migrations from earlier ones."""

from __future__ import annotations

from typing import Any

from fedsim.core.file_formats import VersionedFormat


def _upgrade_run_metadata_from_format_1(metadata: dict[str, Any]) -> dict[str, Any]:
    """Upgrade the content of a run's metadata file (.run.json) from format 1 to format 2.

    Format 1 is that of release 0.1, which recorded neither the input files nor the scenario's hash.
    """
    return {"inputs": None, "scenario_hash": None, **metadata, "first_format": 1}


# Formats from 3 on need no conversion. Each marks the runs that read and round as one release does.
RUN_FORMAT = VersionedFormat("run folder", (_upgrade_run_metadata_from_format_1, *[dict] * 10))

RESULTS_VERSION = 1
"""A release raises this if any result changes beyond rounding. A study reuses only runs that have this number."""
