"""Partitions, which divide the training examples among the clients (IID or non-IID).

No example goes to two clients, and every client gets at least one. Each partition is one file, named after its `kind`,
and is found automatically.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Annotated

from fedsim.core.config.catalog import discover_config_classes
from fedsim.core.config.tagged_unions import OneOf
from fedsim.data.partitions.config import Partition, PooledDataPartition
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.plugin import EXTENSION_POINT

IID = Iid()
"""The default partition, which assigns the examples to clients at random."""


@cache
def get_catalog() -> dict[str, type[Partition]]:
    """Return the config class of each built-in partition, by its value of `data.partition.kind`."""
    return discover_config_classes(__name__, __path__, "kind")


def list_partitions_without_client_ids() -> Mapping[str, type[PooledDataPartition]]:
    """Return the config classes of the partitions that need no client ids (all but `natural`), by name."""
    return {kind: cls for kind, cls in get_catalog().items() if issubclass(cls, PooledDataPartition)}


AnyPoolPartition = Annotated[
    PooledDataPartition, OneOf("kind", list_partitions_without_client_ids, EXTENSION_POINT, packages=(__name__,))
]
"""The type of `data.partition` for datasets without client ids: any partition except `natural`."""

AnyPartition = Annotated[Partition, OneOf("kind", get_catalog, EXTENSION_POINT, packages=(__name__,))]
"""The type of `data.partition` for datasets that may have client ids. It includes `natural`."""
