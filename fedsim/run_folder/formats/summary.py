"""Write and read summary.json, the final result of a run."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import SUMMARY_FILE
from fedsim.metrics.event_json import to_json_types
from fedsim.metrics.events import STATUSES
from fedsim.metrics.peak_rss import peak_rss_bytes as peak_rss_bytes
from fedsim.system.files import atomic_write

REQUIRED_KEYS = frozenset(
    {
        "status",
        "rounds",
        "seed",
        "scenario_hash",
        "schedule_hash",
        "params_sha256",
        "final",
        "timing",
        "peak_rss_bytes",
    }
)
"""The keys that every summary contains."""
CHECKSUM_KEY: Final = "sealed"
"""The key of the checksum: the SHA-256 of the rest of the summary."""


def write_summary(path: str | Path, summary: Mapping[str, Any]) -> dict[str, Any]:
    """Write a run's summary atomically as strict JSON, with a checksum that `is_summary_modified` can verify.

    Parameters
    ----------
    path : the file to write, usually summary.json in the run folder.
    summary : the content, with all keys in `REQUIRED_KEYS`. Non-finite numbers are written as "nan", "inf" and "-inf".

    Returns
    -------
    The summary with the checksum added as its last key.

    Raises
    ------
    DiskError : the file cannot be written.

    Examples
    --------
    Rewrite a summary with an additional key::

        write_summary("runs/demo/summary.json", {**read_summary("runs/demo"), "note": "baseline"})
    """
    missing = REQUIRED_KEYS - summary.keys()
    assert not missing, f"the summary lacks the required keys {sorted(missing)}"
    assert summary["status"] in STATUSES, f"{summary['status']} is not a valid status; use one of {STATUSES}"
    content = _encode_with_checksum(to_json_types(summary))
    atomic_write(path, content)
    return {**summary, CHECKSUM_KEY: json.loads(content)[CHECKSUM_KEY]}


def read_summary(folder: str | Path) -> dict[str, Any]:
    """Read the summary.json of a run.

    Parameters
    ----------
    folder : the run folder.

    Returns
    -------
    The file's content, or an empty dict if the file does not exist yet.

    Raises
    ------
    ScenarioError : the file is damaged.

    Examples
    --------
    Get the final accuracy of a run::

        read_summary("runs/demo")["final"]["test_accuracy"]
    """
    path = os.path.join(folder, SUMMARY_FILE)
    if not os.path.lexists(path):
        return {}
    try:
        with open(path, "rb", buffering=0) as file:
            content = json.loads(file.read().decode())
    except (OSError, ValueError, RecursionError) as error:
        raise _build_damaged_file_error(path, f"cannot be read ({error})") from error
    if not isinstance(content, dict):
        raise _build_damaged_file_error(path, "is not a JSON object")
    rounds = content.get("rounds", 0)
    status = content.get("status", "completed")
    if type(rounds) is not int or rounds < 0:  # True is an int, too
        raise _build_damaged_file_error(path, f"has an invalid number of rounds, {rounds!r}")
    if status not in STATUSES:
        raise _build_damaged_file_error(path, f"has the unknown status {status!r}")
    return content


def is_summary_modified(path: Path) -> bool:
    """Return whether a summary file changed after it was written.

    Parameters
    ----------
    path : the summary.json file.

    Returns
    -------
    True if the file does not match its checksum. False if it matches or has no checksum.

    Raises
    ------
    OSError, ValueError : the file cannot be read or is not JSON.

    Examples
    --------
    Check a run's summary::

        assert not is_summary_modified(Path("runs/demo/summary.json"))
    """
    content = path.read_bytes()
    summary = json.loads(content)
    return CHECKSUM_KEY in summary and _encode_with_checksum(summary) != content


def _encode_with_checksum(summary: dict[str, Any]) -> bytes:
    rest = {key: value for key, value in summary.items() if key != CHECKSUM_KEY}
    checksum = sha256(json.dumps(rest, allow_nan=False).encode()).hexdigest()
    return (json.dumps({**rest, CHECKSUM_KEY: checksum}, indent=2) + "\n").encode()


def _build_damaged_file_error(path: str, problem: str) -> ScenarioError:
    advice = "remove it and run `fedsim resume` to continue from the last checkpoint"
    return ScenarioError(" ".join(f"{path}: {problem}; the file is damaged: {advice}".split()))
