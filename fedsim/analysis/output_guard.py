"""Keep `--out` from replacing a file that a run needs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import METADATA_FILE, RUN_OUTPUT_NAMES
from fedsim.metrics.output_paths import OriginalRunPaths, locate_moved_output_path
from fedsim.run_folder.discovery import STUDY_METADATA_FILE
from fedsim.run_folder.state import read_json
from fedsim.run_folder.writer import is_run_output
from fedsim.store.database import RunRow
from fedsim.store.run_folders import locate_own_database

_STUDY_RECORDS = ("comparison.json", "card.json", "runs.jsonl", "fedsim.db")


def protect_inputs(out: Path, inputs: Iterable[str | Path]) -> None:
    """Raise ScenarioError if `out` is one of these files, lies in one of these folders, or is a run's or a study's."""
    target = out.resolve()
    if (kind := _classify(target)) is not None:
        raise ScenarioError(f"--out {out}: is {kind}; choose another file")
    for path in map(Path, inputs):
        if target.is_relative_to(path.resolve()):
            raise ScenarioError(f"--out {out}: would change {path}, which the run needs; choose another file")


def protect_runs(out: Path, rows: Iterable[RunRow]) -> None:
    """Raise ScenarioError if `out` would change a run's input, one of its own files, or its database."""
    for row in rows:
        if row.folder and is_run_output(out, Path(row.folder)):
            raise ScenarioError(f"--out {out}: is a file of the run in {row.folder}; choose another file")
        protect_inputs(out, _list_needed_files(row))


def _classify(file: Path) -> str | None:
    """Runs record neither their scenario's files nor their study's, so these are known by name and content."""
    if not file.is_file():
        return None
    is_hidden_state = file.name.startswith(".") and file.suffix in (".json", ".jsonl")
    is_of_study = file.name in _STUDY_RECORDS and (file.parent / STUDY_METADATA_FILE).exists()
    is_of_run = file.name in RUN_OUTPUT_NAMES and (file.parent / METADATA_FILE).exists()
    if is_hidden_state or is_of_study or is_of_run:
        return "one of fedsim's own files"
    if file.suffix in (".yaml", ".yml"):
        return "a YAML file, which may hold a scenario"
    keys = read_json(file) if file.suffix == ".json" else {}
    if "extends" in keys or ("data" in keys and "model" in keys):
        return "a scenario"
    return None


def _list_needed_files(row: RunRow) -> Iterator[Path]:
    folder = Path(row.folder)
    # A run that is still training has no summary, and one whose folder is gone has nothing else.
    record = read_json(folder / METADATA_FILE)
    described = record or row.summary
    inputs = described.get("inputs") if isinstance(described, Mapping) else None
    began = OriginalRunPaths.read(folder).run
    for entry in inputs if isinstance(inputs, list) else ():
        if isinstance(entry, Mapping) and entry.get("path"):
            path = Path(str(entry["path"]))
            yield from (path, locate_moved_output_path(path, began, folder))
    if isinstance(scenario := record.get("scenario"), Mapping):
        yield from _list_named_files(scenario)
    if database := locate_own_database(row):
        yield Path(database)


def _list_named_files(scenario: Mapping[str, Any]) -> Iterator[Path]:
    """A data function can take its file as a plain text, which is then no recorded input."""
    texts = (value for value in scenario.get("data", {}).values() if isinstance(value, str))
    for text in texts:
        paths = Path(text), Path(scenario.get("folder", ""), text)
        yield from filter(os.path.isfile, paths)
