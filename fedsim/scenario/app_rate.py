"""Make the learning rate in a Flower app's options the scenario's `client.lr`, so that one key sets and tunes it."""

from __future__ import annotations

from dataclasses import replace

from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.flower_project import find_learning_rate_option, read_flower_project
from fedsim.scenario.changes import is_overridden
from fedsim.scenario.raw_scenario import RawScenario, build_error_at_location
from fedsim.scenario.yaml_tree import find_yaml_node_at_path

_LR = ("client", "lr")


def adopt_app_rate(client: LocalTrainingConfig, folder: str, raw: RawScenario) -> LocalTrainingConfig:
    """Return the section with the rate in `lr` alone. The app's own value is the default."""
    if client.app is None or "lr" in client.train_config or raw.tree is None:
        return client
    options = {**read_flower_project(resolve_path(client.app, folder)).options, **client.run_config}
    if (name := find_learning_rate_option(options)) is None:
        return client
    others = {key: value for key, value in client.run_config.items() if key != name}
    written = find_yaml_node_at_path(raw.tree, _LR)
    # If both keys are written, an override decides between them.
    is_lr_set = is_overridden(_LR, raw.history.overridden)
    is_tied = is_lr_set == is_overridden(("client", "run_config", name), raw.history.overridden)
    if written is not None and (name not in client.run_config or (is_lr_set and not is_tied)):
        return replace(client, run_config=others)
    if written is not None and is_tied and client.lr != options[name]:
        text = f"client.run_config.{name} also sets the app's learning rate; remove one of them"
        raise ScenarioError([build_error_at_location(written.location, "client.lr", text)])
    return replace(client, lr=float(options[name]), run_config=others)
