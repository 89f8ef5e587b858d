"""Find out how a stored study was tuned, so that repeating it trains nothing again.

Releases up to 0.6 used the pattern search, let each seed split off another test set, scored all methods by one metric,
and tuned the rates of named settings. Release 0.5 also tuned every option that an entry wrote at its default.
Releases up to 0.8 tuned options that have no effect. Releases up to 0.9 chose their default metric in another way.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from fedsim.analysis.cards.records import read_records
from fedsim.analysis.tuning import TUNING_FILE
from fedsim.core.behaviors import FORMATS, RELEASES, Behaviors
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.run_folder.discovery import TUNING_FOLDER
from fedsim.run_folder.metadata import METADATA_ERRORS
from fedsim.study.execution.stored_runs import list_stored_runs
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


def _read_note(folder: Path) -> dict[str, str | None]:
    path = folder / NOTE_FILE
    with suppress(*METADATA_ERRORS):
        note = TUNING_FORMAT.upgrade(json.loads(path.read_bytes()), path)
        release = note["release"]
        if release is None and _KNOWS_IDLE_OPTIONS not in note:
            runs = (*list_stored_runs(folder / TUNING_FOLDER), *list_stored_runs(folder))
            release = "0.8" if any(run.metadata.behaviors.offers_balance for run in runs) else "0.7"
        elif release is None and note.get(_WRITTEN_BY) != _CURRENT_RELEASE:
            release = note.get(_WRITTEN_BY, "0.9")
        return {"release": release, "search": note["search"]}
    trials = list_stored_runs(folder / TUNING_FOLDER)
    # The trials may have been deleted to save space. With `across`, each setting's folder has their table.
    if not (trials or (folder / TUNING_FILE).exists() or any(folder.glob(f"*/{TUNING_FILE}"))):
        return {}
    behaviors = [run.metadata.behaviors for run in (*trials, *list_stored_runs(folder))]
    # This is the migration of a folder without the note.
    if earlier := [one for one in behaviors if not one.races_trials]:
        return {"release": "0.6" if any(one.keeps_written_defaults for one in earlier) else "0.5", "search": "pattern"}
    return {}


def find_earlier_release(folder: Path, record_files: Iterable[Path] = ()) -> str | None:
    """Return the earlier release that the tuning in a folder, or in a card's records, follows, if any."""
    if note := _read_note(folder):
        return note["release"]
    trials = (record for file in record_files for record in read_records(file).values() if record.trial is not None)
    releases = {str(record.summary.get("versions", {}).get("fedsim")).rpartition(".")[0] for record in trials}
    if earliest := releases & {"0.5", "0.6"}:
        return max(earliest, key=FORMATS.__getitem__)
    # Release 0.9 continued the records of 0.7 and 0.8 as its own.
    return "0.9" if releases & {"0.7", "0.8", "0.9"} else None


def continue_as(request: HyperparameterTuningOptions, release: str | None) -> HyperparameterTuningOptions:
    """Return the request as an earlier release understood it, unless the user asks for a race that it lacked."""
    is_new_search = request.search == "race" and not Behaviors.of_release(release).races_trials
    return request if is_new_search else replace(request, release=release)


def note_tuning(folder: Path, request: HyperparameterTuningOptions) -> None:
    """Record how a study is tuned, and warn if that is an earlier release's way, or differs from the last call's."""
    before = _read_note(folder)
    now = {"release": request.release, "search": "race" if request.races else "pattern"}
    if before and before != now:
        log.warning("%s: was tuned in another way before; trials and runs whose settings differ are trained", folder)
    elif not Behaviors.of_release(request.release).races_trials and request.search is None:
        has_section = "" in request.locations
        log.warning(
            "%s: continues the tuning of release %s, with its search and its splits of the test set. To tune anew, "
            "use another --out and no earlier records%s",
            folder,
            request.release,
            ", or set `tune.search: race`" if has_section else "",
        )
    (folder / TUNING_FOLDER).mkdir(exist_ok=True)
    note = {KEY: TUNING_FORMAT.version, _KNOWS_IDLE_OPTIONS: True, _WRITTEN_BY: _CURRENT_RELEASE, **now}
    atomic_write(folder / NOTE_FILE, json.dumps(note).encode())
