"""Run any scenario as a Flower app with `flwr run`, in Flower's simulation or on SuperNodes over a network.

The ServerApp executes a complete fedsim run, with its folder, database and checkpoints, and reaches its nodes through
Flower's grid. Each ClientApp is one node: the SuperNode with `partition-id=K` holds the clients of node K. It builds
its data from the scenario, so no training data is transferred.
"""

from __future__ import annotations

import shlex
from functools import lru_cache
from logging import INFO
from pathlib import Path

from flwr.app import Context
from flwr.clientapp import ClientApp
from flwr.common.logger import log
from flwr.serverapp import Grid, ServerApp

from fedsim.backends.flower.client_app import NodeClientApp
from fedsim.backends.host import Host
from fedsim.core import ScenarioError
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.run.run import execute_run
from fedsim.scenario import Scenario, load


def create_apps(folder: Path) -> tuple[ServerApp, ClientApp]:
    """Create the Flower ServerApp and ClientApp that run a fedsim scenario under `flwr run`.

    Select the run with `--run-config 'scenario="FILE" set="strategy.beta=0.3 seed=2" out="DIR"'`. A relative scenario
    path is looked up in the working directory, and then in `folder`, where the app is installed.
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
    nodes = load(path, options).engine.nodes
    return load(path, [*options, "engine={kind: flower, nodes: " + ("null" if nodes is None else str(nodes)) + "}"])


@lru_cache(maxsize=1)
def _load_experiment(folder: Path, name: str, overrides: str) -> Experiment:
    return build_experiment(_load_scenario(folder, name, overrides))


@lru_cache(maxsize=1)
def _create_training_host(folder: Path, name: str, overrides: str) -> Host:
    experiment = _load_experiment(folder, name, overrides)
    return Host(experiment.build_host_plan(), experiment.data, range(experiment.num_nodes))


def _run_scenario(scenario: Scenario, grid: Grid, context: Context) -> None:
    run = execute_run(scenario, out=str(context.run_config.get("out", "")) or None, flower=grid)
    log(INFO, "%s: %s, %d rounds, %s", scenario.name, run.status, run.summary["rounds"], run.summary["params_sha256"])
    log(INFO, "results in %s", run.folder.absolute())
