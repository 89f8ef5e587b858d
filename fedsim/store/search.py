"""Search for runs by text, by tag, or by the comparison or sweep that they belong to."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from sqlalchemy import and_, select, true

from fedsim.metrics.database_address import get_sqlite_file
from fedsim.run_folder.discovery import TUNING_FOLDER, get_tuned_folder, is_study
from fedsim.run_folder.migrations.studies import is_named_as_trial
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.plans import find_recorded_studies
from fedsim.store.tags import read_tags

RUNS = schema.runs.c

ARCHIVED = "archived"
"""Runs with this tag are listed only when the filter asks for the tag."""
_SEED = re.compile(r"(?:^|,?\s)seed\s*[=:]?\s*([0-9]+)(?!\S)")


@dataclass(frozen=True)
class RunFilter:
    """The criteria for searching the results database for runs. A field that is None matches every run.

    `text` holds search words, all of which must occur in the run's description. `same_study_as` names a run, and
    selects the runs of its comparison or sweep. The other fields must match exactly. Archived runs are found only with
    `tag="archived"`. `trials` selects the tuning trials of the study with that name, and "" leaves out all trials.
    """

    text: str | None = None
    strategy: str | None = None
    status: str | None = None
    seed: str | None = None
    tag: str | None = None
    same_study_as: str | None = None
    trials: str | None = None


class RunSearchResult(NamedTuple):
    """A run that a search of the results database found.

    It holds the run's id and folder, the database's folder, and the tags and notes that users gave the run.
    """

    run: str
    folder: str = ""
    store_folder: str = ""
    tags: Mapping[str, str] = MappingProxyType({})

    @property
    def group(self) -> str:
        """The name of the comparison or sweep that the run belongs to, or an empty string for a single run."""
        return os.path.basename(_get_study_folder(self.folder, self.store_folder))

    @property
    def tags_text(self) -> str:
        """The run's tags and their notes as one line of text."""
        return ", ".join(f"{tag} ({note})" if note else tag for tag, note in self.tags.items())


def find_runs(
    store: Store, which: RunFilter, labels: Mapping[str, str] = MappingProxyType({})
) -> list[RunSearchResult]:
    """Return the runs in the results database that match a filter, newest first.

    The filter's search words ignore case. They are looked for in each run's id, name, strategy, seed, status, folder,
    tags and notes, and in the name of the comparison or sweep that the run belongs to. `labels` are further texts
    by run id. The words "seed 3" select that seed.
    """
    query = store.select_runs("run", "name", "strategy", "seed", "status", "folder")
    columns = query.selected_columns
    exact = [columns[name] == value for name in ("strategy", "status", "seed") if (value := getattr(which, name))]
    query = query.where(and_(true(), *exact)).order_by(RUNS.started.desc(), RUNS.run)
    with store.read_connection() as connection:
        rows = connection.execute(query).cursor.fetchall()  # much faster than Row objects for thousands of runs
        reference_folder = connection.execute(select(RUNS.folder).where(RUNS.run == which.same_study_as)).scalar() or ""
    tags = read_tags(store)
    home = find_database_folder(store)
    search = (which.text or "").casefold()
    seeds = {*_SEED.findall(search)}
    words = _SEED.sub(" ", search).split()
    study_folder = _get_study_folder(reference_folder, home)
    trials = {} if which.trials is None else find_trials(store)
    matches = []
    for row in rows:
        if which.trials is not None and trials.get(row[0], "") != which.trials:
            continue
        run_tags = tags.get(row[0], {})
        if (which.tag is not None and which.tag not in run_tags) or (which.tag != ARCHIVED and ARCHIVED in run_tags):
            continue
        if (
            which.same_study_as is not None
            and row[0] != which.same_study_as
            and (not study_folder or _get_study_folder(row[5], home) != study_folder)
        ):
            continue
        if seeds and row[3] not in seeds:
            continue
        match = RunSearchResult(row[0], row[5], home, run_tags)
        if words:
            text = "\n".join((*row, match.group, match.tags_text, labels.get(row[0], ""))).casefold()
            if not all(word in text for word in words):
                continue
        matches.append(match)
    return matches


def name_study(store: Store, folder: str) -> str:
    """Return the `group` of the run in a folder."""
    return RunSearchResult("", folder, find_database_folder(store)).group


def find_trials(store: Store, among: Collection[str] | None = None) -> dict[str, str]:
    """Return the name of each tuning trial's study, by the trial's id, for all runs or those `among` some.

    A trial lies in STUDY/tuning. The database of its own that lies there too lists it as a usual run.
    """
    home = find_database_folder(store)
    if os.path.basename(home) == TUNING_FOLDER and is_study(os.path.dirname(home)):
        return {}
    query = select(RUNS.run, RUNS.folder, RUNS.name, RUNS.seed).where(RUNS.folder.contains(f"/{TUNING_FOLDER}/"))
    with store.read_connection() as connection:
        if among is not None:
            query = query.where(schema.is_among(connection, RUNS.run, among))
        rows = connection.execute(query).cursor.fetchall()
        parents = {get_tuned_folder(row[1]) for row in rows} - {""}
        studies = find_recorded_studies(connection, parents | {f"{parent}/{TUNING_FOLDER}" for parent in parents})
    trials = {}
    for run, folder, name, seed in rows:
        study = get_tuned_folder(folder)
        # A study may itself be called "tuning".
        is_unrecorded = study and os.path.dirname(folder) not in studies
        if study in studies or (is_unrecorded and is_named_as_trial(folder, name, int(seed))):
            trials[run] = os.path.basename(study)
    return trials


def find_database_folder(store: Store) -> str:
    """Return the folder that contains the SQLite results database, or "" for a database server.

    Runs directly in that folder belong to no comparison or sweep.
    """
    file = get_sqlite_file(store.url)
    return "" if file is None else str(file.absolute().parent)


def _get_study_folder(folder: str, home: str) -> str:
    """Return the folder of the comparison or sweep that a run belongs to, or an empty string for a single run.

    `folder` is the run's folder, and `home` is the folder that contains the results database. A run is a single run if
    its folder lies directly in `home` or in a folder named `runs`. In older databases, `folder` may be relative to the
    run's working directory.

    >>> _get_study_folder("/runs/digits/fedavg-1", "/runs")
    '/runs/digits'
    >>> _get_study_folder("/runs/digits", "/runs")
    ''
    >>> _get_study_folder("", "/runs")
    ''
    >>> _get_study_folder("runs/digits/fedavg-1", "/here/runs"), _get_study_folder("runs/digits", "/here/runs")
    ('runs/digits', '')
    >>> _get_study_folder("/here/runs/digits/fedavg-1", "/here/db"), _get_study_folder("/here/runs/digits", "/here/db")
    ('/here/runs/digits', '')
    """
    parent = os.path.dirname(folder)
    return "" if parent == home or os.path.basename(parent) == "runs" or home.endswith(f"{os.sep}{parent}") else parent
