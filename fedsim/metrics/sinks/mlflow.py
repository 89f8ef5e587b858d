"""Log runs to MLflow. Needs the package mlflow-skinny or mlflow (the extra `mlflow`)."""

from __future__ import annotations

import json
import logging
import os
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Literal

from fedsim.core.addresses import drop_mask, restore_password
from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import Evaluated, Event, RoundDone, RunEnded, RunStarted
from fedsim.metrics.output_paths import resolve_output_path
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.sinks.tracker_helpers import (
    check_tracker_before_training,
    check_tracker_reachable,
    flatten_settings,
)
from fedsim.system.process_resources import lock_file

log = logging.getLogger(__name__)

_SQLITE = "sqlite:///"
_BATCH_SIZES = {"params": 100, "metrics": 1000}
"""The maximum number of parameters and of metrics that MLflow accepts in one call."""
_MAX_PARAM_LENGTH = 6000
_STATUSES = {"completed": "FINISHED", "stopped": "FINISHED", "interrupted": "KILLED"}
"""MLflow's name for a run's status. Any other status is FAILED."""
_RETRY_S = 10.0
_CLOSING_S = 90.0
"""How long a run that has ended waits for a server to take its last values."""


class _ClientSettings:
    """Sets MLflow's variables while a sink calls it, unless the user has. Nothing else can change these settings."""

    VARIABLES: ClassVar = {
        # MLflow would retry for four minutes in silence.
        "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1",
        "MLFLOW_HTTP_REQUEST_TIMEOUT": "20",
        # It would print the address with its password when the run ends.
        "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
    }

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls = 0
        self._added: dict[str, str] = {}

    def __enter__(self) -> None:
        with self._lock:
            if not self._calls:
                self._added = {name: value for name, value in self.VARIABLES.items() if name not in os.environ}
                os.environ.update(self._added)
            self._calls += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._calls -= 1
            for name in () if self._calls else self._added:
                os.environ.pop(name, None)


_client_settings = _ClientSettings()


@dataclass(frozen=True, kw_only=True)
class Mlflow:
    """The settings for logging a run's metrics to MLflow.

    The MLflow run gets the name of the fedsim run, the scenario's settings as parameters, and the tag `fedsim.run`.
    """

    kind: Literal["mlflow"] = "mlflow"
    experiment: str = "fedsim"
    """The MLflow experiment. It is created if it does not exist."""
    tracking: str | None = None
    """The tracking URI, such as sqlite:///mlflow.db or http://HOST:5000. The default is MLflow's own, which the
    variable MLFLOW_TRACKING_URI sets."""

    def open(self, run_folder: Path) -> Sink:
        """Connect to MLflow and return the sink for one run.

        Raises
        ------
        ScenarioError : MLflow is not installed, or the tracking URI or the experiment cannot be used.
        """
        if find_spec("mlflow") is None:
            raise ScenarioError(
                "metrics.sinks: the sink mlflow needs the package mlflow-skinny (or mlflow): pip install mlflow-skinny"
            )
        tracking = self.tracking and drop_mask(restore_password(self.tracking))
        if tracking is not None and tracking.startswith(_SQLITE):
            tracking = f"{_SQLITE}{resolve_output_path(tracking.removeprefix(_SQLITE), run_folder)}"
        sink = MlflowSink(self.experiment, tracking)
        check_tracker_before_training(sink.connect, run_folder)
        return sink


