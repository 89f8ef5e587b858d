"""Register metrics. Runs read them through a catalog; see `fedsim.metrics.catalog`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, MutableMapping
from importlib import import_module
from pkgutil import iter_modules
from typing import Any, Self, get_args

from fedsim.metrics import measured
from fedsim.metrics.measured import SUBJECTS
from fedsim.metrics.metric import EvaluatedModel, Metric, Output, Reduction
from fedsim.plugins import registrations

BUILT_IN: dict[str, Metric] = {}
SHARED: dict[str, Metric] = {}
"""The metrics of all runs: the built-in ones, and those of the script."""


def add_to_shared(own: Mapping[str, Metric]) -> dict[str, Metric]:
    """Return the shared metrics followed by these, which replace any of the same name."""
    metrics = SHARED.copy()
    for name, metric in own.items():
        metrics.pop(name, None)
        metrics[name] = metric
    return metrics


class _MetricsView(MutableMapping[str, Metric]):
    """The shared metrics and those of all loaded plugins, with the methods of a dict.

    A metric that is removed or replaced and then put back returns to its owner, so restoring a copy does not
    share a plugin's metric with all runs.
    """

    def __init__(self) -> None:
        self._earlier: dict[str, list[tuple[Metric, list[tuple[dict[str, Metric], Metric]]]]] = {}

    def _get_plugin_metrics(self) -> dict[str, Metric]:
        # A file that asks `if name not in METRICS` must not find the metric of its earlier version.
        importing = registrations.get_open()
        return importing[-1] if importing else registrations.merge_all()

    def __contains__(self, name: object) -> bool:
        return name in SHARED or name in self._get_plugin_metrics()

    def __getitem__(self, name: str) -> Metric:
        return self._get_plugin_metrics().get(name) or SHARED.get(name) or registrations.merge_all()[name]

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default  # noqa: SIM401 - this is `get`

    def __setitem__(self, name: str, metric: Metric) -> None:
        if registrations.get_open():
            _add(name, metric)
            return
        if metric == self.get(name):
            return
        # A deep copy is equal, but a built-in metric is recognized by its identity.
        earlier = [owners for visible, owners in self._earlier.get(name, ()) if visible == metric]
        holders = self._list_holders(name)
        self._remember(name)
        if earlier:
            for metrics in holders:
                if not any(metrics is owner for owner, _ in earlier[-1]):
                    del metrics[name]
            for metrics, original in earlier[-1]:
                metrics[name] = original
        else:
            for metrics in registrations.list_owners(name) or [SHARED]:
                metrics[name] = metric

    def _list_holders(self, name: str) -> list[dict[str, Metric]]:
        return [metrics for metrics in (SHARED, *registrations.list_owners(name)) if name in metrics]

    def _remember(self, name: str) -> None:
        if name in self:
            others = [entry for entry in self._earlier.get(name, ()) if entry[0] != self[name]]
            owners = [(metrics, metrics[name]) for metrics in self._list_holders(name)]
            self._earlier[name] = [*others, (self[name], owners)]

    def __delitem__(self, name: str) -> None:
        if name not in self and name not in registrations.merge_all():
            raise KeyError(name)
        if not registrations.get_open():
            self._remember(name)
            SHARED.pop(name, None)
        registrations.remove(name)

    def popitem(self) -> tuple[str, Metric]:
        name = self.copy().popitem()[0]
        return name, self.pop(name)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (self.copy(),)

    def copy(self) -> dict[str, Metric]:
        return add_to_shared(self._get_plugin_metrics())

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __reversed__(self) -> Iterator[str]:
        return reversed(self.copy())

    def __len__(self) -> int:
        return len(self.copy())

    def __or__(self, other: Mapping[str, Metric]) -> dict[str, Metric]:
        return {**self, **other}

    def __ror__(self, other: Mapping[str, Metric]) -> dict[str, Metric]:
        return {**other, **self}

    def __ior__(self, other: Mapping[str, Metric]) -> Self:
        self.update(other)
        return self

    def __ne__(self, other: object) -> bool:
        return self.copy() != other

    def __repr__(self) -> str:
        return repr(self.copy())


def _add(name: str, metric: Metric) -> None:
    for metrics in registrations.get_open() or (SHARED,):
        metrics[name] = metric


# The view's methods come first, so the dict's own storage stays unused.
METRICS: dict[str, Metric] = type("_Metrics", (_MetricsView, dict), {})()
"""The registered metrics by name, in the column order of rounds.csv. A task may define further metrics."""


def register(metric: Metric) -> Metric:
    """Add a custom metric. It replaces a built-in one of the same name.

    A metric that a plugin's file registers belongs to the runs that use the file, and is replaced when the file is
    loaded again. A metric that a script registers holds for all runs of the process.

    Parameters
    ----------
    metric : the metric's definition. If its field `of` holds a function, fedsim calls that function after each round
        to compute the metric's value.

    Returns
    -------
    The same metric.

    Raises
    ------
    AssertionError : the name is taken, or the metric breaks the conventions in `fedsim.metrics.metric`.

    Examples
    --------
    A metric that is computed from each round::

        register(Metric("max_weight", "1", "largest parameter", of=lambda round: float(round.params.max())))
    """
    _check_conventions(metric)
    name = metric.name
    importing = registrations.get_open()
    owner = importing[-1] if importing else SHARED
    taken = f"{name}: a metric with this name is already registered"
    assert name != "round" or name not in SHARED, "round: this name numbers the rows of the results; choose another"
    replaces_built_in = owner.get(name) is BUILT_IN.get(name) is not metric
    assert name not in owner or replaces_built_in, (
        f"{taken}; to replace it, first call fedsim.metrics.METRICS.pop({name!r})"
    )
    owner.pop(name, None)
    _add(name, metric)
    return metric


def _check_conventions(metric: Metric) -> None:
    assert re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", metric.name), (
        f"{metric.name}: a metric's name must be snake_case"
    )
    assert (metric.unit == "s") == metric.name.endswith("_s"), (
        f"{metric.name}: a metric's name must end in _s if and only if its unit is seconds, got unit {metric.unit!r}"
    )
    assert metric.unit, f"{metric.name}: the metric needs a `unit`; use '1' if it has none"
    assert metric.meaning, f"{metric.name}: the metric needs a description in `meaning`"
    assert not (metric.tagged and metric.column), (
        f"{metric.name}: a tagged metric cannot be a column of rounds.csv; pass column=False"
    )
    assert set(metric.shown_in or ()) <= {*get_args(Output)}, (
        f"{metric.name}: `shown_in` must be a tuple with some of {get_args(Output)}, got {metric.shown_in!r}"
    )
    assert metric.model in (None, *get_args(EvaluatedModel)), (
        f"{metric.name}: `model` must be None or one of {get_args(EvaluatedModel)}, got {metric.model!r}"
    )
    assert metric.over_rounds in get_args(Reduction), (
        f"{metric.name}: `over_rounds` must be one of {get_args(Reduction)}, got {metric.over_rounds!r}"
    )


def load_builtin_metrics() -> None:
    """Reset the shared metrics to those of the modules in `fedsim.metrics.measured`."""
    SHARED.clear()
    BUILT_IN.clear()
    modules = [module.name for module in iter_modules(measured.__path__)]
    for name in sorted(modules, key=lambda name: (SUBJECTS.index(name) if name in SUBJECTS else len(SUBJECTS), name)):
        for metric in import_module(f"{measured.__name__}.{name}").METRICS:
            register(metric)
    BUILT_IN.update(SHARED)


with registrations.suspended():
    load_builtin_metrics()
