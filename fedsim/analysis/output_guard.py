"""Keep `--out` from replacing a file that a run needs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import METADATA_FILE
from fedsim.metrics.output_paths import OriginalRunPaths, locate_moved_output_path
from fedsim.run_folder.state import read_json
from fedsim.run_folder.writer import is_run_output
from fedsim.store.database import RunRow
from fedsim.store.run_folders import locate_own_database


def protect_inputs(out: Path, inputs: Iterable[str | Path]) -> None:
    """Raise ScenarioError if `out` is one of these files, or lies in one of these folders."""
    target = out.resolve()
    for path in map(Path, inputs):
        if target.is_relative_to(path.resolve()):
            raise ScenarioError(f"--out {out}: would change {path}, which the run needs; choose another file")


def protect_runs(out: Path, rows: Iterable[RunRow]) -> None:
    """Raise ScenarioError if `out` would change a run's input, one of its own files, or its database."""
    for row in rows:
        if row.folder and is_run_output(out, Path(row.folder)):
            raise ScenarioError(f"--out {out}: is a file of the run in {row.folder}; choose another file")
        protect_inputs(out, _list_needed_files(row))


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
