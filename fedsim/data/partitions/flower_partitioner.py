"""Use a partitioner of Flower Datasets as `data.partition`.

An example is `partition: {kind: "flwr_datasets.partitioner:DirichletPartitioner", alpha: 0.5}`.
"""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module
from typing import Any

import numpy as np

from fedsim.core.rng import derive_rng_key
from fedsim.data.partitions.assignment import NO_CLIENT, Ints
from fedsim.data.partitions.config import PooledDataPartition
from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import ExtensionPoint, build_plugin_config, read_plugin_options
from fedsim.plugins.reference import PluginRef

ROW_NUMBER_COLUMN = "row"


def is_flower_partitioner(target: Any) -> bool:
    """Return whether `target` is a class with the interface of a flwr-datasets partitioner."""
    return isinstance(target, type) and all(hasattr(target, name) for name in ("load_partition", "num_partitions"))


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class with which a scenario uses a partitioner from Flower Datasets (flwr-datasets).

    fedsim fills in these arguments of the partitioner:

    - `num_partitions` is the number of clients.
    - `partition_by`, the name of the column in which fedsim passes the labels, defaults to "label".
    - `seed` defaults to a value derived from the run's seed.

    Examples that the partitioner gives to no client are not used.
    """
    options, count_parameters = read_plugin_options(extension_point, plugin_ref, without=("num_partitions",))
    defaults = {"partition_by": "label", "seed": None}
    passed = tuple(replace(option, default=defaults.get(option.name, option.default)) for option in options)

    def assign_clients(self: Any, labels: Ints, clients: int, seed: int) -> Ints:
        arguments = self.options()
        if "seed" in arguments and arguments["seed"] is None:
            arguments["seed"] = derive_rng_key(seed, "partition.flwr_datasets") % 2**31
        with running_user_code(str(plugin_ref.text), seed):
            partitioner = plugin_ref.target(**arguments, **dict.fromkeys(count_parameters, clients))
            columns = {arguments.get("partition_by", "label"): labels, ROW_NUMBER_COLUMN: np.arange(len(labels))}
            partitioner.dataset = import_module("datasets").Dataset.from_dict(columns)
            count = partitioner.num_partitions
            parts = [np.asarray(partitioner.load_partition(part)[ROW_NUMBER_COLUMN], np.int64) for part in range(count)]
        if count != clients:
            raise PluginError(f"{plugin_ref.text}: returns {count} partitions, but there are {clients} clients")
        owners = np.full(len(labels), NO_CLIENT, np.int64)
        for client, rows in enumerate(parts):
            if not len(rows):
                raise PluginError(f"{plugin_ref.text}: client {client} gets no example; use fewer clients")
            owners[rows] = client
        return owners

    needs_labels = any(option.name == "partition_by" for option in options)
    methods = {"assign_clients": assign_clients, "needs_class_labels": property(lambda self: needs_labels)}
    return build_plugin_config(
        extension_point, plugin_ref, "kind", PooledDataPartition, options=passed, methods=methods
    )
