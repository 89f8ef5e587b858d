"""Send single numbers of each client, such as its loss, to the server with the statistics of a node's reply."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from fedsim.core import ClientHookInputs, Reply, TrainedClients
from fedsim.core.client_hooks import Rows
from fedsim.core.contracts import Ids, Vector
from fedsim.pipeline.hook_list import STATISTIC, BuiltInHook
from fedsim.plugins.errors import PluginError

LOSS = "loss"


@dataclass(frozen=True)
class SendReports(BuiltInHook):
    """Sends each client's mean training loss (`loss`), or its sum of a `step.report`. They count as no traffic."""

    names: tuple[str, ...]

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        statistics = {}
        for name in self.names:
            values = trained.losses if name == LOSS else trained.reports.get(name, np.zeros(len(lane.clients)))
            if np.asarray(values).shape != lane.clients.shape:
                raise PluginError(f"participation.select: the report {name!r} must be one number, not an array")
            for client, value in zip(lane.clients.tolist(), np.asarray(values).tolist(), strict=True):
                statistics[STATISTIC + _build_key(name, client)] = value
        return statistics


def read_reports(replies: Iterable[Reply], names: Iterable[str], clients: Ids) -> dict[str, Vector]:
    """Return the numbers that these clients sent, by name."""
    statistics = {key: value for reply in replies for key, value in reply.statistics.items()}
    return {name: np.array([statistics[_build_key(name, client)] for client in clients.tolist()]) for name in names}


def _build_key(name: str, client: int) -> str:
    return f"report.{name}.{client}"
