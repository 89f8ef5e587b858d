"""Staleness weights: how much an update counts if the server has taken tau steps since its client got the model.

To add a built-in weight, create a module in this package.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any

from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.contracts import Ids, Vector


@dataclass(frozen=True, kw_only=True)
class StalenessWeight(ABC):
    """Base class of staleness weights, which discount late updates in asynchronous training.

    A built-in weight has a field `kind`, which selects it in a scenario and equals the name of its module.
    """

    @abstractmethod
    def compute(self, staleness: Ids) -> Vector:
        """Return the weight of each update, given the number of server steps since its client received the model."""


get_catalog = create_lazy_catalog(__name__, "kind")
AnyStalenessWeight = Annotated[Any, OneOf("kind", get_catalog, f"{__name__}.plugin:EXTENSION_POINT")]
"""The type of a key that accepts any staleness weight, selected by `kind`."""
