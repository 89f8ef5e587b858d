"""Run any scenario as a Flower app with `flwr run`, in Flower's simulation or on SuperNodes over a network.

The ServerApp executes a complete fedsim run, with its folder, database and checkpoints, and reaches its nodes through
Flower's grid. Each ClientApp is one node: the SuperNode with `partition-id=K` holds the clients of node K. It builds
its data from the scenario, so no training data is transferred.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import Context
from flwr.clientapp import ClientApp
from flwr.common import log
from flwr.serverapp import Grid, ServerApp

from fedsim.backends.flower.client_app import NodeClientApp
from fedsim.backends.host import Host
from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.run.run import Run, execute_run, open_existing_run
from fedsim.metrics.events import Evaluated, Event, Notice, RolledBack, RoundDone
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.metrics.sinks.base import Sink
from fedsim.run_folder.previous_run import describe_scenario_differences, read_previous_run
from fedsim.run_folder.state import read_run_id
from fedsim.scenario import Scenario, load, scenario_hash, to_mapping
from fedsim.scenario.default_nodes import unset_gpu_nodes
from fedsim.system.terminal import escape_control_characters
from fedsim.task.config import name_score


def create_apps(folder: Path) -> tuple[ServerApp, ClientApp]:
    """Create the Flower ServerApp and ClientApp that run a fedsim scenario under `flwr run`.

    Select the run with `--run-config 'scenario="FILE" set="strategy.beta=0.3 seed=2" out="DIR"'`. A relative scenario
    path is looked up in the working directory, and then in `folder`, where the app is installed. If `out` already
    holds this scenario's run, it continues from its checkpoint.
    """
    server_app = ServerApp()

    @server_app.main()
    def main(grid: Grid, context: Context) -> None:
        _run_scenario(_load_scenario(folder, *_read_run_config(context)), grid, context)

    return server_app, NodeClientApp(
        lambda context: _create_training_host(folder, *_read_run_config(context)),
        lambda context: _load_experiment(folder, *_read_run_config(context)).inputs,
    )


def _read_run_config(context: Context) -> tuple[str, str]:
    return str(context.run_config["scenario"]), str(context.run_config.get("set", ""))


@lru_cache(maxsize=1)
def _load_scenario(folder: Path, name: str, overrides: str) -> Scenario:
    path = next((candidate for candidate in (Path(name), folder / name) if candidate.is_file()), None)
    if path is None:
        raise ScenarioError(f"scenario: the file {name} was not found in {Path.cwd()} or in {folder}")
    options = shlex.split(overrides)
    nodes = unset_gpu_nodes(load(path, options)).engine.nodes
    return load(path, [*options, "engine={kind: flower, nodes: " + ("null" if nodes is None else str(nodes)) + "}"])


@lru_cache(maxsize=1)
def _load_experiment(folder: Path, name: str, overrides: str) -> Experiment:
    return build_experiment(_load_scenario(folder, name, overrides))


@lru_cache(maxsize=1)
def _create_training_host(folder: Path, name: str, overrides: str) -> Host:
    experiment = _load_experiment(folder, name, overrides)
    return Host(experiment.build_host_plan(), experiment.data, range(experiment.num_nodes))


class _FlowerLogSink(Sink):
    """Writes a run's progress to Flower's log, which `flwr run --stream` shows."""

    def __init__(self, rounds: int, score: str | None = None) -> None:
        self.rounds = rounds
        self._names = dict.fromkeys(filter(None, ("cohort_size", "train_loss", score, *MAIN_METRICS)))

    def write(self, events: Sequence[Event]) -> None:
        for event in events:
            match event:
                case RoundDone() | Evaluated():
                    names = [name for name in self._names if name in event.values]
                    values = "  ".join(f"{name} {event.values[name]:.4g}" for name in names)
                    log(INFO, "round %d/%d  %s", event.round, self.rounds, values)
                case Notice():
                    kind = event.kind if event.client is None else f"client {event.client} {event.kind}"
                    log(WARNING, "round %d: %s: %s", event.round, kind, escape_control_characters(event.text))
                case RolledBack():
                    log(INFO, "continuing after round %d", event.round)


def _check_same_run(folder: Path, scenario: Scenario) -> None:
    """The SuperNodes train the submitted scenario, so it must be the one in the folder."""
    if read_run_id(folder) is None:
        raise ScenarioError(f"out: {folder} is not empty and holds no run; choose another folder")
    previous = read_previous_run(folder)
    if previous.metadata.began_in_earlier_release:
        raise ScenarioError(f"out: an earlier release began the run in {folder}; continue it with `fedsim resume`")
    saved = replace(previous.scenario, rounds=max(scenario.rounds, previous.scenario.rounds))
    lines = list(
        describe_scenario_differences(to_mapping(saved) | {"folder": ""}, to_mapping(scenario) | {"folder": ""})
    )
    if not lines and scenario_hash(saved, previous.inputs) != scenario_hash(scenario):
        lines = ["an input file has changed"]
    if lines:
        text = f"out: {folder} holds another scenario, and only rounds may be added; undo the change, or choose another"
        raise ScenarioError("\n".join([f"{text} folder", *lines]))


def _run_scenario(scenario: Scenario, grid: Grid, context: Context) -> None:
    out = str(context.run_config.get("out", ""))
    sinks = [_FlowerLogSink(scenario.rounds, name_score(scenario.task))]
    if out and any(resolve_path(out).glob("*")):
        _check_same_run(resolve_path(out), scenario)
        with open_existing_run(out, rounds=scenario.rounds, sinks=sinks, flower=grid) as session:
            run = session if isinstance(session, Run) else Run.from_session(session, session.run())
    else:
        run = execute_run(scenario, out=out or None, sinks=sinks, flower=grid)
    log(INFO, "%s: %s, %d rounds, %s", scenario.name, run.status, run.summary["rounds"], run.summary["params_sha256"])
    log(INFO, "results in %s", run.folder.absolute())
