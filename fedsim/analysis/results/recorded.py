"""The runs that a study took from a card's records. They have no folders, so one file in the study holds them."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.metrics.event_json import to_json_types
from fedsim.metrics.events import Evaluated, Event, RoundDone, RunEnded, RunStarted
from fedsim.metrics.summary_types import Summary
from fedsim.store.run_folders import FolderRow, describe_run
from fedsim.system.files import atomic_write

RECORDED_FILE = ".recorded.json"
RECORDED_FORMAT = VersionedFormat("recorded runs")

Curves = Mapping[str, tuple[Sequence[int], Sequence[float]]]


@dataclass(frozen=True, kw_only=True)
class RecordedRow(FolderRow):
    """A run with its (rounds, values) by metric. Its `folder` only finds its entry in the study's plan."""

    curves: Curves = field(repr=False, compare=False)

    @classmethod
    def create(cls, folder: Path, summary: Summary, scenario: str, curves: Curves) -> RecordedRow:
        """Describe a run by its summary and the text of its scenario."""
        return cls(**vars(describe_run(folder.absolute(), summary, scenario)), curves=curves)

    def list_events(self) -> Iterator[Event]:
        """Yield the events from which a database learns the run."""
        yield RunStarted(
            run=self.run,
            name=self.name,
            strategy=self.strategy,
            seed=self.seed,
            num_clients=self.num_clients,
            rounds=self.rounds,
            scenario=self.scenario,
            scenario_hash=self.scenario_hash,
            versions=self.versions,
            folder=self.folder,
        )
        by_round: dict[int, dict[str, float]] = {}
        for metric, curve in self.curves.items():
            for round, value in zip(*curve, strict=True):
                by_round.setdefault(round, {})[metric] = float(value)
        for round, values in sorted(by_round.items()):
            kind = RoundDone if round else Evaluated
            yield kind(run=self.run, round=round, values=values)
        yield RunEnded(run=self.run, status=self.status, summary=self.summary)


def read_recorded_runs(study: Path) -> dict[Path, RecordedRow]:
    """Return a study's recorded runs by the folder that its plan gives them."""
    path = study / RECORDED_FILE
    if not path.is_file():
        return {}
    try:
        runs = RECORDED_FORMAT.upgrade(json.loads(path.read_bytes()), path)["runs"]
        return {study / name: RecordedRow.create(study / name, **run) for name, run in runs.items()}
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise ScenarioError(f"{path}: cannot be read; remove it, and repeat `fedsim reproduce`") from error


def write_recorded_runs(study: Path, rows: Iterable[RecordedRow]) -> None:
    """Replace a study's recorded runs."""
    runs = {
        Path(row.folder).name: {"summary": row.summary, "scenario": row.scenario, "curves": row.curves} for row in rows
    }
    atomic_write(
        study / RECORDED_FILE, json.dumps(to_json_types({KEY: RECORDED_FORMAT.version, "runs": runs})).encode()
    )
