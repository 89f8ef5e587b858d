"""Batch several runs of a study: they advance round by round together, and their clients train in shared batches.

Each run still selects clients, aggregates, logs and saves on its own, and its results are bitwise identical to those of
a separate run. If one run fails, diverges or stops early, the others continue.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import ceil

from fedsim.analysis.run_result import RunResult
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.core.wording import count_noun
from fedsim.data.traits import read_data_traits
from fedsim.engine.round.pausable_training import Suspendable
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.scenario import Scenario, to_mapping
from fedsim.scenario.sections import get_tf32, requires_deterministic_gpu_kernels
from fedsim.strategies.gossip import Gossip
from fedsim.study.execution.forking import count_worker_processes
from fedsim.study.execution.run_execution import JobsByIndex, resolve_local_device
from fedsim.system.garbage_collection import FINISHED_RUNS

MAX_RUNS_PER_GROUP = 64
"""The maximum number of runs that train together. This many are enough to fill the batches."""
MEMORY_BUDGET_BYTES = 512 << 20
"""The memory budget for the active runs of a process. Further runs of the group wait until these have finished."""
GROUPS_PER_PROCESS = 3
"""The approximate number of run groups per process. Several groups balance the load, as their durations are unknown."""
ResultCallback = Callable[[int, RunResult], None]


def compute_batch_compatibility_key(scenario: Scenario) -> Hashable:
    """Return a key that is equal for runs that can train in one batch, or None if the run cannot be batched.

    Runs in one batch may differ in strategy, seed, participation and learning rate. They must have the same data,
    model, loss, metrics and device, and all other settings of local training must match. Runs on a GPU are batched only
    with `engine.deterministic: false`.
    """
    work = scenario.client
    task = scenario.task
    if (
        scenario.engine.kind != "serial"
        or isinstance(scenario.strategy, Gossip)
        or scenario.model.training_kernel_name != "dense"
        or read_data_traits(scenario.data).ids
    ):
        return None
    if (
        work.timeout_s
        or work.lane == 1
        or not work.uses_built_in_training
        or not OptimizerStepSettings.from_config(work).is_heavy_ball
    ):
        return None
    if task is not None and task.loss is not None and task.loss.kind != "cross_entropy":
        return None
    device = resolve_local_device(scenario.engine)
    deterministic = requires_deterministic_gpu_kernels(scenario.engine)
    if device == "cuda" and deterministic:
        return None
    settings = to_mapping(scenario)
    client = {key: value for key, value in settings["client"].items() if key not in ("lr", "lr_decay", "schedule")}
    sections = {key: settings.get(key) for key in ("data", "validation", "model", "task", "folder", "rounds")}
    numerics = device, deterministic, get_tf32(scenario.engine)
    return repr((sorted(client.items()), sorted(sections.items(), key=lambda item: item[0]), numerics))


def split_by_mkl_branch(jobs: JobsByIndex) -> dict[str | None, JobsByIndex]:
    """Group runs by the branch of MKL that they began with, since a process has only one. New runs are under None."""
    groups: dict[str | None, JobsByIndex] = {}
    for index, job in jobs.items():
        branch = None if job.overwrite else MklBranches.read(job.folder).driver
        groups.setdefault(branch, {})[index] = job
    return groups


@dataclass(frozen=True)
class RunBatchingPlan:
    """How a study's runs are split into groups that train together, and how many processes execute the groups."""

    groups: tuple[tuple[int, ...], ...]
    num_processes: int

    def __str__(self) -> str:
        """Return a progress message that says how the runs are batched and how many processes execute them.

        >>> str(RunBatchingPlan(((0, 1, 2), (3, 4)), 2)), str(RunBatchingPlan(((0,), (1,)), 1))
        ('5 runs in batches of 3 and 2, on 2 processes', '2 runs, one after the other')
        """
        runs = sum(map(len, self.groups))
        sizes = [len(group) for group in self.groups]
        where = f", on {self.num_processes} processes" if self.num_processes > 1 else ""
        if max(sizes, default=1) == 1:
            if self.num_processes == 1 and runs > 1:
                where = ", one after the other"
            return count_noun(runs, "run") + where
        if len(sizes) == 1:
            return f"{runs} runs in one batch"
        counted = sorted(Counter(sizes).items(), reverse=True)
        size_text = " and ".join(str(size) if count == 1 else f"{count} x {size}" for size, count in counted)
        return f"{runs} runs in batches of {size_text}{where}"


def group_runs_for_batching(
    scenarios: Sequence[Scenario], parallel: int | None, *, lanes: bool = True, max_group_size: int = MAX_RUNS_PER_GROUP
) -> RunBatchingPlan:
    """Split runs into groups that can train together in batches, small enough that every process has work.

    `parallel` is the number of processes. If it is None, runs with the `serial` engine use up to one process per CPU
    core. Runs with other engines start their own processes, so they are then executed one at a time.
    """
    keys = [compute_batch_compatibility_key(scenario) if lanes else None for scenario in scenarios]
    is_serial = all(scenario.engine.kind == "serial" for scenario in scenarios)
    count = count_worker_processes(
        parallel, sum(scenario.rounds for scenario in scenarios), trains_in_process=is_serial
    )
    compatible: dict[Hashable, list[int]] = {}
    for index, key in enumerate(keys):
        compatible.setdefault((index,) if key is None else key, []).append(index)
    groups: list[tuple[int, ...]] = []
    # Runs that cannot be batched tend to be slower. They start first, and smaller batches then even out the load.
    fills_gaps = count > 1 and None in keys
    for indices in compatible.values():
        # Keep runs with the same seed together, so that their data is loaded once.
        indices.sort(key=lambda index: (scenarios[index].seed, index))
        # These compatible runs are divided among this many processes.
        share = ceil(GROUPS_PER_PROCESS * count * len(indices) / len(scenarios))
        num_processes = share if fills_gaps else min(count, share)
        parts = min(len(indices), num_processes * ceil(len(indices) / (max_group_size * num_processes)))
        cuts = [round(part * len(indices) / parts) for part in range(parts + 1)]
        groups += [tuple(indices[first:last]) for first, last in pairwise(cuts)]
    groups.sort(key=lambda group: (fills_gaps and keys[group[0]] is not None, group[0]))
    return RunBatchingPlan(tuple(groups), max(1, min(count, len(groups))))


def execute_runs_in_shared_batches(runs: Mapping[int, Suspendable[RunResult]], on_result: ResultCallback) -> None:
    """Execute several runs round by round with shared training batches, and pass each result to `on_result`.

    Runs start in order, as many at a time as fit in `MEMORY_BUDGET_BYTES`, and always at least one.

    Raises
    ------
    Stopped : a signal arrived. All started runs have been saved.
    """
    # Imported here, because it loads torch, which a process that only dispatches runs does not need.
    from fedsim.study.execution.batched_runs import JointRunTrainer

    queue = deque(runs.items())
    while queue:
        FINISHED_RUNS.collect_if_above_byte_limit(MEMORY_BUDGET_BYTES // 4)
        JointRunTrainer(on_result).run_all(queue, MEMORY_BUDGET_BYTES)
