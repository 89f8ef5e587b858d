"""The table of steps, and the functions that apply them.

The steps under a number turn that format into the next. Each changes its first argument in place.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from fedsim.core.errors import ScenarioError
from fedsim.core.file_formats import KEY
from fedsim.core.releases import RELEASES, RUN_FORMAT
from fedsim.core.run_files import METADATA_FILE, SCENARIO_FILE
from fedsim.scenario.migrations import (
    client_files,
    client_keys,
    flower_apps,
    gpu_precision,
    image_folders,
    image_targets,
    method_defaults,
    records,
    removed_search,
    scores,
    splits,
    stored_updates,
    tables,
    text_encodings,
)
from fedsim.scenario.migrations.stored_run import StoredRun

RECORD_STEPS: dict[int, list[Callable[[dict[str, Any], Path], None]]] = {
    1: [records.add_identity],
    9: [records.add_mkl_branches],
    11: [records.add_results_version],
}
"""For .run.json without its scenario. Listing a study takes these steps, so they read no input file."""

SCENARIO_STEPS: dict[int, list[Callable[[dict[str, Any], StoredRun], None]]] = {
    1: [
        stored_updates.keep_unscaled_updates,
    ],
    11: [
        image_targets.keep_targets_in_place,
        image_targets.keep_mask_folders_as_classes,
        method_defaults.keep_method_defaults,
        text_encodings.write_detected_encodings,
        removed_search.drop_race,
        splits.keep_former_features,
        splits.keep_former_split,
        splits.keep_scores_on_training_examples,
        scores.keep_former_readings,
        scores.keep_former_task,
        scores.keep_scaled_categories,
        scores.keep_scaled_scores,
        client_files.keep_positions,
        client_files.keep_names_in_groups,
        client_files.keep_plain_edges,
        image_folders.keep_folders_as_classes,
    ],
    12: [
        client_keys.unmask_client_keys,
        flower_apps.keep_app_training,
        tables.keep_guessed_split,
        tables.keep_order_of_equal_times,
        tables.keep_numeric_ids,
        tables.keep_guessed_task,
        gpu_precision.keep_gpu_precision,
    ],
}
"""For the scenario, which a folder holds twice: in .run.json and in scenario.yaml."""

DAMAGE = (OSError, ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""What reading a missing or damaged file raises."""
_FORMAT_LINE = re.compile(rf"\A(?:#.*\n)*?# {KEY}: (\d+)\n")


def read_stored_run(folder: Path) -> StoredRun:
    """Read .run.json and migrate all but its scenario, whose format stays under the key `format`.

    Raises
    ------
    NewerFormatError : a newer fedsim wrote the file.
    OSError, ValueError and the rest of `DAMAGE` : the file is missing or damaged.
    """
    record = json.loads((folder / METADATA_FILE).read_text(encoding="utf-8"))
    for number in range(RUN_FORMAT.check_version(record.setdefault(KEY, 1), folder), RUN_FORMAT.version):
        for step in RECORD_STEPS.get(number, ()):
            step(record, folder)
    if record["first_format"] not in RELEASES:
        raise ValueError(f"`first_format` in {METADATA_FILE} is unknown")
    return StoredRun(folder, record)


def migrate_scenario(scenario: Mapping[str, Any], version: int, stored: StoredRun) -> dict[str, Any]:
    """Return a scenario of format `version` in today's format. Raise ScenarioError if a step fails."""
    migrated = deepcopy(dict(scenario))
    for number in range(version, RUN_FORMAT.version):
        for step in SCENARIO_STEPS.get(number, ()):
            try:
                step(migrated, stored)
            except DAMAGE as error:
                raise ScenarioError(
                    f"{stored.folder}: its scenario of release {RELEASES[version]} cannot be migrated "
                    f"({type(error).__name__}: {error}); undo any edit of {SCENARIO_FILE} or {METADATA_FILE}"
                ) from error
    return migrated


def migrate_scenario_file(scenario: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Migrate the content of a folder's scenario.yaml. Beside a damaged .run.json, it is an ordinary scenario file."""
    try:
        stored = read_stored_run(folder)
        # The file has its own number, because a resume may be killed after writing it and before writing .run.json.
        line = _FORMAT_LINE.match((folder / SCENARIO_FILE).read_text("utf-8"))
        version = RUN_FORMAT.check_version(int(line[1]) if line else stored.record[KEY], folder)
    except DAMAGE:
        return scenario
    return migrate_scenario(scenario, version, stored)
