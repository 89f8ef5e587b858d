"""What clients do where they do not train by the kernels: a class with `train`, or a Flower app."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedsim.clients.custom.kernel import Opens
from fedsim.clients.custom.work import ClassWork
from fedsim.core.client_work import OwnWork
from fedsim.core.config.inputs import place_of
from fedsim.core.flower_project import read_project
from fedsim.scenario import Scenario

Recorded = Mapping[tuple[int, int], Any]
"""Scalars (n,) float32 that clients sent in a run, by round and client."""


def work_of(scenario: Scenario, recorded: Recorded | None = None) -> Opens | None:
    """Return the local work that is not the kernels'; with `recorded` scalars it is repeated and not done."""
    client = scenario.client
    if client.app is None:
        if isinstance(client.work, OwnWork):
            return None
        codec = scenario.uplink if client.work.restores else None
        return ClassWork(client.work, scenario.folder, codec, recorded)
    from fedsim.backends.flower.app_work import AppWork

    project = read_project(place_of(client.app, scenario.folder).absolute())
    return AppWork.of(project, client.run_config, client.train_config)
