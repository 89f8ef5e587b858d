"""The `metrics:` section of a scenario: the results database and other destinations (sinks) for metrics."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Annotated, Any

from fedsim.core.config.catalog import discover_config_classes
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.errors import ScenarioError
from fedsim.metrics import sinks
from fedsim.plugins.errors import running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef


@cache
def discover_sink_configs() -> dict[str, type[Any]]:
    """Return the config classes of the built-in sinks, which are destinations for metrics such as TensorBoard.

    Returns
    -------
    The classes by the name that selects them as `kind` in `metrics.sinks`.

    Examples
    --------
    >>> "tensorboard" in discover_sink_configs()
    True
    """
    return discover_config_classes(sinks.__name__, sinks.__path__, "kind")


def _build_sink_plugin_config(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class for a custom sink in `metrics.sinks`."""
    target = plugin_ref.target
    if not callable(target) or not (
        callable(getattr(target, "open", None)) or callable(getattr(target, "write", None))
    ):
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    options, named = read_plugin_options(extension_point, plugin_ref, without=("run_folder",))

    def open_sink(self: Any, run_folder: Path) -> Any:
        from fedsim.metrics.sinks.base import wrap_as_sink

        with running_user_code(str(plugin_ref.text)):
            sink = target(**dict.fromkeys(named, run_folder), **self.options())
            return wrap_as_sink(sink.open(run_folder) if hasattr(sink, "open") else sink)

    return build_plugin_config(
        extension_point, plugin_ref, "kind", SinkConfig, options=options, methods={"open": open_sink}
    )


@dataclass(frozen=True, kw_only=True)
class SinkConfig:
    """The base class of the config classes that fedsim generates for custom sinks (destinations for metrics)."""


EXTENSION_POINT = ExtensionPoint(
    "fedsim.sinks",
    "a sink: a class derived from fedsim.metrics.sinks.base.Sink, with write(events)",
    _build_sink_plugin_config,
)
AnySink = Annotated[Any, OneOf("kind", discover_sink_configs, EXTENSION_POINT)]


@dataclass(frozen=True, kw_only=True)
class MetricsConfig:
    """Where metrics are recorded in addition to rounds.csv and summary.json. These settings do not affect training.

    Examples
    --------
    In a scenario: `metrics: {store: runs/lab.db, sinks: [{kind: tensorboard}]}`
    """

    store: str | None = None
    """The results database: a file (`runs/fedsim.db`, `sqlite:///...`) or `postgresql://...`. The default is
    `fedsim.db` next to the run folder.
    """
    service: str | None = None
    """URL of a `fedsim serve` service that also receives the events, for example `http://lab:8080`."""
    token_env: str | None = None
    """Name of the environment variable that holds the service's token. The token is never written to a file."""
    sinks: tuple[AnySink, ...] = ()
    """Additional destinations for metrics, such as experiment trackers. Example: `[{kind: tensorboard}]`."""
    defined_in: tuple[str, ...] | None = None
    """Further plugins, such as `./mine.py:Mine`, whose files register metrics with a function `of`. The run measures
    these metrics too. A study sets this key, so that all its entries measure the same metrics."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Validate the scenario's `metrics` section, and yield a (key, error message) pair for each invalid setting.

        The addresses of the database and of the `fedsim serve` service must be valid. The key `token_env`, which names
        the environment variable with the service's access token, is allowed only if a service is set.
        """
        if self.store is not None:
            from fedsim.metrics.database_address import parse_store_address

            try:
                parse_store_address(self.store)
            except ScenarioError as error:
                yield "store", str(error).removeprefix("metrics.store: ")
        if self.service is not None:
            from fedsim.metrics.service_client import parse_service_url

            try:
                parse_service_url(self.service)
            except ScenarioError as error:
                yield "service", str(error).removeprefix("metrics.service: ")
        elif self.token_env is not None:
            yield "token_env", "has no effect without `service`; set `service` or remove this key"
