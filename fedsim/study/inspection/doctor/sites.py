"""Where `fedsim doctor` trains: on this machine, or on the machines of a Ray cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from fedsim.backends.ray.cluster import ClusterFailureDetector, list_live_machines
from fedsim.backends.ray.session import FIXED_ENVIRONMENT
from fedsim.core import CapacityError
from fedsim.study.inspection.doctor.machine import Machine, describe_machine, list_gpu_models
from fedsim.study.inspection.doctor.processes import TIMEOUT_S, attempt, attempt_in_process
from fedsim.study.inspection.doctor.report import describe_error
from fedsim.study.inspection.doctor.trials import DeviceResults, train_on_device

GPU_WAIT_S = 20.0


class Site(Protocol):
    """Machines on which trials can run."""

    def train(self, machines: Mapping[str, Machine], model: str | None) -> DeviceResults | str:
        """Run the trials on one of the machines: on a GPU of this model, or else on the CPU.

        Raise CapacityError if all such GPUs are in use.
        """

    def list_engines(self, device: str) -> list[dict[str, Any]]:
        """Return the `engine` sections to test, which are none if there is no room for a host."""


class LocalSite:
    """The machine on which the command runs."""

    def train(self, machines: Mapping[str, Machine], model: str | None) -> DeviceResults | str:
        if model is None:
            return attempt_in_process(partial(train_on_device, "cpu"))
        (machine,) = machines.values()
        return attempt_in_process(partial(train_on_device, "cuda"), machine.gpus.index(model))

    def list_engines(self, device: str) -> list[dict[str, Any]]:
        # A GPU in exclusive mode admits only one process.
        return [{"kind": kind, "hosts": 2 if device == "cpu" else 1} for kind in ("processes", "ray")]


@dataclass
class ClusterSite:
    """The cluster of the open Ray session. `nodes` has Ray's description of each machine, by its name in the report."""

    address: str
    nodes: dict[str, dict[str, Any]]

    @classmethod
    def find(cls, address: str) -> ClusterSite:
        """Number the machines that are running, except this one if it offers no CPU."""
        import ray

        own = ray.get_runtime_context().get_node_id()
        nodes = sorted(list_live_machines().values(), key=lambda node: node["NodeManagerAddress"])
        nodes = [node for node in nodes if node["NodeID"] != own or node["Resources"].get("CPU")]
        return cls(address, {f"machine {number}": node for number, node in enumerate(nodes, 1)})

    def count(self, name: str, resource: str) -> int:
        """Return how much of a resource, such as "GPU", a machine offers to Ray."""
        return int(self.nodes[name]["Resources"].get(resource, 0))

    def describe_machines(self) -> dict[str, Machine | str]:
        """Return each machine's description or error."""
        tasks = {name: self._start_on(name, describe_machine) for name in self.nodes}
        return {name: _wait_for(task) for name, task in tasks.items()}

    def train(self, machines: Mapping[str, Machine], model: str | None) -> DeviceResults | str:
        result: DeviceResults | str
        if model is None:
            result = _wait_for(self._start_on(next(iter(machines)), partial(train_on_device, "cpu")))
            return result
        from ray.util import placement_group, remove_placement_group
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        names = [name for name, machine in machines.items() if set(machine.gpus) == {model}]
        gpus = 1
        function: Callable[[], DeviceResults | str] = partial(train_on_device, "cuda")
        if not names:
            # Ray chooses among a machine's GPUs, so only reserving them all is sure to include this model.
            names = [next(iter(machines))]
            gpus = self.count(names[0], "GPU")
            function = partial(_train_on_model, model)
        selector = {"ray.io/node-id": f"in({','.join(self.nodes[name]['NodeID'] for name in names)})"}
        group = placement_group([{"GPU": gpus}], bundle_label_selector=[selector])
        try:
            if not group.wait(GPU_WAIT_S):
                raise CapacityError(f"other jobs held these GPUs for {GPU_WAIT_S:g} s; try again later")
            result = _wait_for(_start(function, PlacementGroupSchedulingStrategy(group), gpus))
            return result
        finally:
            remove_placement_group(group)

    def list_engines(self, device: str) -> list[dict[str, Any]]:
        from fedsim.backends.ray.private import read_free_resources

        needs = ("CPU", "GPU") if device == "cuda" else ("CPU",)
        hosts = min(2, sum(int(min(free.get(name, 0) for name in needs)) for free in read_free_resources().values()))
        engine = {"kind": "ray", "address": self.address, "hosts": hosts, "gpus_per_host": int(device == "cuda")}
        return [engine] if hosts else []

    def _start_on(self, name: str, function: Callable[[], object]) -> Any:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        return _start(function, NodeAffinitySchedulingStrategy(self.nodes[name]["NodeID"], soft=False))


def _start(function: Callable[[], object], placement: Any, gpus: int = 0) -> Any:
    import ray

    # The task reserves no CPU, because other jobs may be using all of them. With these variables, Ray does not hide
    # the GPUs from a task that reserves none. CUDA reads its devices once, so a task with GPUs needs a new process,
    # which it gets by having other variables.
    environment = {"env_vars": FIXED_ENVIRONMENT | ({"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "1"} if gpus else {})}
    task: Any = ray.remote(num_cpus=0, num_gpus=gpus, max_retries=0, runtime_env=environment)(attempt)
    return task.options(scheduling_strategy=placement).remote(function)


def _wait_for(task: Any) -> Any:
    import ray
    from ray.exceptions import GetTimeoutError, RayError, RayTaskError

    cluster = ClusterFailureDetector("run the command again")
    for _ in range(int(TIMEOUT_S)):
        try:
            return ray.get(task, timeout=1.0)
        except GetTimeoutError:
            cluster.check()
        except RayTaskError as error:
            # The other lines are a traceback with that machine's paths.
            return f"fedsim cannot start: {str(error).strip().splitlines()[-1]}"
        except RayError as error:
            return describe_error(error)
    ray.cancel(task, force=True)
    return f"no result after {TIMEOUT_S:g} s"


def _train_on_model(model: str) -> DeviceResults | str:
    return attempt_in_process(partial(train_on_device, "cuda"), list_gpu_models().index(model))
