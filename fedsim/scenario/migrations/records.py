"""Steps that fill in what earlier releases did not write into .run.json."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.file_formats import KEY
from fedsim.core.releases import RELEASES
from fedsim.core.run_files import CHECKPOINT_FOLDER, MANIFEST_FILE, SCENARIO_FILE, SUMMARY_FILE
from fedsim.system.files import read_json


def add_identity(record: dict[str, Any], folder: Path) -> None:
    """Release 0.1 recorded no input files, and its hash only at the top of scenario.yaml."""
    record["first_format"] = 1
    record.setdefault("inputs", None)
    record.setdefault("scenario_hash", None)
    with suppress(OSError):
        if header := re.match(rb"# scenario_hash: (\w+)", (folder / SCENARIO_FILE).read_bytes()):
            record["scenario_hash"] = record["scenario_hash"] or header[1].decode()
    record.setdefault("folder", (record.get("began") or [None])[-1])


def add_mkl_branches(record: dict[str, Any], folder: Path) -> None:
    """Up to release 0.10, only the summary and the checkpoints recorded MKL's branch, and fedsim asked for AVX2."""
    manifests = sorted(folder.glob(f"{CHECKPOINT_FOLDER}/*/{MANIFEST_FILE}"), reverse=True)
    machine = read_json(folder / SUMMARY_FILE).get("machine")
    for manifest in manifests:
        machine = machine or read_json(manifest).get("versions")
    branch = machine.get("mkl_cbwr") if isinstance(machine, dict) else "AVX2"
    record.setdefault("mkl_branches", {"driver": branch, "hosts": None})


def add_results_version(record: dict[str, Any], folder: Path) -> None:
    """No study reuses a run from before the results had a version. Nor was it recorded who resumed a run when."""
    record["results_version"] = 0
    first = "0.1" if record["inputs"] is None else RELEASES[record["first_format"]]
    release = first if record[KEY] == record["first_format"] else f"{first} to {RELEASES[record[KEY]]}"
    record["trained_by"] = [{"release": release, "first_round": 1}]
