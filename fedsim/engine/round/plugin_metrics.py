"""Make room in a run's outputs for the metrics that a rule or an evaluation hook returns."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from fedsim.attacks.base import ReportAttack
from fedsim.core import EvaluationHook, Examples, ServerContext
from fedsim.metrics.measured.gossip import ISOLATED_FRACTION
from fedsim.metrics.measured.learning import LATEST
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.measured.time import VIRTUAL_WORK_S
from fedsim.metrics.registration import BUILT_IN
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import PluginConfig
from fedsim.run_folder.formats.rounds import RoundsCsvWriter

log = logging.getLogger("fedsim")

T = TypeVar("T")

RULE = "the strategy"
FEDSIM = "fedsim"
REPLACEABLE = frozenset({VIRTUAL_WORK_S, SAMPLING_VARIANCE, ISOLATED_FRACTION})
"""The metrics that fedsim computes even if the run has no column for them, or its rule declares them."""
REPLACED = "replaced_metrics"
"""The key in a loop's latest results of those that the user's code has returned."""


class PluginMetrics:
    """Gives each returned metric a column of rounds.csv, and lets it replace a built-in one of its name.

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
        registered = self._catalog.registered
        self._redefined = {name for name in BUILT_IN if name in registered and not self._catalog.is_built_in(name)}
        self._computed = {name for name in self._redefined if registered[name].of is not None}
        self._from_rule: Mapping[str, float] = {}
        self._from_hooks: dict[int, dict[str, float]] = {}
        self._sources = {name: FEDSIM for name in csv.planned_columns if not self._is_own(name)}
        # A clustered strategy adds its own metrics to those of its rule.
        own = {*declared, *(name for name, metric in registered.items() if "clusters" in metric.when)}
        self._sources |= {name: RULE for name in own if name in self._sources}
        if self._redefined:
            _say_that_user_wins(", ".join(sorted(self._redefined)))

    def accept(self, metrics: Mapping[str, float], source: str = RULE) -> None:
        """Prepare the run's outputs for these metrics."""
        if source == RULE:
            self._from_rule = metrics
        for name in metrics:
            if "." in name or self._sources.get(name) == source:
                continue
            other = self._sources.get(name)
            if other not in (None, FEDSIM):
                raise PluginError(f"{source} reports the metric {name}, and so does {other}; rename it")
            if other == FEDSIM or name in self._replaceable:
                self._replace(name)
            self._sources[name] = source
            self._catalog.returned.add(name)
            self._csv.add_columns({name})

    def _replace(self, name: str) -> None:
        replaced = self._get_results().get(REPLACED, [])
        if name in replaced:
            return
        self._get_results()[REPLACED] = [*replaced, name]
        if name in self._csv.planned_columns and name not in self._redefined:
            _say_that_user_wins(name)
            self._csv.clear_column(name)

    def resolve_round(self, values: dict[str, float]) -> dict[str, float]:
        """Return a round's metrics, with only the user's values under the names that the user has taken."""
        computed = {name: values[name] for name in self._computed if name in values}
        return self._resolve(values, {**self._from_rule, **computed})

    def resolve_evaluation(self, round: int, values: dict[str, float]) -> dict[str, float]:
        """Like `resolve_round`, for an evaluation."""
        return self._resolve(values, self._from_hooks.pop(round, {}))

    def _resolve(self, values: dict[str, float], own: Mapping[str, float]) -> dict[str, float]:
        taken = self._list_taken()
        if not taken:
            return values
        return {name: own.get(name, value) for name, value in values.items() if name in own or name not in taken}

    def select_own(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Return those of a rule's metrics that fedsim does not define."""
        return {name: value for name, value in metrics.items() if self._is_own(name)}

    def drop_replaced(self, reports: Mapping[str, T]) -> dict[str, T]:
        """Return fedsim's metrics or reports, without those whose name the user has taken."""
        taken = self._list_taken()
        return {name: report for name, report in reports.items() if name not in taken}

    def _list_taken(self) -> set[str]:
        return self._redefined.union(self._get_results().get(REPLACED, ()))

    def run_hooks(
        self, hooks: Iterable[EvaluationHook], server: ServerContext, test: Examples | None
    ) -> dict[str, float]:
        """Return the metrics of the evaluation hooks."""
        metrics: dict[str, float] = {}
        own = self._from_hooks[server.round] = {}
        for number, hook in enumerate(hooks):
            reported = hook.evaluate(server, test)
            if isinstance(hook, PluginConfig):
                self.accept(reported, f"evaluate.hooks.{number} ({hook.plugin_ref.location})")
                own |= reported
            elif isinstance(hook, ReportAttack) and isinstance(hook.attack, PluginConfig):
                undeclared = {name: reported[name] for name in reported.keys() - hook.attack.reported_metrics}
                self.accept(undeclared, "the attack")
                own |= reported
            metrics |= reported
        return metrics

    def _is_own(self, name: str) -> bool:
        # A run without an average leaves these names to the user.
        is_free = name.startswith(LATEST) and name not in self._csv.planned_columns
        is_replaced = name in self._replaceable or name in self._get_results().get(REPLACED, ())
        return is_free or is_replaced or self._catalog.is_custom(name)


def _say_that_user_wins(names: str) -> None:
    log.warning("%s: your metric replaces the built-in one of this name", names)
