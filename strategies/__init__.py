"""Federated learning algorithms, one per module.

A module in this package, or in one of the subpackages that `get_catalog` lists, that defines a `Strategy` with a
`name` field is discovered automatically. `fedsim.server` connects the algorithms to Flower.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from fedsim.core import Strategy
from fedsim.core.config.catalog import discover_config_classes
from fedsim.strategies import clusters, corrections, hooks, objectives, robust, shorthands


@cache
def get_catalog() -> dict[str, type[Any]]:
    """Return a dict that maps the name of each built-in strategy, such as `fedavg`, to its class."""
    classes = discover_config_classes(__name__, __path__, "name")
    for package in (shorthands, clusters, corrections, objectives, hooks, robust):
        classes |= discover_config_classes(
            package.__name__, package.__path__, "name", lambda cls: issubclass(cls, Strategy)
        )
    return dict(sorted(classes.items()))
