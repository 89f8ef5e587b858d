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
    """Why an earlier result was not reused: the change in the scenario's input files. Empty if there was none."""

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics of the last evaluation. Empty if the run was never evaluated."""
        final: Mapping[str, float] = self.summary.get("final", {})
        return final

    @property
    def headlines(self) -> dict[str, float]:
        """The main final metrics, for a one-line summary."""
        # Fine-tuning (`evaluate.personal_epochs`) leaves the global model unchanged, so its result is shown too.
        fine_tuned = (name for name in self.final if name.startswith("personal_") and name.endswith("_mean"))
        names = (*HEADLINES, *fine_tuned) if self.personal_metric is None else (self.personal_metric,)
        return {name: float(self.final[name]) for name in names if name in self.final}

    @property
    def personal_metric(self) -> str | None:
        """The name of the metric that ranks a run with personal models, or None if the run has no personal models."""
        per_client = self.summary.get("judged") or {}
        return f"personal_{per_client['metric']}_mean" if per_client.get("personal_models") else None
