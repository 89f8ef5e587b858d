"""Scalars for TensorBoard, by way of tensorboardX (the extra `tensorboard`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import Evaluated, Event, RolledBack, RoundDone, RunStarted
from fedsim.metrics.outputs import output
from fedsim.metrics.sinks.base import Sink
from fedsim.system.terminal import visible


@dataclass(frozen=True, kw_only=True)
class TensorBoard:
    """Event files that TensorBoard reads, one scalar per metric and round."""

    kind: Literal["tensorboard"] = "tensorboard"
    folder: str | None = None
    """Where the event files go, those of each run into a folder of its own; default `tensorboard` in the run folder."""

    def open(self, run_folder: Path) -> Sink:
        """Return the sink of one run. Raises ScenarioError when tensorboardX is not installed."""
        if find_spec("tensorboardX") is None:
            raise ScenarioError("the sink tensorboard needs the package tensorboardX: pip install tensorboardX")
        if self.folder is None:
            return TensorBoardSink(run_folder / "tensorboard")
        return TensorBoardSink(output(self.folder, run_folder), run_folder.absolute().name)


class TensorBoardSink(Sink):
    """Writes each metric as the scalar of its name; a tagged one as `name/tag`.

    In a folder that runs share, each has one with its `name` and the beginning of its id.
    """

    interval_s = 1.0

    def __init__(self, folder: Path, name: str | None = None) -> None:
        self._folder = folder
        self._name = name
        self._writer: Any = None
        self._files = 0
        self._again = 0
        """Rounds up to this one may come once more: of a run that goes on from before its last end."""

    def write(self, events: Sequence[Event]) -> None:
        """Write scalars; they are on disk within 2 s. A rollback purges later rounds, as TensorBoard's restarts do."""
        for event in events:
            if isinstance(event, RolledBack):
                self._again = event.round
                self._begin(event.run, purge_step=event.round + 1)
            elif isinstance(event, RoundDone) and event.round <= self._again:
                self._again = 0
                self._begin(event.run, purge_step=event.round)
            elif self._writer is None:
                self._begin(event.run)
            if isinstance(event, RunStarted):
                self._writer.add_text("scenario", _verbatim(event.scenario), 0, event.wall_time)
            elif isinstance(event, RoundDone | Evaluated):
                for name, value in event.values.items():
                    self._writer.add_scalar(name.replace(".", "/", 1), value, event.round, walltime=event.wall_time)

    def _begin(self, run: str, **options: Any) -> None:
        from tensorboardX import SummaryWriter

        self.close()
        # a file is called by the second in which it begins: another one of the same would take its place
        suffix = f".{self._files}" if self._files else ""
        self._files += 1
        folder = self._folder if self._name is None else self._folder / f"{self._name}-{run[:8]}"
        self._writer = SummaryWriter(str(folder), flush_secs=2, filename_suffix=suffix, **options)

    def close(self) -> None:
        """Close the event file."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None


def _verbatim(text: str) -> str:
    """Return text that Markdown shows as it is: indented, since a text may hold the end of a fence.

    >>> _verbatim("a: 1")
    '    a: 1'
    """
    return "\n".join(f"    {line}" for line in visible(text).splitlines())
