"""Let all runs of a study measure the metrics that the file of one of them registers."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

from fedsim.metrics.metric import Metric
from fedsim.metrics.summary_types import Summary
from fedsim.plugins.reference import is_plugin_reference
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import build_run_catalog, find_plugins, list_computed_metrics

log = logging.getLogger(__name__)
Key = TypeVar("Key")


def share_metrics(scenarios: Mapping[Key, Scenario], others: Iterable[Scenario] = ()) -> dict[Key, Scenario]:
    """Return the scenarios with the plugins of all of them, and of the `others`, in `metrics.defined_in`."""
    references = [*_find_metrics_by_plugin([*scenarios.values(), *others])]
    shared = dict(scenarios)
    for key, scenario in scenarios.items() if references else ():
        defined_in = tuple(dict.fromkeys([*(scenario.metrics.defined_in or ()), *references]))
        shared[key] = replace(scenario, metrics=replace(scenario.metrics, defined_in=defined_in))
    return shared


def _find_metrics_by_plugin(scenarios: Iterable[Scenario]) -> dict[str, Mapping[str, Metric]]:
    found = {}
    for scenario in scenarios:
        for key, plugin in find_plugins(scenario).items():
            can_be_loaded = is_plugin_reference(plugin.text) and not plugin.is_in_memory_object
            # `--strategies` may replace the entries under `compare`, and those that remain have their own scenarios.
            if can_be_loaded and not key.startswith("compare.") and (metrics := list_computed_metrics(plugin)):
                found[str(plugin.text)] = metrics
    return found


def warn_of_different_definitions(scenarios: Iterable[Scenario]) -> None:
    """Warn if a metric's name has another meaning in another entry."""
    first: dict[str, tuple[str, Metric]] = {}
    for reference, metrics in _find_metrics_by_plugin(scenarios).items():
        for name, metric in metrics.items():
            owner, kept = first.setdefault(name, (reference, metric))
            if metric != kept:
                text = (
                    "%s and %s both register the metric %s, and each entry uses its own definition; rename one metric"
                )
                log.warning(text, owner, reference, name)


def warn_of_unmeasured_metrics(reused: Sequence[tuple[Scenario, Summary]]) -> None:
    """Warn if runs finished before the entry whose metrics they should measure joined the study."""
    missing = [
        build_run_catalog(scenario).borrowed - summary.get("declared_metrics", {}).keys()
        for scenario, summary in reused
        if scenario.metrics.defined_in
    ]
    if names := sorted({name for own in missing for name in own}):
        text = "%s: not measured in %d of the runs that had finished before; add --overwrite to train them again"
        log.warning(text, ", ".join(names), sum(map(bool, missing)))
