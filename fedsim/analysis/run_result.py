"""The result of one run in a comparison or sweep: its status, exit code and final metrics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import nan
from pathlib import Path
from typing import Any

from fedsim.metrics.main_metric import choose_main_metric
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.metrics.validity import is_measured

SUCCESS_STATUSES = ("completed", "stopped")
"""The statuses of a successful run."""
NOT_RUN = "not run"
"""The status of a run outside the part of a card that was asked for."""


@dataclass(frozen=True)
class RunResult:
    """The outcome of one run in a comparison or sweep.

    Attributes
    ----------
    folder : the run folder.
    status : completed, stopped, diverged, interrupted or failed.
    summary : the content of summary.json.
    exit_code, error : 0 and an empty string, unless the run failed.
    was_reused : whether the run had finished in an earlier call and was not trained again.
    """

    folder: Path
    status: str
    summary: Mapping[str, Any] = field(default_factory=dict, repr=False)
    exit_code: int = 0
    error: str = ""
    was_reused: bool = False
    rerun_reason: str = ""
    """Why an earlier result was not reused, for example a changed input file. Empty if there was no such result."""
    curves: Mapping[str, tuple[Sequence[int], Sequence[float]]] | None = field(default=None, repr=False)
    """The (rounds, values) by metric of a recorded run that has neither a folder nor a database."""
    recorded_scenario: str = field(default="", repr=False, kw_only=True)
    """The YAML text of such a run's scenario, from which tables derive their caveats."""

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics of the run's last evaluation, by name. Empty if the run was never evaluated."""
        final: Mapping[str, float] = self.summary.get("final", {})
        return final

    @property
    def measured(self) -> dict[str, float]:
        """`final` as tables show it: a score of an untrained global model is NaN."""
        return {name: float(value) if is_measured(name, self.summary) else nan for name, value in self.final.items()}

    @property
    def main_metrics(self) -> dict[str, float]:
        """The run's most important final metrics, such as test accuracy and loss, for a one-line summary."""
        # Fine-tuning (`evaluate.personal_epochs`) leaves the global model unchanged, so its result is shown too.
        fine_tuned = (name for name in self.final if name.startswith("personal_") and name.endswith("_mean"))
        main = choose_main_metric([self.summary]) or ""
        names = [main] if main == self.main_personalization_metric else [main, *MAIN_METRICS, *fine_tuned]
        return {
            name: float(self.final[name]) for name in names if name in self.final and is_measured(name, self.summary)
        }

    @property
    def main_personalization_metric(self) -> str | None:
        """The main metric of a personalized run, such as `personal_accuracy_mean`. None without personal models."""
        per_client = self.summary.get("judged") or {}
        return f"personal_{per_client['metric']}_mean" if per_client.get("personal_models") else None
