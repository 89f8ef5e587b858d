"""Datasets and their partitions. Each dataset is one file, named after its value of `data.dataset`."""

from __future__ import annotations

from functools import cache
from typing import Any

from fedsim.core.config.catalogue import discover
from fedsim.data import fetched, images
from fedsim.data.partitioned import Partitioned
from fedsim.data.quadratic import QuadraticData
from fedsim.data.synthetic import SyntheticData

__all__ = ["Partitioned", "QuadraticData", "SyntheticData", "catalogue"]


@cache
def catalogue() -> dict[str, type[Any]]:
    """Return the config class of each dataset by its name in `data: {dataset: ...}`."""
    found = discover(__name__, __path__, "dataset")
    for package in (fetched, images):
        found |= discover(package.__name__, package.__path__, "dataset")
    return dict(sorted(found.items()))
