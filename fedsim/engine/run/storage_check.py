"""Check before round 1 that the driver and the hosts can write where the run will save."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from fedsim.backends.grid import NodeGrid
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.core import ScenarioError
from fedsim.engine.experiment import Experiment
from fedsim.scenario import AutoEngine, RayEngine
from fedsim.system.files import TEMPORARY_SUFFIX, reporting_disk_errors
from fedsim.system.remote_checkpoint_folder import CHECK_ACCESS, SHARING_ADVICE, RemoteCheckpointFolder


def check_storage(
    experiment: Experiment,
    grid: NodeGrid,
    folder: Path,
    checkpoints: Path | RemoteCheckpointFolder,
    warn: Callable[[str], None],
    *,
    needs_checkpoints: bool,
    is_flower_app: bool,
) -> None:
    """Check the access to the run's `folder` and to its `checkpoints`.

    A run that would save only if it is interrupted does not need checkpoints, and gets a warning instead of an error.

    Raises
    ------
    ScenarioError : a host cannot write there.
    DiskError : the driver cannot.
    """
    scenario = experiment.scenario
    engine = experiment.scenario.engine
    nodes: Sequence[int] = ()
    if isinstance(grid, WorkerPoolGrid):
        nodes = [own[0] for own in grid.nodes_by_host if own]
    elif is_flower_app and needs_checkpoints:
        nodes = range(grid.num_nodes)
    on_cluster = isinstance(engine, AutoEngine | RayEngine) and engine.address not in (None, "local")
    writers = nodes if experiment.client_state and (on_cluster or is_flower_app) else ()
    has_files = scenario.memory.tier == "disk" and any(one.is_large for one in experiment.client_state.arrays.values())
    if on_cluster and has_files and (problem := _find_sharing_problem(grid, writers, folder)):
        raise ScenarioError(f"memory.tier: {problem}; set --out to a folder that all machines share, or use `ram`")
    if writers and isinstance(grid, WorkerPoolGrid):
        place = _find_existing_parent(checkpoints) if isinstance(checkpoints, Path) else checkpoints.parent
        grid.shared_folders = [
            path for path, is_needed in ((folder, has_files), (place, needs_checkpoints)) if is_needed
        ]
    if isinstance(checkpoints, RemoteCheckpointFolder):
        if isinstance(grid, WorkerPoolGrid):
            # Hosts upload their own files, and their machines may lack the driver's credentials.
            grid.call_nodes(CHECK_ACCESS, dict.fromkeys(nodes, (checkpoints.parent,)))
    elif (writers or needs_checkpoints) and (problem := _find_sharing_problem(grid, writers, checkpoints)):
        if needs_checkpoints:
            raise ScenarioError(f"checkpoint.path: {problem}; {SHARING_ADVICE}")
        warn(f"an interruption cannot save a checkpoint, because {problem}; {SHARING_ADVICE}")


def _find_existing_parent(folder: Path) -> Path:
    return next(path for path in (folder, *folder.parents) if path.exists()).absolute()


def _find_sharing_problem(grid: NodeGrid, nodes: Sequence[int], folder: Path) -> str | None:
    # A host may have a folder of its own at the same path, but not with this random name in it.
    trial = _find_existing_parent(folder) / f".access-{secrets.token_hex(8)}{TEMPORARY_SUFFIX}"
    with reporting_disk_errors(folder):
        trial.mkdir()
    try:
        if nodes and isinstance(grid, WorkerPoolGrid):
            # A host without nodes may inherit some.
            replies = grid.call_hosts("try_writing", dict.fromkeys(range(grid.num_hosts), (str(trial),)))
        else:
            replies = grid.call_nodes("try_writing", dict.fromkeys(nodes, (str(trial),))) if nodes else {}
    finally:
        shutil.rmtree(trial, ignore_errors=True)
    machines = ", ".join(sorted(set(replies.values()) - {""}))
    return f"{folder} cannot be written from {machines}" if machines else None
