"""What a step of the migration sees of a run."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.core.config.input_files import resolve_path
from fedsim.core.releases import FORMATS, RELEASES
from fedsim.core.run_files import INPUTS_FOLDER, PREPROCESSING_FILE, SCENARIO_FILE
from fedsim.scenario.hashing import find_parent_container
from fedsim.scenario.yaml_reader import parse_yaml_text
from fedsim.system.files import read_json


@dataclass(frozen=True)
class StoredRun:
    """A run's folder, and the content of its .run.json with the scenario as it was stored."""

    folder: Path
    record: dict[str, Any]

    def began_before(self, release: str) -> bool:
        """Return whether a release earlier than this one, such as "0.4", trained the run's first round."""
        return bool(self.record["first_format"] < FORMATS[release])

    def find_continuing_release(self) -> str:
        """Return the latest release that reads the run's data as the run did."""
        # Release 0.12 continued every earlier run by that run's own rules.
        return RELEASES[max(self.record["first_format"], FORMATS["0.12"])]

    def read_preprocessing(self) -> dict[str, Any]:
        """Return the content of preprocessing.json, or {}. Releases before 0.9 wrote less there, or nothing."""
        return read_json(self.folder / PREPROCESSING_FILE)

    def find_inputs(self, key: str) -> list[Path]:
        """Return the files or folders that the run read for a dotted key, where they are now. Some may be gone."""
        names = key.split(".")
        recorded = [Path(file["path"]) for file in self.record["inputs"] or () if file["key"] == names]
        found = (next(filter(Path.exists, self._list_places(path)), None) for path in recorded)
        if paths := [path for path in found if path is not None]:
            return paths
        # The user may have written a new path into scenario.yaml, and release 0.1 recorded none.
        with suppress(OSError, ValueError, LookupError, TypeError):
            scenario = parse_yaml_text((self.folder / SCENARIO_FILE).read_text("utf-8"))
            section, name = find_parent_container(scenario, names)
            places = self._list_places(resolve_path(section[name], scenario["folder"]))
            return [*filter(Path.exists, places)][:1]
        return []

    def list_scenario_files(self) -> Iterator[Path]:
        """Yield the run's scenario.yaml, and then the files from which it may have begun."""
        yield self.folder / SCENARIO_FILE
        source = self.record.get("scenario_file")
        if isinstance(source, str) and os.path.isfile(source):
            yield Path(source)
            return
        # Release 0.10 and a study's workers record only the file's folder, which may have moved with the run.
        before = Path(self.record["scenario"]["folder"])
        run_before = self.record.get("folder")
        moved = before if run_before is None else self.folder.absolute() / os.path.relpath(before, str(run_before))
        for place in (before, Path(os.path.normpath(moved))):
            files = [path for path in place.glob("*") if path.suffix in (".yaml", ".yml", ".json") and path.is_file()]
            yield from sorted(files, key=os.path.getmtime, reverse=True)

    def _list_places(self, path: Path) -> Iterator[Path]:
        yield self.folder / INPUTS_FOLDER / os.path.abspath(path).lstrip("/")
        yield path
        before = Path(self.record["scenario"]["folder"])
        for moved in guess_moved_scenario_folders(before, self.record.get("folder"), self.folder.absolute()):
            yield Path(os.path.normpath(moved / os.path.relpath(path, before)))


def guess_moved_scenario_folders(before: Path, run_before: str | None, run_now: Path) -> Iterator[Path]:
    """Yield where the folder with a run's scenario file and data may be, if it was moved together with the run."""
    if run_before is not None:
        yield Path(os.path.normpath(run_now / os.path.relpath(before, run_before)))
        return
    # Release 0.1 did not record where the run folder was. Try each ending of the old path below each parent folder.
    for parent in run_now.parents:
        endings = (parent.joinpath(*before.parts[start:]) for start in range(1, len(before.parts) + 1))
        yield from filter(Path.is_dir, endings)
