"""`fedsim list`: list the components that a scenario can name, with the first line of each docstring."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import print_table
from fedsim.core import ScenarioError
from fedsim.plugins.entry_points import find_entry_points


def _collect_listable_categories() -> dict[str, tuple[str, Callable[[], Mapping[str, type]]]]:
    """Return the categories that `fedsim list` can show, such as strategies and datasets.

    Each category has the scenario key that selects one of its components, and a function that lists them.
    """
    from fedsim import attacks, compression, data, models, optimizers, participation, strategies
    from fedsim.core import personalization, training_method
    from fedsim.data import partitions
    from fedsim.metrics import config as sinks
    from fedsim.optimizers import server
    from fedsim.strategies import corrections
    from fedsim.strategies.robust import preaggregation
    from fedsim.task import losses, metrics

    return {
        "strategies": ("strategy: {name: ...}", strategies.get_catalog),
        "corrections": ("strategy: {correction: {name: ...}}", corrections.get_catalog),
        "preaggregations": ("strategy: {preaggregate: [...]}", preaggregation.get_catalog),
        "attacks": ("attack: {kind: ...}", attacks.get_catalog),
        "personalization": ("personal: {method: ...}", personalization.get_catalog),
        "datasets": ("data: {dataset: ...}", data.get_catalog),
        "partitions": ("data: {partition: {kind: ...}}", partitions.get_catalog),
        "models": ("model: {name: ...}", models.get_catalog),
        "losses": ("task: {loss: ...}", losses.get_catalog),
        "metrics": ("task: {metrics: [...]}", metrics.get_catalog),
        "optimizers": ("client: {optimizer: ...}", optimizers.get_catalog),
        "server-optimizers": ("strategy: {server_optimizer: {kind: ...}}", server.get_catalog),
        "client-work": ("client: {work: ...}", training_method.get_catalog),
        "codecs": ("uplink: {codec: ...}", compression.get_catalog),
        "processes": ("participation: {kind: ...}", participation.get_catalog),
        "sinks": ("metrics: {sinks: [...]}", sinks.discover_sink_configs),
        "laws": ("probabilities: {law: ...}", participation.get_probability_distributions),
    }


def listing(
    what: Annotated[
        str | None,
        typer.Argument(help="One category, such as strategies, datasets, models or losses; default all."),
    ] = None,
    with_: Annotated[
        Path | None, typer.Option("--with", metavar="SCENARIO", help="Also list the plugins that this scenario uses.")
    ] = None,
) -> None:
    """List the strategies, datasets, models and other components, including plugins from installed packages.

    Examples
    --------
    fedsim list strategies
    """
    from fedsim.scenario.error_messages import did_you_mean

    catalogs = _collect_listable_categories()
    if what is not None and what not in catalogs:
        raise ScenarioError(
            f"unknown category {what!r}; choose from {', '.join(catalogs)}{did_you_mean(what, catalogs)}"
        )
    from fedsim.scenario import load
    from fedsim.scenario.config_types import get_docstring_summary_line
    from fedsim.scenario.plugins import list_plugin_classes

    plugins = [] if with_ is None else list_plugin_classes(load(with_))
    for number, category in enumerate([what] if what else catalogs):
        usage, list_members = catalogs[category]
        group = f"fedsim.{category.replace('-', '_')}"
        in_category = {
            str(vars(cls)["plugin_ref"].text): cls for cls in plugins if vars(cls)["extension_point"].group == group
        }
        locations = {text: f" ({vars(cls)['plugin_ref'].location})" for text, cls in in_category.items()}
        members = {**list_members(), **in_category}
        rows = [(name, get_docstring_summary_line(cls) + locations.get(name, "")) for name, cls in members.items()]
        rows += [(name, _describe_entry_point(point)) for name, point in find_entry_points(group).items()]
        print_table(("\n" if number else "") + f"{category}  ({usage})", ("", ""), rows, prose=1)


def _describe_entry_point(point: EntryPoint) -> str:
    """Return the `module:name` of an installed plugin and the package that provides it, without importing it."""
    return f"{point.value}" + (f" (package {point.dist.name} {point.dist.version})" if point.dist is not None else "")
