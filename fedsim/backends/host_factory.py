"""Create the object that trains the clients of one process, on the CPU or a GPU."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import replace

from fedsim.backends.host import Host, HostSettings
from fedsim.clients import gpu, reproducible_numerics
from fedsim.clients.kernels.kernel_selection import LANE_BYTES
from fedsim.core import ClientData
from fedsim.task.plugin import move_loss_or_metric_to_device

PROCESS_GPU_SHARE = ContextVar("gpu_share", default=1.0)
"""The fraction of its GPU that this process has reserved. A study's worker on a cluster sets it."""


def create_host(plan: HostSettings, data: ClientData, nodes: Sequence[int]) -> Host:
    """Return the host of the given nodes.

    Raises
    ------
    CapacityError : the plan needs a GPU, and CUDA is not usable in this process or the model does not fit.
    """
    if plan.device == "cpu":
        with gpu.hide_gpus_if_device_is_cpu(plan.device):  # a Flower app may choose its device when it is imported
            return Host(plan, data, nodes)
    gpu.require_cuda()
    with gpu.translate_gpu_errors("while loading the model and the data"):
        reproducible_numerics.configure_gpu(deterministic=plan.deterministic, tf32=plan.tf32)
        # The lane length changes the rounding, so it follows the GPU's total memory and never its free memory.
        share = plan.gpu_share * PROCESS_GPU_SHARE.get()
        lane_bytes = int(min(LANE_BYTES["cuda"], gpu.get_gpu_memory_bytes() // 2) * share)
        work = replace(plan.work, lane_bytes=plan.work.lane_bytes or lane_bytes)
        task = plan.task
        if task is not None:
            metrics = task.metrics and tuple(
                move_loss_or_metric_to_device(metric, plan.device) for metric in task.metrics
            )
            task = replace(task, loss=move_loss_or_metric_to_device(task.loss, plan.device), metrics=metrics)
        return Host(replace(plan, work=work, task=task), data, nodes)
