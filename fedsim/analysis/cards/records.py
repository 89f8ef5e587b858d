"""Records of a card's finished runs, which stand in for their folders.

A file of records has one line of JSON per run, so the files of two machines merge by concatenation. A file named
`*.xz` is compressed. It may consist of several xz streams, so it too can be appended to and concatenated.
"""

from __future__ import annotations

import json
import lzma
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import nan
from pathlib import Path
from typing import Any

from fedsim.analysis.run_result import RunResult
from fedsim.core import ScenarioError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.metrics.event_json import to_json_types
from fedsim.metrics.sampling_summary import get_section
from fedsim.metrics.summary_types import Summary
from fedsim.system.files import atomic_write, reporting_disk_errors

RECORDS_FILE = "runs.jsonl"
XZ_MAGIC = b"\xfd7zXZ\x00"
RECORD_FORMAT = VersionedFormat("record of a run")
RecordKey = tuple[str, str, str, str]
"""A run's setting, entry, protocol and data."""


@dataclass(frozen=True, kw_only=True)
class RunRecord:
    """What a card's tables and figures need of one run, and where it came from.

    Attributes
    ----------
    setting, entry, seed : its place in the card. The setting is empty without `across`.
    trial : the values that it tried on validation data, if it is a tuning trial.
    protocol, data : the hashes of its scenario, and of its examples with their split.
    commit : the commit of fedsim that trained it, if that is known.
    seconds : the time of its rounds and evaluations.
    totals : `bytes_sent` and `bytes_stored`, if the card shows them.
    summary : a part of summary.json, without paths, and the `edition` of a text that has several.
    curves : the rounds and values of the card's metrics.
    """

    setting: str
    entry: str
    seed: int
    trial: Mapping[str, Any] | None
    protocol: str
    data: str
    commit: str
    kernel: str
    seconds: float
    status: str
    exit_code: int
    totals: Mapping[str, float]
    summary: Summary
    curves: Mapping[str, tuple[Sequence[int], Sequence[float]]]

    @property
    def key(self) -> RecordKey:
        """What a planned run must share with this one to be replaced by it."""
        return self.setting, self.entry, self.protocol, self.data

    @property
    def step_variance(self) -> float:
        """The mean of `sampling_variance` times the squared server rate. NaN if that is not the step's variance."""
        estimate = get_section(self.summary)
        mean = None if self.exit_code or "server_optimizer" in estimate else estimate.get("scaled_mean")
        return nan if mean is None else float(mean)

    def as_result(self, folder: Path) -> RunResult:
        """Return the result of the run. `folder` only names it."""
        error = f"after round {self.summary.get('rounds')}" if self.exit_code else ""
        return RunResult(folder, self.status, self.summary, self.exit_code, error, was_reused=True, curves=self.curves)


def find_card_records(card_file: Path) -> Path:
    """Return the file of records that comes with a card: `results/NAME.jsonl.xz`, or else `results/NAME.jsonl`."""
    plain = card_file.parent / "results" / f"{card_file.stem}.jsonl"
    compressed = plain.with_suffix(".jsonl.xz")
    return compressed if compressed.exists() else plain


def read_records(path: Path) -> dict[RecordKey, RunRecord]:
    """Return the last record of each run in a file, which may be missing."""
    records = {}
    for number, line in enumerate(read_lines(path), start=1):
        if not line.strip():
            continue
        try:
            fields = dict(RECORD_FORMAT.upgrade(dict(json.loads(line)), path))
            del fields[KEY]
            record = RunRecord(**fields)
            records[record.key] = record
        except (ValueError, TypeError, KeyError) as error:
            raise ScenarioError(f"{path}:{number}: is not the record of a run; remove the line") from error
    return records


def append_record(path: Path, record: RunRecord) -> None:
    """Add a line to a file. A kill leaves either the whole line or none of it."""
    line = json.dumps(to_json_types({KEY: RECORD_FORMAT.version, **vars(record)}), separators=(",", ":"))
    content = _read_bytes(path)
    is_compressed = content.startswith(XZ_MAGIC) if content else path.suffix == ".xz"
    if is_compressed:
        # Compressing the whole file again would take seconds for each run.
        content += lzma.compress(f"{line}\n".encode())
    else:
        content = b"\n".join([*content.splitlines(), line.encode(), b""])
    with reporting_disk_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        atomic_write(path, content)


def compact_records(path: Path) -> None:
    """Join the streams of a compressed file. That halves its size, and its bytes then depend only on its lines."""
    parts = _read_parts(path)
    if len(parts) > 1:
        atomic_write(path, lzma.compress(b"".join(parts)))


def read_lines(path: Path) -> list[bytes]:
    """Return the lines of a file of records, compressed or not."""
    return b"".join(_read_parts(path)).splitlines()


def _read_parts(path: Path) -> list[bytes]:
    content = _read_bytes(path)
    if not content.startswith(XZ_MAGIC):
        return [content]
    damaged = ScenarioError(f"{path}: is damaged; `xz -dc {path} > saved.jsonl` saves the runs before the damage")
    parts = []
    # `lzma.decompress` would drop a damaged stream, and all after it, in silence.
    while content:
        stream = lzma.LZMADecompressor()
        try:
            parts.append(stream.decompress(content))
        except lzma.LZMAError as error:
            raise damaged from error
        if not stream.eof:
            raise damaged
        content = stream.unused_data
    return parts


def _read_bytes(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise ScenarioError(f"{path}: cannot be read: {error.strerror}") from error
