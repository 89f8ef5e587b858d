"""Decide whether the server keeps its vectors and takes its step on a GPU."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from fedsim.clients import gpu, reproducible_numerics
from fedsim.core import Rule
from fedsim.engine.experiment import Experiment
from fedsim.plugins.extension_point import is_users
from fedsim.scenario.sections import get_tf32, requires_deterministic_gpu_kernels

BYTES_PER_PARAMETER = 96
"""The sums, the states and the temporary vectors of a step, in float64. They may take half of the GPU."""


@contextmanager
def open_server_device(experiment: Experiment) -> Iterator[str]:
    """Provide `cuda` or `cpu`. The choice changes the rounding, so it depends on neither the engine nor free memory."""
    if not (_has_work_for_gpu(experiment) and gpu.explain_missing_cuda() is None and _fits_gpu(experiment)):
        yield "cpu"
        return
    engine = experiment.scenario.engine
    with reproducible_numerics.restoring_gpu_settings(), gpu.translate_gpu_errors():
        deterministic = requires_deterministic_gpu_kernels(engine)
        reproducible_numerics.configure_gpu(deterministic=deterministic, tf32=get_tf32(engine))
        yield "cuda"


def _has_work_for_gpu(experiment: Experiment) -> bool:
    scenario = experiment.scenario
    rule = scenario.strategy
    # These kernels take and return NumPy arrays.
    if experiment.device != "cuda" or experiment.trainer.kernel_choice.kernel in ("custom", "quadratic"):
        return False
    # A linear rule only scales and adds vectors. Other servers read single updates, which are on the host.
    if not isinstance(rule, Rule) or rule is not rule.rule or not rule.linear:
        return False
    if scenario.buffered_server is not None or experiment.lora_adapters is not None:
        return False
    # Users' code gets NumPy arrays.
    return not experiment.rule_needs_model and not (rule.server_optimizer and is_users(rule.server_optimizer))


def _fits_gpu(experiment: Experiment) -> bool:
    return 2 * BYTES_PER_PARAMETER * experiment.trainer.layout.size <= gpu.get_gpu_memory_bytes()
