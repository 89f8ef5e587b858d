"""Find out how a stored study was tuned, so that repeating it trains nothing again.

Releases up to 0.6 used the pattern search, let each seed split off another test set, scored all methods by one metric,
and tuned the rates of named settings. Release 0.5 also tuned every option that an entry wrote at its default.
Releases up to 0.8 tuned options that have no effect. Releases up to 0.9 chose their default metric in another way.
Releases up to 0.10 raced by default.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from fedsim.analysis.cards.records import read_records
from fedsim.analysis.tuning import TUNING_FILE
from fedsim.core.behaviors import FORMATS, RELEASES, Behaviors
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.run_folder.discovery import TUNING_FOLDER
from fedsim.run_folder.metadata import METADATA_ERRORS
from fedsim.study.execution.stored_runs import list_stored_runs
from fedsim.study.tuning.searches.search import GRID, choose_search
from fedsim.study.tuning.tuning_options import HyperparameterTuningOptions
from fedsim.system.files import atomic_write

log = logging.getLogger(__name__)

# The runs do not tell for good: a study may hold copies of older runs, and an old study gains new ones.
NOTE_FILE = ".tuning.json"
TUNING_FORMAT = VersionedFormat("tuning")
_KNOWS_IDLE_OPTIONS = "knows_idle_options"
"""A key that the notes of 0.7 and 0.8 lack. Like the current release, both wrote their own as null."""
_WRITTEN_BY = "written_by"
"""The release for which null stands. The notes of 0.9 and earlier lack it."""
_CURRENT_RELEASE = RELEASES[max(RELEASES)]


@dataclass(frozen=True)
class StoredTuning:
    """The earlier release whose rules a study keeps, if any, and the search with which it began."""

    release: str | None = None
    search: str | None = None


def _assume_default(release: str) -> StoredTuning:
    return StoredTuning(release, "race" if Behaviors.of_release(release).races_trials else "pattern")


def _read_note(folder: Path) -> StoredTuning | None:
    path = folder / NOTE_FILE
    with suppress(*METADATA_ERRORS):
        note = TUNING_FORMAT.upgrade(json.loads(path.read_bytes()), path)
        release = note["release"]
        if release is None and _KNOWS_IDLE_OPTIONS not in note:
            runs = (*list_stored_runs(folder / TUNING_FOLDER), *list_stored_runs(folder))
            release = "0.8" if any(run.metadata.behaviors.offers_balance for run in runs) else "0.7"
        elif release is None and note.get(_WRITTEN_BY) != _CURRENT_RELEASE:
            release = note.get(_WRITTEN_BY, "0.9")
        return StoredTuning(release, str(note["search"]))
    return None


def _read_folder(folder: Path) -> StoredTuning | None:
    if stored := _read_note(folder):
        return stored
    trials = list_stored_runs(folder / TUNING_FOLDER)
    # The trials may have been deleted to save space. With `across`, each setting's folder has their table.
    if not (trials or (folder / TUNING_FILE).exists() or any(folder.glob(f"*/{TUNING_FILE}"))):
        return None
    behaviors = [run.metadata.behaviors for run in (*trials, *list_stored_runs(folder))]
    # This is the migration of a folder without the note.
    if earlier := [one for one in behaviors if not one.races_trials]:
        return _assume_default("0.6" if any(one.keeps_written_defaults for one in earlier) else "0.5")
    if any(not one.climbs for one in behaviors):
        return _assume_default("0.10")
    return None


def find_stored_tuning(folder: Path, record_files: Iterable[Path] = ()) -> StoredTuning:
    """Return how the tuning in a folder, or in a card's records, began."""
    if stored := _read_folder(folder):
        return stored
    records = (record for file in record_files for record in read_records(file).values())
    trials = [record.summary for record in records if record.trial is not None]
    releases = {str(trial.get("versions", {}).get("fedsim")).rpartition(".")[0] for trial in trials}
    stored = StoredTuning()
    if earliest := releases & {"0.5", "0.6"}:
        stored = _assume_default(max(earliest, key=FORMATS.__getitem__))
    elif releases & {"0.7", "0.8", "0.9"}:
        # Release 0.9 continued the records of 0.7 and 0.8 as its own.
        stored = _assume_default("0.9")
    elif "0.10" in releases:
        stored = _assume_default("0.10")
    return replace(stored, search=next((trial["search"] for trial in trials if "search" in trial), stored.search))


def continue_as(request: HyperparameterTuningOptions, stored: StoredTuning) -> HyperparameterTuningOptions:
    """Return the request as the study understood it. A search that its release lacked tunes a study of 0.6 anew."""
    is_later_search = request.search not in (None, "pattern") and not Behaviors.of_release(stored.release).races_trials
    return request if is_later_search else replace(request, release=stored.release, stored_search=stored.search)


def note_tuning(folder: Path, request: HyperparameterTuningOptions) -> None:
    """Record how a study is tuned, and warn if that is an earlier release's way, or differs from the last call's."""
    now = StoredTuning(request.release, choose_search(request, request.stored_search).name)
    before = _read_folder(folder) or now
    if (folder / NOTE_FILE).exists() and _read_note(folder) is None:
        log.warning(
            "%s: is damaged, so the study continues with the search %r; set `tune.search` if it began with another",
            folder / NOTE_FILE,
            now.search,
        )
    # Releases up to 0.10 noted a fixed grid as a pattern search.
    has_same_search = before.search == now.search or (before.search, now.search) == ("pattern", GRID)
    if before.release != now.release or not has_same_search:
        log.warning("%s: was tuned in another way before; trials and runs whose settings differ are trained", folder)
    elif not Behaviors.of_release(request.release).races_trials and request.search is None:
        has_section = "" in request.locations
        log.warning(
            "%s: continues the tuning of release %s, with its search and its splits of the test set. To tune anew, "
            "use another --out and no earlier records%s",
            folder,
            request.release,
            ", or set `tune.search: climb`" if has_section else "",
        )
    (folder / TUNING_FOLDER).mkdir(exist_ok=True)
    note = {KEY: TUNING_FORMAT.version, _KNOWS_IDLE_OPTIONS: True, _WRITTEN_BY: _CURRENT_RELEASE, **vars(now)}
    atomic_write(folder / NOTE_FILE, json.dumps(note).encode())
