"""Choose the engine for `engine: {kind: auto}`: one process or several, whichever finishes sooner."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.clients import gpu
from fedsim.engine.experiment import Experiment
from fedsim.engine.experiment.build_from_scenario import is_main_thread
from fedsim.engine.run.host_count import (
    count_busy_hosts,
    count_hosts_that_fit_ram,
    estimate_participation,
    find_host_limit,
)
from fedsim.models.huggingface import HuggingFace
from fedsim.scenario import AutoEngine, MultiprocessEngine, RayEngine, SerialEngine
from fedsim.scenario.sections import to_serial_engine
from fedsim.system.process_resources import count_usable_cores

HOST_STARTUP_S = 3.0
"""The approximate time to start the worker processes, in seconds."""
ROUND_OVERHEAD_S = 0.001
"""The approximate time to send one round's messages to and from the worker processes, in seconds."""
BATCHED_STEP_OVERHEAD_S = 15e-6
"""The approximate overhead in seconds of one client's local step, when clients train in one batched operation."""
UNBATCHED_STEP_OVERHEAD_S = {"sequential": 2e-4, "tuned_sequential": 2e-4, "custom": 4e-4}
"""The overhead in seconds of one local step, for the kernels that train one client at a time."""
CLIENT_APP_OVERHEAD_S = 0.05
"""The minimum seconds that a Flower ClientApp takes per client and round, because it loads its own data."""
CORE_FLOPS = 5e9
"""The approximate floating-point operations per second of one core, for matrix products of typical sizes."""
NATIVE_FLOPS = 4e10
"""The same for the native kernel."""

# The start-up time and speed for a pretrained model, whose hosts import transformers and whose matrices are large.
PRETRAINED_START_S = 15.0
PRETRAINED_FLOPS = 5e10

MEMORY_BYTES_PER_S = 5e9
"""About how fast one core reads or writes vectors outside its cache."""

# The memory traffic per parameter: for a client's update, for each vector that it stores, and for passing on a sum.
CLIENT_BYTES = 16
STORED_VECTOR_BYTES = 16
REPLY_BYTES = 8


def choose_engine(
    experiment: Experiment, asked: AutoEngine
) -> tuple[SerialEngine | MultiprocessEngine | RayEngine, str]:
    """Choose where the clients train for `engine.kind: auto`. Return the engine and a line that explains the choice."""
    nodes = experiment.num_nodes
    if asked.equivalent_ray_engine is not None:
        ray = replace(asked.equivalent_ray_engine, nodes=nodes)
        if asked.address is None:
            return ray, "ray on this machine, because engine.gpus_per_host is set"
        return ray, f"ray at {asked.address}, because engine.address is set; without it the run uses this machine"
    on_gpu = experiment.device == "cuda"
    unit, units = ("GPU", len(gpu.list_visible_gpus())) if on_gpu else ("core", count_usable_cores())
    hosts = min(find_host_limit(experiment, asked.hosts), asked.hosts if isinstance(asked.hosts, int) else units)
    if asked.hosts is None and not on_gpu and hosts > nodes:
        trainer = experiment.trainer
        busy = count_busy_hosts(experiment, trainer.clients_per_call if trainer.kernel_choice.prefers_groups else 1)
        hosts = max(nodes, min(hosts, busy, count_hosts_that_fit_ram(experiment)))
    serial = replace(to_serial_engine(asked), nodes=nodes)
    processes = MultiprocessEngine(
        nodes=nodes, hosts=hosts, device=asked.device, deterministic=asked.deterministic, tf32=asked.tf32
    )
    if experiment.scenario.client.timeout_s is not None and not is_main_thread():
        return (
            processes,
            f"processes x {hosts}: client.timeout_s needs a main thread, and this run is in another thread",
        )
    if hosts == 1:
        if units == 1:
            reason = f"there is only one {unit}"
        elif asked.hosts == 1:
            reason = "there is only one host"
        elif find_host_limit(experiment, asked.hosts) == 1:
            reason = "there is only one client per round"
        elif count_hosts_that_fit_ram(experiment) < 2:
            reason = "the free RAM holds only one worker"
        else:
            reason = "a round's clients train together in one call"
        return serial, f"serial: {reason}, so more processes would not help"
    if on_gpu:
        return processes, f"processes x {hosts} on {min(hosts, units)} of {units} GPUs; {{kind: serial}} is one process"
    training_s = estimate_training_seconds(experiment)
    startup_s = PRETRAINED_START_S if isinstance(experiment.scenario.model, HuggingFace) else HOST_STARTUP_S
    saved_s = training_s * (1 - 1 / hosts) - startup_s - ROUND_OVERHEAD_S * experiment.scenario.rounds
    updates_s, replies_s = _estimate_memory_seconds(experiment)
    # Only the hosts of nodes handle updates.
    homes = min(hosts, nodes)
    saved_s += updates_s - (updates_s + replies_s) / homes
    training_s += updates_s
    if saved_s > 0:
        estimate = f"an estimated {training_s:.0f} s of training on one core"
        return processes, f"processes x {hosts}: {estimate}; use {{kind: serial}} for one process"
    return serial, f"serial: likely the fastest here; use {{kind: processes}} for {hosts} worker processes"


def _estimate_memory_seconds(experiment: Experiment) -> tuple[float, float]:
    """Return a run's seconds on one core for handling updates, and for the messages that only processes need."""
    clients = float(estimate_participation(experiment).sum())
    stored = len(experiment.client_stored_vector_names)
    # A stored vector usually adds a sum. Copying the model costs as much as one more.
    sums = min(experiment.num_nodes, clients) * (1 + stored) + 1
    byte_s = experiment.scenario.rounds * experiment.trainer.layout.size / MEMORY_BYTES_PER_S
    return clients * (CLIENT_BYTES + stored * STORED_VECTOR_BYTES) * byte_s, sums * REPLY_BYTES * byte_s


def estimate_training_seconds(experiment: Experiment) -> float:
    """Estimate the seconds that a run's training takes on one core, to within a factor of about three."""
    scenario = experiment.scenario
    data = experiment.data
    share = estimate_participation(experiment)
    examples = experiment.trainer.predict_examples_per_client(np.arange(data.num_clients)).astype(float)
    steps = np.maximum(1.0, examples / max(1, scenario.client.examples_per_step))
    speed = PRETRAINED_FLOPS if isinstance(scenario.model, HuggingFace) else CORE_FLOPS
    if experiment.trainer.kernel_choice.native is not None:
        speed = NATIVE_FLOPS
    seconds_per_client = (
        steps * UNBATCHED_STEP_OVERHEAD_S.get(experiment.trainer.kernel_choice.kernel, BATCHED_STEP_OVERHEAD_S)
        + examples * experiment.trainer.training_flops_per_example / speed
    )
    app_overhead_s = 0.0 if scenario.client.app is None else CLIENT_APP_OVERHEAD_S
    return float(scenario.rounds * (share * (seconds_per_client + app_overhead_s)).sum())
