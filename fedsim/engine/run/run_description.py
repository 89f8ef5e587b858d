"""Describe a run for its output files: software versions, hardware, timings, and why no client took part."""

from __future__ import annotations

import os
from importlib import metadata
from pathlib import Path

from fedsim.clients import reproducible_numerics
from fedsim.core.strategy_traits import read_traits
from fedsim.data.client_naming import get_client_names
from fedsim.engine.experiment import Experiment
from fedsim.metrics import RunStarted
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora import find_lora
from fedsim.participation.traces.nesting import compute_time_online
from fedsim.run_folder.formats.branch import BranchPoint
from fedsim.run_folder.formats.population import write_population
from fedsim.run_folder.formats.rounds import read_cells
from fedsim.run_folder.formats.versions import FORMAT_LINE
from fedsim.scenario import Scenario, explain_missing_participants
from fedsim.scenario.error_messages import escape_control_characters
from fedsim.system.versions import read_package_versions


def find_software_versions(scenario: Scenario | None = None) -> dict[str, str]:
    """Return the versions of the software that can change a run's results, including the libraries of its model."""
    model = None if scenario is None else scenario.model
    libraries = ["transformers", "tokenizers"] if isinstance(model, HuggingFace) else []
    libraries += [] if find_lora(model) is None else ["peft"]
    return read_package_versions() | {name: metadata.version(name) for name in libraries}


def format_scenario_header(experiment: Experiment, hash: str) -> str:
    """Return the comment lines at the top of the run's scenario.yaml: its hash, software versions and input files."""
    lines = [f"# scenario_hash: {hash}"]
    lines += [f"# {name}: {version}" for name, version in find_software_versions(experiment.scenario).items()]
    lines += [
        f"# input {escape_control_characters(str(input_file))}: sha256 {input_file.sha256}"
        for input_file in experiment.inputs
    ]
    return "\n".join(lines) + "\n" + FORMAT_LINE


def build_run_started_event(
    experiment: Experiment, run: str, hash: str, folder: Path, store: str, text: str
) -> RunStarted:
    """Build the event that announces the start of a run to the metrics database and other listeners.

    `text` is the run's scenario as YAML.
    """
    scenario = experiment.scenario
    return RunStarted(
        run=run,
        name=scenario.name,
        strategy=read_traits(scenario.strategy).name,
        seed=scenario.seed,
        num_clients=experiment.population.num_clients,
        rounds=scenario.rounds,
        scenario=text,
        scenario_hash=hash,
        versions=find_software_versions(scenario),
        folder=os.path.abspath(folder),
        store=store,
    )


def describe_population(experiment: Experiment, folder: Path) -> None:
    """Write what `Run.clients` could otherwise learn only by loading the data."""
    population = experiment.population
    membership = experiment.membership
    availability = experiment.availability
    probabilities = population.probabilities
    if probabilities is not None and population.held_out is not None:
        probabilities = probabilities * ~population.held_out
    online = compute_time_online(experiment.process)
    if online is None and availability is not None:
        online = availability.probabilities
    numbers = {
        "examples": population.num_examples,
        "group": None if membership is None else membership.labels,
        "probability": probabilities,
        "availability": online,
        "held_out": population.held_out,
        "attacker": None if population.attackers is None else population.attackers.mask,
    }
    texts = {"name": get_client_names(experiment.data).names, "group": tuple(experiment.scenario.groups or ())}
    write_population(folder, numbers, texts)


def describe_branch(branch: BranchPoint) -> str:
    """Return the notice with which a branch begins."""
    return f"continues from the state of run {branch.parent} ({branch.folder})"


def describe_machine(device: str = "cpu", scenario: Scenario | None = None) -> dict[str, str]:
    """Return the software versions, processor settings and training device, which can all affect a run's results."""
    settings = {name: str(value) for name, value in reproducible_numerics.set_reproducible_numerics().items()}
    return {**find_software_versions(scenario), **settings, "device": device}


_ABSENCES = {
    "num_late": "missed the deadline",
    "num_dropped_out": "dropped out",
    "num_crashed": "failed",
    "num_lost": "lost their message in transit",
}


def explain_run_without_participants(folder: Path, scenario: Scenario, num_clients: int) -> str | None:
    """Return a warning with the likely cause if no client took part in any round of a run. Otherwise return None."""
    rounds = 0
    has_available = False
    absent = dict.fromkeys(_ABSENCES, 0.0)
    for row in read_cells(folder).values():
        if float(row["cohort_size"]) > 0:
            return None
        rounds += 1
        has_available |= float(row.get("num_available") or 0) > 0
        for name in absent:
            absent[name] += float(row.get(name) or 0)
    if not rounds:
        return None
    cause = explain_missing_participants(scenario, num_clients)
    counts = [f"{count:,.0f} invited clients {_ABSENCES[name]}" for name, count in absent.items() if count]
    uninvited = "participation.select chose none" if has_available else "no client was available"
    reason = cause[1] if cause is not None else " and ".join(counts) or uninvited
    return f"no client took part in any of {rounds:,} rounds; {reason}"
