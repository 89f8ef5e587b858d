"""Datasets, and their partition among the clients. Each dataset is a file named after its `data.dataset` value."""

from __future__ import annotations

from functools import cache
from typing import Any

from fedsim.core.config.catalog import discover_config_classes
from fedsim.data import fetched, images
from fedsim.data.partitioned import Partitioned
from fedsim.data.quadratic import QuadraticData
from fedsim.data.synthetic import SyntheticData

__all__ = ["get_catalog"]


@cache
def get_catalog() -> dict[str, type[Any]]:
    """Return the config class of each built-in dataset.

    Returns
    -------
    A dict whose keys are the values that `data.dataset` accepts.

    Examples
    --------
    >>> get_catalog()["digits"](clients=5).load(seed=1).num_clients
    5
    """
    classes = discover_config_classes(__name__, __path__, "dataset")
    for package in (fetched, images):
        classes |= discover_config_classes(package.__name__, package.__path__, "dataset")
    return dict(sorted(classes.items()))
