"""The default of `engine.nodes`, which depends on the machine if a scenario may train on a GPU.

Only the clients of one node train in one batch. So one GPU is fastest with one node, and several GPUs need several.
Loading fills in the number for a single run on this machine. A run or a study chooses again when it starts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from fedsim.core.strategy_traits import read_traits
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.sections import AutoEngine, FlowerEngine, RayEngine, SerialEngine, get_requested_device


def _count_gpus() -> int:
    """Count without initializing CUDA: after loading, a program may still fork or set CUDA_VISIBLE_DEVICES."""
    import torch

    return torch.cuda.device_count()


def suits_one_node(
    scenario: Scenario, count_gpus: Callable[[], int] = _count_gpus, *, has_one_host: bool = False
) -> bool:
    """Return whether the default is one node. `has_one_host` says that the scenario will run in one process."""
    engine = scenario.engine
    device = get_requested_device(engine)
    if isinstance(engine, FlowerEngine) or device == "cpu":
        return False
    if read_traits(scenario.strategy).has_one_client_per_node or getattr(engine, "classes", None):
        return False
    has_one_host = has_one_host or isinstance(engine, SerialEngine) or engine.hosts == 1
    if has_one_host and device == "cuda":
        return True
    if isinstance(engine, AutoEngine | RayEngine) and engine.address not in (None, "local"):
        return False
    gpus = count_gpus()
    return gpus == 1 or (gpus > 1 and has_one_host)


def fill_gpu_nodes(scenario: Scenario, num_clients: int) -> Scenario:
    """Fill in `engine.nodes` of a scenario that is being loaded, so that `unset_gpu_nodes` can undo it."""
    assert scenario.origin is not None
    if scenario.engine.nodes is not None:
        return scenario
    engine = replace(scenario.engine, nodes=1 if suits_one_node(scenario) else scenario.count_nodes(num_clients))
    return replace(scenario, engine=engine, origin=replace(scenario.origin, filled_engine=engine))


def unset_gpu_nodes(scenario: Scenario) -> Scenario:
    """Return the scenario without the `engine.nodes` that loading chose for this machine."""
    # Equality would not do: a program may ask for the number that happens to be the default here.
    if scenario.origin is None or scenario.engine is not scenario.origin.filled_engine:
        return scenario
    return replace(scenario, engine=replace(scenario.engine, nodes=None))
