"""Make room in a run's outputs for the metrics that a rule or an evaluation hook returns."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from fedsim.attacks.base import ReportAttack
from fedsim.core import EvaluationHook, Examples, ServerContext
from fedsim.metrics.registry import METRICS, accept_metric_names, is_custom_metric
from fedsim.metrics.rounds_csv import RoundsCsvWriter
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import PluginConfig

RULE = "the strategy"


class PluginMetrics:
    """Gives each returned metric a column of rounds.csv, and rejects a name that has another source.

    `declared` holds the names that the rule reports before training, which have their columns already.
    """

    def __init__(self, csv: RoundsCsvWriter, declared: Iterable[str]) -> None:
        self._csv = csv
        self._sources = {name: "fedsim" for name in csv.planned_columns if not is_custom_metric(name)}
        # A clustered strategy adds its own metrics to those of its rule.
        own = {*declared, *(name for name, metric in METRICS.items() if "clusters" in metric.when)}
        self._sources |= {name: RULE for name in own if name in self._sources}

    def accept(self, metrics: Mapping[str, float], source: str = RULE) -> None:
        """Prepare the run's outputs for these metrics."""
        for name in metrics:
            if "." in name or self._sources.get(name) == source:
                continue
            if name in self._sources:
                raise PluginError(f"{source} reports the metric {name}, and so does {self._sources[name]}; rename it")
            self._sources[name] = source
            accept_metric_names([name])
            self._csv.add_columns({name})

    def run_hooks(
        self, hooks: Iterable[EvaluationHook], server: ServerContext, test: Examples | None
    ) -> dict[str, float]:
        """Return the metrics of the evaluation hooks."""
        metrics: dict[str, float] = {}
        for number, hook in enumerate(hooks):
            reported = hook.evaluate(server, test)
            if isinstance(hook, PluginConfig):
                self.accept(reported, f"evaluate.hooks.{number} ({hook.plugin_ref.location})")
            elif isinstance(hook, ReportAttack) and isinstance(hook.attack, PluginConfig):
                undeclared = reported.keys() - hook.attack.reported_metrics
                self.accept({name: reported[name] for name in undeclared}, "the attack")
            metrics |= reported
        return metrics
