"""The clients of a scenario, for the commands that show its participation without training."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedsim.core import ClientData
    from fedsim.core.client_labels import DataEnvironment
    from fedsim.scenario import Scenario


def load_clients(scenario: Scenario) -> tuple[ClientData, DataEnvironment]:
    """Return the data with the targets that a run trains on, and the environment of its participation process."""
    from fedsim.data import Partitioned
    from fedsim.data.client_labels import describe_clients

    data = scenario.load_data()
    task = scenario.task
    # A task may ignore a class, or read the labels as numbers. Only then is it worth loading PyTorch.
    if isinstance(data, Partitioned) and task is not None and (task.loss is not None or task.ignore_index is not None):
        from fedsim.engine.experiment.task_choice import convert_targets_for_task

        data = convert_targets_for_task(scenario, data)
    return data, describe_clients(data, scenario.seed, scenario.folder)
