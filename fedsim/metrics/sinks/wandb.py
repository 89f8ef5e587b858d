"""Log runs to Weights & Biases. Needs the package wandb (the extra `wandb`)."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlsplit

from fedsim.core.errors import ScenarioError
from fedsim.metrics.events import Evaluated, Event, RoundDone, RunEnded, RunStarted
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.sinks.tracker_helpers import (
    check_tracker_before_training,
    check_tracker_reachable,
    flatten_settings,
)

_EXIT_CODES = {"completed": 0, "stopped": 0, "interrupted": 255}
"""W&B derives the state of a run from an exit code; its own code for Ctrl-C is 255. Any other status gives 1."""


@dataclass(frozen=True, kw_only=True)
class Wandb:
    """The settings for logging a run's metrics to Weights & Biases (W&B).

    The W&B run gets the id and name of the fedsim run, and the scenario's settings as its config, as in `client/lr`.
    """

    kind: Literal["wandb"] = "wandb"
    project: str = "fedsim"
    """The W&B project."""
    mode: Literal["online", "offline"] | None = None
    """`offline` needs no network or account, and saves the data in the run folder for `wandb sync`. The default is
    W&B's own: the variable WANDB_MODE, or else online."""

    def open(self, run_folder: Path) -> Sink:
        """Return a sink that logs one run's metrics to Weights & Biases.

        Raises
        ------
        ScenarioError : wandb is not installed, or the mode is online and there is no API key or no connection.
        """
        if find_spec("wandb") is None:
            raise ScenarioError("metrics.sinks: the sink wandb needs the package wandb: pip install wandb")
        if self.mode != "offline":
            check_tracker_before_training(self._check_online, run_folder)
        return WandbSink(run_folder, self.project, self.mode)

    def _check_online(self) -> None:
        import wandb

        try:
            settings = wandb.setup().settings
        except Exception as error:  # an invalid WANDB_ variable, for example
            raise ScenarioError(f"metrics.sinks: wandb cannot start: {' '.join(str(error).split())}") from error
        if (self.mode or settings.mode) in ("offline", "dryrun", "disabled"):
            return
        offline = "or use {kind: wandb, mode: offline}"
        anonymous = getattr(settings, "anonymous", None) in ("allow", "must")
        if not (settings.api_key or settings.identity_token_file or anonymous or _has_logged_in(settings.base_url)):
            raise ScenarioError(f"metrics.sinks: wandb has no API key; run `wandb login`, set WANDB_API_KEY, {offline}")
        if not (settings.https_proxy or settings.http_proxy):  # only wandb's client knows these two
            check_tracker_reachable(settings.base_url, f"check the network, {offline}")


class WandbSink(Sink):
    """Logs a run's metrics to Weights & Biases, with the round number as the step.

    A dot in a metric's name becomes a slash: `probe_variance.fedvarp` is logged as `probe_variance/fedvarp`.
    """

    interval_s = 1.0
    patience_s = 120.0  # finishing a run uploads its remaining data

    def __init__(self, folder: Path, project: str, mode: Literal["online", "offline"] | None) -> None:
        self._folder = folder
        self._project = project
        self._mode = mode
        self._run: Any = None
        self._exit_code = 1  # until the run reports how it ended

    def write(self, events: Sequence[Event]) -> None:
        """Log the metrics in a batch of events to W&B. Rounds that are repeated after a rollback are logged again."""
        for event in events:
            if isinstance(event, RunStarted):
                self._start_run(event)
            elif isinstance(event, RoundDone | Evaluated) and self._run is not None:
                values = {name.replace(".", "/", 1): value for name, value in event.values.items()}
                self._run.log({"round": event.round, **values})
            elif isinstance(event, RunEnded) and self._run is not None:
                self._run.summary["status"] = event.status
                self._exit_code = _EXIT_CODES.get(event.status, 1)

    def _start_run(self, event: RunStarted) -> None:
        import wandb

        # W&B reads a period as a step into a nested value, so its filters cannot find a name that has one.
        config = {key.replace(".", "/"): value for key, value in flatten_settings(event).items()}
        self._run = wandb.init(
            project=self._project,
            id=event.run,
            name=event.name,
            group=self._folder.parent.name,
            config={**config, "scenario": hide_passwords(event.scenario)},
            allow_val_change=True,  # a resumed run may have more rounds
            dir=str(self._folder.absolute()),  # the service of wandb keeps the working directory of its first run
            mode=self._mode,
            resume="allow",
            reinit="create_new",  # a study has several runs open in one process
            # W&B's metadata hold the command line, and its saved code the edits of a scenario. Both may have secrets.
            settings=wandb.Settings(silent=True, console="off", x_disable_meta=True, save_code=False),
        )
        self._run.define_metric("*", step_metric="round")

    def close(self) -> None:
        """Finish the W&B run with an exit code that matches the run's status."""
        if self._run is not None:
            self._run.finish(exit_code=self._exit_code)
            self._run = None


def _has_logged_in(base_url: str) -> bool:
    """Return whether the user has run `wandb login` for the Weights & Biases server.

    This only looks for the server in .netrc, where the API key is saved. wandb validates the key later.
    """
    try:
        text = Path(os.environ.get("NETRC") or "~/.netrc").expanduser().read_text(errors="replace")
    except OSError:
        return False
    return "wandb" in text or str(urlsplit(base_url).hostname) in text
