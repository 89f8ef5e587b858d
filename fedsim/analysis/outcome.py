"""The outcome of one run in a study."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedsim.metrics.registry import HEADLINES

GOOD = ("completed", "stopped")
"""The statuses of a successful run."""


@dataclass(frozen=True)
class RunResult:
    """The outcome of one run in a comparison or sweep.

    Attributes
    ----------
    folder : the run folder.
    status : completed, stopped, diverged, interrupted or failed.
    summary : the content of summary.json.
    exit_code, error : 0 and an empty string, unless the run failed.
    recognised : whether the run had already finished earlier and was reused.
    """

    folder: Path
    status: str
    summary: Mapping[str, Any] = field(default_factory=dict, repr=False)
    exit_code: int = 0
    error: str = ""
    recognised: bool = False
    anew: str = ""
    """If the same scenario had run here before and was trained again: the change in its input files that caused this.
    """

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics of the last evaluation. Empty if the run was never evaluated."""
        final: Mapping[str, float] = self.summary.get("final", {})
        return final

    @property
    def headlines(self) -> dict[str, float]:
        """The main final metrics, for a one-line summary."""
        return {name: float(self.final[name]) for name in HEADLINES if name in self.final}