class MlflowSink(Sink):
    """Logs a run's metrics to MLflow, with the round number as the step.

    A dot in a metric's name becomes a slash: `probe_variance.fedvarp` is logged as `probe_variance/fedvarp`. While
    MLflow is unavailable, the values wait in memory and are sent later.
    """

    interval_s = 1.0
    patience_s = 120.0  # a remote server may be slow

    def __init__(self, experiment: str, tracking: str | None) -> None:
        self._experiment = experiment
        self._tracking = tracking
        self._client: Any = None
        self._experiment_id = self._run_id = ""
        self._started: RunStarted | None = None
        self._status = "failed"  # until the run reports how it ended
        self._pending: dict[str, list[Any]] = {"params": [], "metrics": []}
        self._keys: dict[str, str] = {}
        self._rejected: set[tuple[str, str]] = set()
        self._retry_at = 0.0

    def connect(self) -> None:
        """Connect to MLflow and find or create the MLflow experiment. Raise ScenarioError if that fails."""
        import mlflow

        uri = self._tracking or mlflow.get_tracking_uri()
        if uri.startswith(("http://", "https://")):
            check_tracker_reachable(uri, "start the MLflow server or correct `tracking`")
        try:
            with _client_settings, _create_sqlite_database_if_new(uri):
                client = mlflow.MlflowClient(tracking_uri=uri)
                self._experiment_id = _find_or_create_experiment(client, self._experiment)
        except Exception as error:  # MLflow passes on the errors of every database driver
            reason = hide_passwords(f"{uri}: {_get_first_error_line(error)}")
            raise ScenarioError(f"metrics.sinks: cannot use MLflow at {reason}") from error
        self._client = client

    def write(self, events: Sequence[Event]) -> None:
        """Send the metrics in a batch of events to MLflow. A resumed run continues in its existing MLflow run."""
        from mlflow.entities import Metric

        for event in events:
            if isinstance(event, RunStarted):
                self._started = event
            elif isinstance(event, RoundDone | Evaluated):
                milliseconds = int(1000 * event.wall_time)
                self._pending["metrics"] += [
                    Metric(self._sanitize_key(name.replace(".", "/", 1)), float(value), milliseconds, event.round)
                    for name, value in event.values.items()
                ]
            elif isinstance(event, RunEnded):
                self._status = event.status
        if time.monotonic() >= self._retry_at:
            self._try_to(self._flush)

    def _try_to(self, send: Callable[[], None]) -> bool:
        try:
            with _client_settings:
                send()
        except Exception as error:
            if not self._retry_at:
                log.warning(
                    "MLflow is unavailable (%s); the run continues and fedsim will retry", _get_first_error_line(error)
                )
            self._retry_at = time.monotonic() + _RETRY_S
            return False
        return True

    def close(self) -> None:
        """Send the remaining values and set the status of the MLflow run."""
        deadline = time.monotonic() + _CLOSING_S
        pause_s = 0.5
        # A resumed run whose server has never answered does not wait for it.
        while self._client is not None and time.monotonic() < deadline:
            if self._try_to(self._finish):
                return
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _RETRY_S)
        with _client_settings:
            self._finish()

    def _finish(self) -> None:
        try:
            self._flush()
        finally:
            if self._run_id:
                self._client.set_terminated(self._run_id, _STATUSES.get(self._status, "FAILED"))
                self._client.set_tag(self._run_id, "fedsim.status", self._status)

    def _flush(self) -> None:
        if self._started is None:
            return
        if not self._run_id:
            self._start_run(self._started)
        for kind, pending in self._pending.items():
            while batch := pending[: _BATCH_SIZES[kind]]:
                self._log_batch(kind, batch)
                del pending[: len(batch)]

    def _start_run(self, event: RunStarted) -> None:
        from mlflow.entities import Param

        if self._client is None:
            self.connect()
        existing = self._client.search_runs([self._experiment_id], f"tags.`fedsim.run` = '{event.run}'", max_results=1)
        if existing:
            run = existing[0]
            self._client.update_run(run.info.run_id, status="RUNNING")
        else:
            run = self._client.create_run(self._experiment_id, run_name=event.name, tags={"fedsim.run": event.run})
        self._run_id = run.info.run_id
        params = {
            self._sanitize_key(name): _format_param_value(value) for name, value in flatten_settings(event).items()
        }
        # MLflow's parameters cannot change, so a run that is resumed with more rounds keeps its first `rounds`.
        self._pending["params"] = [Param(key, text) for key, text in params.items() if key not in run.data.params]

    def _log_batch(self, kind: str, batch: Sequence[Any]) -> None:
        """Send a batch of parameters or metrics to MLflow.

        If MLflow rejects the batch, send each key on its own and skip the invalid keys.
        """
        from mlflow.exceptions import MlflowException

        batch = [item for item in batch if (kind, item.key) not in self._rejected]
        try:
            self._client.log_batch(self._run_id, **{kind: batch})
        except MlflowException as error:
            keys = dict.fromkeys(item.key for item in batch)
            if error.error_code != "INVALID_PARAMETER_VALUE" or not keys:
                raise
            if len(keys) > 1:
                for key in keys:
                    self._log_batch(kind, [item for item in batch if item.key == key])
                return
            if self._client.get_run(self._run_id).info.lifecycle_stage != "active":
                raise  # a deleted run gives the same error code, and may be restored
            self._rejected.add((kind, batch[0].key))
            log.warning("MLflow rejects %r, so it is not logged there: %s", batch[0].key, _get_first_error_line(error))

    def _sanitize_key(self, name: str) -> str:
        """Return the MLflow key for a metric or parameter name, with `_` for each character that MLflow forbids.

        Different names get different keys.
        """
        if name not in self._keys:
            key = re.sub(r"[^/\w.\- :]", "_", name)
            while key in self._keys.values():
                key += "_"
            self._keys[name] = key
        return self._keys[name]


