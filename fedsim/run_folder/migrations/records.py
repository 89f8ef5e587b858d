"""Steps that fill in what earlier releases did not write into .run.json."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.file_formats import KEY
from fedsim.core.run_files import SCENARIO_FILE
from fedsim.run_folder.migrations.releases import RELEASES


def add_identity(record: dict[str, Any], folder: Path) -> None:
    """Release 0.1 recorded no input files, and its hash only at the top of scenario.yaml."""
    record["first_format"] = 1
    record.setdefault("inputs", None)
    record.setdefault("scenario_hash", None)
    with suppress(OSError):
        if header := re.match(rb"# scenario_hash: (\w+)", (folder / SCENARIO_FILE).read_bytes()):
            record["scenario_hash"] = record["scenario_hash"] or header[1].decode()
    record.setdefault("folder", (record.get("began") or [None])[-1])


def add_results_version(record: dict[str, Any], folder: Path) -> None:
    """No study reuses a run from before the results had a version. Nor was it recorded who resumed a run when."""
    record["results_version"] = 0
    first = "0.1" if record["inputs"] is None else RELEASES[record["first_format"]]
    release = first if record[KEY] == record["first_format"] else f"{first} to {RELEASES[record[KEY]]}"
    record["trained_by"] = [{"release": release, "first_round": 1}]
