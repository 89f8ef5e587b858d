"""The learning rate and the clients' weights of a stored run with a Flower app."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from fedsim.core.config.input_files import resolve_path
from fedsim.core.flower_project import find_learning_rate_option, read_flower_project
from fedsim.scenario.migrations.stored_run import StoredRun


def keep_app_training(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.13, the app's own rate won over `client.lr`, and the scenario's data gave the clients' sizes."""
    client = scenario.get("client") or {}
    if not client.get("app"):
        return
    if scenario["strategy"].get("weights") == "examples":
        client.setdefault("sizes", "data")
    if "lr" in (client.get("train_config") or {}):
        return
    options = client.get("run_config") or {}
    # A run whose app is gone cannot continue.
    recorded = [path.parent for path in stored.find_inputs("client.app") if path.name == "pyproject.toml"]
    for folder in (*recorded, resolve_path(client["app"], scenario["folder"])):
        with suppress(ValueError):
            options = {**read_flower_project(folder).options, **options}
            break
    if name := find_learning_rate_option(options):
        client["lr"] = float(options[name])
        (client.get("run_config") or {}).pop(name, None)
