"""Partitions, which divide the training examples among the clients (IID or non-IID).

No example goes to two clients, and every client gets at least one. Each partition is one file, named after its `kind`,
and is found automatically.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Annotated

from fedsim.core.config.catalogue import discover
from fedsim.core.config.tagged import OneOf
from fedsim.data.partitions.config import Dealing, Partition
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.plugin import EXTENSION_POINT

IID = Iid()
"""The default partition."""


@cache
def catalogue() -> dict[str, type[Partition]]:
    """Return the config class of each partition by its `kind`."""
    return discover(__name__, __path__, "kind")


def pool_partitions() -> Mapping[str, type[Dealing]]:
    """Return the partitions that divide a pool of examples (all but `natural`), by their `kind`."""
    return {kind: cls for kind, cls in catalogue().items() if issubclass(cls, Dealing)}


AnyPoolPartition = Annotated[Dealing, OneOf("kind", pool_partitions, EXTENSION_POINT)]
"""A partition that divides a pool of examples among the clients."""

AnyPartition = Annotated[Partition, OneOf("kind", catalogue, EXTENSION_POINT)]
"""Any partition, including `natural`, for data that may have client ids."""
