"""User callbacks, which receive the metrics of each round and may stop the run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedsim.core.errors import FedsimError, ScenarioError
from fedsim.plugins.errors import wrap_user_error

Callback = Callable[..., Any]
"""A function f(round, metrics). Returning True stops the run; any other return value is ignored."""


@dataclass
class Callbacks:
    """Calls the user's callbacks with the metrics of each round, and records whether one asked to stop the run.

    Each callback receives one dict with the metrics of the round and those of the latest evaluation. The key
    `evaluated` gives the round of that evaluation.
    """

    # If the model is evaluated in a round, these are called after that round's checkpoint has been saved.
    functions: Sequence[Callback] = ()
    stop_reason: str | None = None
    pending_metrics: dict[int, dict[str, float]] = field(default_factory=dict)
    latest_evaluation: dict[str, float] = field(default_factory=dict)
    last_reported_round: int = -1
    deferred_error: FedsimError | None = None

    @classmethod
    def from_argument(cls, given: Callback | Sequence[Callback]) -> Callbacks:
        """Wrap the `callbacks` argument of `fedsim.run`. Raise ScenarioError unless it is one function or several."""
        functions = [given] if callable(given) else list(given)
        for function in functions:
            if not callable(function):
                raise ScenarioError(f"callbacks: each must be a function f(round, metrics), got {function!r}")
        return cls(functions)

    def __bool__(self) -> bool:
        return bool(self.functions)

    def enqueue_metrics(self, round: int, metrics: Mapping[str, float]) -> None:
        """Queue a round's metrics for the callbacks, unless the round is repeated after a rollback to a checkpoint."""
        if self.functions and round > self.last_reported_round:
            self.pending_metrics[round] = {name: float(value) for name, value in metrics.items()}

    def store_latest_evaluation_metrics(self, round: int, metrics: Mapping[str, float]) -> None:
        """Keep the metrics of the latest model evaluation, to pass them to the user's callback functions.

        The evaluation of the initial model is passed to them as round 0.
        """
        self.latest_evaluation = {"evaluated": float(round)} | {name: float(value) for name, value in metrics.items()}
        if round == 0:
            self.enqueue_metrics(round, {})

    def call_callbacks_and_defer_errors(self) -> None:
        """Call the user's callback functions with the queued round metrics, and postpone any error.

        If a callback fails, its error is stored, and the next call of `dispatch` raises it.
        """
        try:
            self.dispatch()
        except FedsimError as error:
            self.deferred_error = error

    def dispatch(self) -> None:
        """Call the user's callback functions with the metrics of each round that they have not received yet.

        If a callback fails, raise PluginError with its file and line.
        """
        if self.deferred_error is not None:
            raise self.deferred_error
        while self.pending_metrics:
            round = min(self.pending_metrics)
            metrics = self.latest_evaluation | self.pending_metrics.pop(round)
            self.last_reported_round = round
            for function in self.functions:
                name = getattr(function, "__name__", type(function).__name__)
                try:
                    result = function(round, dict(metrics))  # A copy, so that no callback affects the next one.
                except FedsimError:
                    raise
                except Exception as error:
                    raise wrap_user_error(f"round {round}, callback {name}", error) from error
                # Only a real bool counts. A number or a list that a function happens to return does not stop the run.
                if isinstance(result, bool | np.bool_) and result and self.stop_reason is None:
                    self.stop_reason = f"the callback {name} returned True after round {round}"
