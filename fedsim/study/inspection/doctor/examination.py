"""Describe each machine, run the trials on each kind of device, and compare the engines with the serial one."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import replace
from functools import partial

from fedsim.backends.ray.session import open_ray_session
from fedsim.backends.ray.version_check import check_versions
from fedsim.core import CapacityError, FedsimError
from fedsim.study.inspection.doctor import trials
from fedsim.study.inspection.doctor.machine import Machine, describe_machine
from fedsim.study.inspection.doctor.processes import attempt, attempt_in_process
from fedsim.study.inspection.doctor.report import Outcome, Report
from fedsim.study.inspection.doctor.sites import ClusterSite, LocalSite, Site

HERE = "this machine"


def examine(report: Report, device: str, tell: Callable[[str], None]) -> None:
    """Test this machine, or the cluster at the report's address.

    Parameters
    ----------
    device : "cpu" tests no GPU, "auto" those that there are, and "cuda" fails without one.
    tell : receives the machines' addresses, which do not belong into the report.
    """
    here = attempt_in_process(describe_machine)
    _report_machine(report, HERE, here)
    if isinstance(here, str):
        return
    if report.address is None:
        _test_devices(report, LocalSite(), {HERE: here}, device)
        return
    try:
        with open_ray_session(report.address, 1):
            site = ClusterSite.find(report.address)
            for name, node in site.nodes.items():
                tell(f"{name} is {node['NodeManagerAddress']} (not part of the report)")
            _test_devices(report, site, _survey_cluster(report, site, device), device)
    except FedsimError as error:
        report.begin("Cluster")
        report.add(Outcome.FAILED, "connection", str(error))


def _report_machine(report: Report, title: str, machine: Machine | str, *, is_needed: bool = True) -> None:
    report.begin(title[0].upper() + title[1:])
    if isinstance(machine, str):
        report.add(Outcome.FAILED if is_needed else Outcome.WARNING, "start", machine)
        return
    report.add_facts(machine.facts)
    if machine.library_problem:
        report.add(Outcome.WARNING, "library", f"training on the CPU is slower, because {machine.library_problem}")


def _survey_cluster(report: Report, site: ClusterSite, device: str) -> dict[str, Machine]:
    """Report on all machines, and return those that can run a host."""
    from fedsim.backends.host_checks import HardwareCheck

    described = site.describe_machines()
    alike: dict[tuple[str, int, int], list[str]] = {}
    for name, machine in described.items():
        alike.setdefault((repr(machine), site.count(name, "CPU"), site.count(name, "GPU")), []).append(name)
    usable: dict[str, Machine] = {}
    for (_, cpus, gpus), names in alike.items():
        machine = described[names[0]]
        _report_machine(report, f"{', '.join(names)} (in Ray: {cpus} CPU, {gpus} GPU)", machine, is_needed=cpus > 0)
        if isinstance(machine, str) or not cpus:
            continue
        if device != "cpu" and gpus > len(machine.gpus):
            report.add(Outcome.FAILED, "GPUs", f"Ray offers {gpus}, but PyTorch finds {len(machine.gpus)}")
        # Ray hands out the first ones.
        usable |= dict.fromkeys(names, replace(machine, gpus=machine.gpus[:gpus]))
    report.begin("Cluster")
    if isinstance(problem := attempt(check_versions), str):
        report.add(Outcome.FAILED, "versions", problem)
    elif usable:
        report.add(Outcome.OK, "versions", "the machines with CPUs have the same software as this one")
    hardware = HardwareCheck(lambda text, **_: report.add(Outcome.WARNING, "hardware", text), is_portable=False)
    for name, machine in usable.items():
        hardware.add(name, machine.hardware)
    if not usable:
        report.add(
            Outcome.FAILED, "workers", "no machine can run a host; if the cluster scales to zero, start a worker"
        )
    return usable


def _test_devices(report: Report, site: Site, machines: Mapping[str, Machine], device: str) -> None:
    if not machines:
        return
    report.begin(
        "Reference: PyTorch's autograd on this machine's CPU, and for dropout on the tested device. "
        f"A result may differ by {trials.TOLERANCE:.0e}."
    )
    references = attempt_in_process(trials.train_references)
    if isinstance(references, str):
        report.add(Outcome.FAILED, "training", references)
        return
    kinds: dict[tuple[str | None, Hashable], dict[str, Machine]] = {}
    for name, machine in machines.items():
        kinds.setdefault((None, machine.processor_kind), {})[name] = machine
        if device == "cpu":
            continue
        for gpu in machine.gpus:
            kinds.setdefault((gpu, None), {})[name] = machine
    # Counted before the trials, because Ray is slow to list the GPU of a finished trial as free.
    engines = {name: site.list_engines(name) for name in ("cpu", "cuda")}
    serial: dict[str, list[trials.Result]] = {"cpu": [], "cuda": []}
    for (model, _), owners in kinds.items():
        report.begin(f"{f'GPU, {model},' if model else 'CPU'} of {', '.join(owners)}")
        try:
            results = site.train(owners, model)
        except CapacityError as error:
            report.add(Outcome.FAILED if device == "cuda" else Outcome.WARNING, "not tested", str(error))
            continue
        if isinstance(results, str):
            report.add(Outcome.FAILED, "training", results)
            continue
        _report_device(report, results, references, is_gpu=model is not None)
        serial["cuda" if model else "cpu"].append(results.trials[trials.ENGINE_TRIAL][0])
    if device == "cuda" and not any(model for model, _ in kinds):
        report.begin("GPU")
        report.add(Outcome.FAILED, "cuda", "no machine can train on a GPU; see the lines `GPUs` above")
    used = "cuda" if serial["cuda"] else "cpu"
    report.begin(f"Engines, with {trials.ENGINE_TRIAL} on {used}")
    if not engines[used]:
        report.add(Outcome.WARNING, "not tested", "other jobs leave no room for a host")
    for engine in engines[used]:
        result = attempt_in_process(partial(trials.train, trials.ENGINE_TRIAL, engine | {"device": used}))
        outcome, text = trials.judge_engine(result, serial[used])
        report.add(outcome, engine["kind"], text)


def _report_device(
    report: Report, results: trials.DeviceResults, references: Mapping[str, trials.Result], *, is_gpu: bool
) -> None:
    if results.driver is not None:
        report.add(Outcome.OK, "device", f"a real GPU, as NVIDIA's driver (for CUDA {results.driver}) confirms")
    elif is_gpu:
        report.add(Outcome.WARNING, "device", "no NVIDIA driver confirms this device, so count it as simulated")
    for name, (first, second) in results.trials.items():
        reference = results.random_reference if name == trials.RANDOM_TRIAL else references[name]
        outcome, text = trials.judge_trial(first, second, reference, may_loop=name in trials.LAYER_TRIALS)
        report.add(outcome, name, text)
    if results.graphs:
        outcome, text = trials.judge_graphs(results.graphs)
        report.add(outcome, "graphs", text)
    if isinstance(results.speed, str):
        report.add(Outcome.FAILED, "speed", results.speed)
    else:
        report.add_facts({"speed": str(results.speed)})
