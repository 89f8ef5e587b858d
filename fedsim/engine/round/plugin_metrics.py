"""Make room in a run's outputs for the metrics that a rule or an evaluation hook returns."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from fedsim.attacks.base import ReportAttack
from fedsim.core import EvaluationHook, Examples, ServerContext
from fedsim.metrics.measured.gossip import ISOLATED_FRACTION
from fedsim.metrics.measured.learning import LATEST
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.measured.time import VIRTUAL_WORK_S
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import PluginConfig
from fedsim.run_folder.formats.rounds import RoundsCsvWriter

T = TypeVar("T")

RULE = "the strategy"
REPLACEABLE = frozenset({VIRTUAL_WORK_S, SAMPLING_VARIANCE, ISOLATED_FRACTION})
"""The metrics that runs gained after users could return their own. A user's metric of that name wins."""
REPLACED = "replaced_metrics"
"""The key in a loop's latest results of those that the user's code has returned."""


class PluginMetrics:
    """Gives each returned metric a column of rounds.csv, and rejects a name that has another source.

    `declared` holds the names that the rule reports before training, which have their columns already. `get_results`
    returns the loop's latest results, which checkpoints save.
    """

    def __init__(
        self,
        csv: RoundsCsvWriter,
        declared: Iterable[str],
        get_results: Callable[[], dict[str, Any]],
        replaceable: frozenset[str] = REPLACEABLE,
    ) -> None:
        self._csv = csv
        self._catalog = csv.catalog
        self._get_results = get_results
        self._replaceable = replaceable
        self._sources = {name: "fedsim" for name in csv.planned_columns if not self._is_own(name)}
        # A clustered strategy adds its own metrics to those of its rule.
        own = {*declared, *(name for name, metric in self._catalog.registered.items() if "clusters" in metric.when)}
        self._sources |= {name: RULE for name in own if name in self._sources}

    def accept(self, metrics: Mapping[str, float], source: str = RULE) -> None:
        """Prepare the run's outputs for these metrics."""
        for name in metrics:
            if name in self._replaceable and name not in (replaced := self._get_results().get(REPLACED, [])):
                self._get_results()[REPLACED] = [*replaced, name]
                # A stored run may have the user's values there.
                if name in self._csv.planned_columns and self._catalog.is_built_in(name):
                    self._csv.clear_column(name)
            if "." in name or self._sources.get(name) == source:
                continue
            if name in self._sources:
                raise PluginError(f"{source} reports the metric {name}, and so does {self._sources[name]}; rename it")
            self._sources[name] = source
            self._catalog.returned.add(name)
            self._csv.add_columns({name})

    def select_own(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Return those of a rule's metrics that fedsim does not define."""
        return {name: value for name, value in metrics.items() if self._is_own(name)}

    def drop_replaced(self, reports: Mapping[str, T]) -> dict[str, T]:
        """Return the reports of the server's steps, without those whose name the user has taken."""
        replaced = self._get_results().get(REPLACED, ())
        return {name: report for name, report in reports.items() if name not in replaced}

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

    def _is_own(self, name: str) -> bool:
        # A run without an average leaves these names to the user.
        is_free = name.startswith(LATEST) and name not in self._csv.planned_columns
        return is_free or name in self._replaceable or self._catalog.is_custom(name)
