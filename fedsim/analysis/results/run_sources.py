"""Find the stored runs that a table or figure shows, in folders or in a results database."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.frames import choose_results_database, list_default_runs, open_database_for_reading, select_runs
from fedsim.analysis.results.run_grouping import flatten_yaml
from fedsim.analysis.results.study_plan import read_plan
from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.run_folder.formats.summary import read_summary
from fedsim.store.database import RunRow, Store

if TYPE_CHECKING:
    from fedsim.scenario import Scenario

MISSING, UNFINISHED = "missing", "unfinished"
"""The statuses of a planned run that has no folder, and of a run without a summary."""
SCENARIO_FILE = "scenario.yaml"


def load_scenario_argument(arguments: Sequence[str]) -> Scenario | None:
    """Load the scenario file among a command's arguments, or return None if they name runs."""
    from fedsim.scenario import load

    files = [argument for argument in arguments if argument.endswith((".yaml", ".yml"))]
    if files and len(arguments) > 1:
        raise ScenarioError(f"expected either one scenario file or a list of runs, got {' '.join(arguments)}")
    return load(files[0]) if files else None


@contextmanager
def open_runs(
    arguments: Sequence[str], store: str | None = None, scenario: Scenario | None = None
) -> Iterator[tuple[Store | None, list[RunRow]]]:
    """Yield the database and the runs that `arguments` select, or the runs of `scenario` if there is one.

    Folders are read directly, so they need no database. The database is then None.
    """
    if not arguments:
        raise ScenarioError("no runs were given; name a study's folder, or run ids, names or folders")
    found = [list_runs_in_folder(resolve_path(argument)) if argument.strip() else [] for argument in arguments]
    if all(found) and store is None:
        yield None, list({row.run: row for rows in found for row in rows}.values())
        return
    is_database = len(arguments) == 1 and ("://" in arguments[0] or arguments[0].endswith(".db"))
    store = arguments[0] if is_database else store or (scenario.metrics.store if scenario else None)
    with open_database_for_reading(choose_results_database(arguments, store)) as database:
        rows = database.runs()
        if scenario is not None:
            rows = [row for row in rows if row.name == scenario.name or row.name.startswith(f"{scenario.name}: ")]
            rows = [row for row in rows if Path(row.folder).parent.name != "tuning"]
        elif is_database:
            rows = list_default_runs(database)
        else:
            rows = select_runs(rows, arguments)
        if not rows:
            raise ScenarioError(f"{arguments[0]}: the database has no such run; start one with `fedsim run`")
        database.fetch(rows)
        yield database, rows


def list_runs_in_folder(folder: Path) -> list[RunRow]:
    """Return the runs in the folder of a run, of a study, or of several of those. Tuning runs are left out."""
    if not os.path.isdir(folder):
        return []
    folder = Path(os.path.abspath(folder))
    if (folder / SCENARIO_FILE).is_file() and (folder / "rounds.csv").exists():
        return read_run_folders([folder])
    files = (*folder.glob("*/.run.json"), *folder.glob("*/summary.json"), *folder.glob("*/*/.run.json"))
    paths = {file.parent for file in files if (file.parent / SCENARIO_FILE).is_file()}
    paths = {path for path in paths if path.parent == folder or path.parent.name != "tuning"}
    planned = (folder / name for name, entry in read_plan(folder).items() if entry.is_current)
    return read_run_folders(sorted({*paths, *planned}))


def read_run_folders(folders: Iterable[Path]) -> list[RunRow]:
    """Describe run folders as a database would. A folder that does not exist gives a run with the status `missing`."""
    return [_read_run_folder(Path(os.path.abspath(folder))) for folder in folders]


def _read_run_folder(folder: Path) -> RunRow:
    started = path.stat().st_mtime if (path := folder / SCENARIO_FILE).is_file() else None
    return describe_run(folder, read_summary(folder), read_scenario_text(folder), started)


def read_scenario_text(folder: Path) -> str:
    """Return a run's resolved scenario without its comments, or "" if the run has no folder."""
    path = folder / SCENARIO_FILE
    return re.sub(r"(?m)^#.*\n?", "", path.read_text("utf-8", "replace")) if os.path.isfile(path) else ""


def describe_run(folder: Path, summary: dict[str, Any], text: str = "", started: float | None = None) -> RunRow:
    """Describe a run as a database would, from its summary and its scenario's text."""
    known = summary or flatten_yaml(text)
    seed = str(known.get("seed"))
    return RunRow(
        run=str(summary.get("run", folder)),
        name=str(known.get("name", "")),
        strategy=str(summary.get("strategy", "")),
        seed=int(seed) if seed.isdecimal() else 0,
        num_clients=summary.get("clients", 0),
        rounds=summary.get("rounds", 0),
        status=summary.get("status", MISSING if started is None else UNFINISHED),
        round=summary.get("rounds", 0),
        started=started or 0.0,
        updated=started or 0.0,
        ended=None,
        folder=str(folder),
        scenario=text,
        scenario_hash=summary.get("scenario_hash", ""),
        schedule_hash=summary.get("schedule_hash", ""),
        versions=summary.get("versions", {}),
        summary=summary,
    )
