"""Helpers for logging to experiment trackers such as MLflow and Weights & Biases."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import ROUNDS_FILE
from fedsim.metrics.events import RunStarted
from fedsim.metrics.passwords import hide_passwords

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 10.0


def check_tracker_before_training(check: Callable[[], object], run_folder: Path) -> None:
    """Check before training that an experiment tracker, such as MLflow, or a database is usable.

    The callback `check` performs the test, and raises ScenarioError on failure. A failure stops a new run. A resumed
    run only logs a warning, because a tracker that no longer exists must not prevent the run from continuing.
    """
    try:
        check()
    except ScenarioError as error:
        if not (run_folder / ROUNDS_FILE).exists():
            raise
        log.warning("%s (the resumed run continues)", error)


def check_tracker_reachable(url: str, remedy: str) -> None:
    """Raise ScenarioError if the server of an experiment tracker, such as MLflow, does not answer at `url`.

    This check fails quickly, whereas the tracker's own library would retry for minutes.
    """
    import requests  # both trackers use it, so the same proxy settings apply

    try:
        requests.head(url, timeout=CONNECT_TIMEOUT_S)
    except requests.exceptions.SSLError:
        return  # a server answered, and the tracker may have its own certificate settings
    except requests.RequestException as error:
        reason = type(error).__name__
        raise ScenarioError(f"metrics.sinks: cannot reach {hide_passwords(url)} ({reason}); {remedy}") from error


def flatten_settings(event: RunStarted) -> dict[str, Any]:
    """Return a run's settings as a flat dict with dotted keys, such as `client.lr`.

    The keys are those that `--set` accepts. The additional key `strategy` holds the strategy's name.

    >>> text = "client: {lr: 0.1}"
    >>> flatten_settings(
    ...     RunStarted(run="a", name="a", strategy="fedavg", seed=1, num_clients=2, rounds=3, scenario=text)
    ... )
    {'client.lr': 0.1, 'strategy': 'fedavg', 'seed': 1, 'rounds': 3}
    """
    import yaml

    try:
        scenario = yaml.safe_load(hide_passwords(event.scenario))
    except yaml.YAMLError:  # an event from user code may carry any text
        scenario = None
    settings = dict(_flatten_to_dotted_keys(scenario, "")) if isinstance(scenario, Mapping) else {}
    return {**settings, "strategy": event.strategy, "seed": event.seed, "rounds": event.rounds}


def _flatten_to_dotted_keys(section: Mapping[Any, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for key, value in section.items():
        if isinstance(value, Mapping):
            yield from _flatten_to_dotted_keys(value, f"{prefix}{key}.")
        elif value is not None:
            yield f"{prefix}{key}", value