@contextmanager
def _create_sqlite_database_if_new(uri: str) -> Iterator[None]:
    """Create MLflow's SQLite database at `uri` if it does not exist, and hold a file lock during the `with` block.

    Do nothing if `uri` does not name an SQLite database.
    """
    if not uri.startswith(_SQLITE):
        yield
        return
    from mlflow import MlflowClient
    from sqlalchemy import make_url

    file = Path(os.path.realpath(str(make_url(uri).database)))
    file.parent.mkdir(parents=True, exist_ok=True)
    with open(file.with_name(f".{file.name}.lock"), "ab") as lock_handle:
        _wait_for_file_lock(lock_handle.fileno())
        if _is_file_missing_or_empty(file):
            # MLflow creates its tables in many transactions, without a lock. A second process, or Ctrl-C, would leave a
            # file that MLflow can never open again. So the tables are created in a temporary file, which is renamed.
            with tempfile.TemporaryDirectory(
                prefix=f".{file.name}-", dir=file.parent, ignore_cleanup_errors=True
            ) as temporary:
                MlflowClient(f"{_SQLITE}{temporary}/new.db").get_experiment_by_name("Default")
                if _is_file_missing_or_empty(file):  # on a file system without locks, another run may have been faster
                    os.replace(f"{temporary}/new.db", file)
        yield


def _is_file_missing_or_empty(file: Path) -> bool:
    return not file.exists() or file.stat().st_size == 0


def _wait_for_file_lock(file: int) -> None:
    while True:
        try:
            lock_file(file)
        except BlockingIOError:
            time.sleep(0.05)
        else:
            return


def _find_or_create_experiment(client: Any, name: str) -> str:
    """Return the id of the MLflow experiment `name`, and create the experiment if it does not exist.

    This is safe when several runs create the same experiment at once.
    """
    from mlflow.exceptions import MlflowException

    experiment = client.get_experiment_by_name(name)
    if experiment is None:
        try:
            return str(client.create_experiment(name))
        except MlflowException:
            experiment = client.get_experiment_by_name(name)
            if experiment is None:
                raise
    if experiment.lifecycle_stage != "active":
        raise ValueError(f"the MLflow experiment {name!r} was deleted; restore it or set another `experiment`")
    return str(experiment.experiment_id)


def _format_param_value(value: Any) -> str:
    return (value if isinstance(value, str) else json.dumps(value, default=str))[:_MAX_PARAM_LENGTH]


def _get_first_error_line(error: Exception) -> str:
    return hide_passwords(next(iter(str(error).strip().splitlines()), type(error).__name__))
