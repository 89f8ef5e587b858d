"""Log runs to TensorBoard. Needs the package tensorboardX (the extra `tensorboard`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from math import isfinite
from pathlib import Path
from typing import Any, Literal

from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import Evaluated, Event, RolledBack, RoundDone, RunStarted
from fedsim.metrics.output_paths import resolve_output_path
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.sinks.base import Sink
from fedsim.system.terminal import escape_control_characters


@dataclass(frozen=True, kw_only=True)
class TensorBoard:
    """Write TensorBoard event files, with one scalar per metric and round."""

    kind: Literal["tensorboard"] = "tensorboard"
    folder: str | None = None
    """A folder for the event files, with one subfolder per run. The default is `tensorboard` in the run folder."""

    def open(self, run_folder: Path) -> Sink:
        """Return a sink that writes one run's metrics for TensorBoard.

        Raise ScenarioError if tensorboardX is missing.
        """
        if find_spec("tensorboardX") is None:
            raise ScenarioError("metrics.sinks: tensorboard needs the package tensorboardX: pip install tensorboardX")
        if self.folder is None:
            return TensorBoardSink(run_folder / "tensorboard")
        return TensorBoardSink(resolve_output_path(self.folder, run_folder), run_folder.absolute().name)


class TensorBoardSink(Sink):
    """Writes a run's metrics as TensorBoard scalars.

    A dot in a metric's name becomes a slash: `probe_variance.fedvarp` is written as `probe_variance/fedvarp`.

    Pass the run's name as `name` if several runs share `folder`. Each run then writes to its own subfolder, which is
    named after the run and the first characters of its id.
    """

    interval_s = 1.0

    def __init__(self, folder: Path, name: str | None = None) -> None:
        self._folder = folder
        self._name = name
        self._writer: Any = None
        self._files = 0
        self._rollback_round = 0
        """The round of the last rollback. Rounds up to this one may be reported again."""

    def write(self, events: Sequence[Event]) -> None:
        """Write the metrics in a batch of events to TensorBoard. They reach the disk within 2 seconds.

        If the run returns to a checkpoint, TensorBoard discards the rounds after that checkpoint.
        """
        for event in events:
            if isinstance(event, RolledBack):
                self._rollback_round = event.round
                self._discard_from(event.run, event.round + 1)
            elif isinstance(event, RoundDone) and event.round <= self._rollback_round:
                self._rollback_round = 0
                self._discard_from(event.run, event.round)
            elif self._writer is None:
                self._open_writer(event.run)
            if isinstance(event, RunStarted):
                self._writer.add_text(
                    "scenario", _format_code_block(hide_passwords(event.scenario)), 0, event.wall_time
                )
            elif isinstance(event, RoundDone | Evaluated):
                for name, value in event.values.items():
                    # tensorboardX would warn of each score that is undefined.
                    if isfinite(value):
                        self._writer.add_scalar(name.replace(".", "/", 1), value, event.round, walltime=event.wall_time)

    def _discard_from(self, run: str, round: int) -> None:
        from tensorboardX.proto.event_pb2 import Event as Record
        from tensorboardX.proto.event_pb2 import SessionLog

        self._open_writer(run, purge_step=round)
        # TensorBoard's Python loader takes a run's first START for its beginning, and discards rounds only at the next.
        self._writer.file_writer.add_event(Record(session_log=SessionLog(status=SessionLog.START)), round)

    def _open_writer(self, run: str, **options: Any) -> None:
        from tensorboardX import SummaryWriter

        self.close()
        # File names contain the time in seconds. The suffix keeps two files of the same second apart.
        suffix = f".{self._files}" if self._files else ""
        self._files += 1
        folder = self._folder if self._name is None else self._folder / f"{self._name}-{run[:8]}"
        self._writer = SummaryWriter(str(folder), flush_secs=2, filename_suffix=suffix, **options)

    def close(self) -> None:
        """Flush and close the TensorBoard event file."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None


def _format_code_block(text: str) -> str:
    """Format text as a Markdown code block. It is indented, because the text could close a fenced block.

    >>> _format_code_block("a: 1")
    '    a: 1'
    """
    return "\n".join(f"    {line}" for line in escape_control_characters(text).splitlines())
