"""User callbacks, which receive the metrics of each round and may stop the run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedsim.core.errors import FedsimError, ScenarioError
from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.plugins.errors import wrap_user_error

Callback = Callable[..., Any]
"""A function f(round, metrics). Returning True stops the run; any other return value is ignored."""


@dataclass
class Callbacks(RoundFeature):
    """Calls the user's callbacks with the metrics of each round, and records whether one asked to stop the run.

    Each callback receives one dict with the metrics of the round and those of the latest evaluation. The key
    `evaluated` gives the round of that evaluation.
    """

    awaits_evaluations = True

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

    def restore(self, state: RunState[Any]) -> None:
        self.pending_metrics.clear()

    def after_step(self, record: AnyRecord) -> None:
        if record.number > self.last_reported_round:  # A rollback repeats rounds.
            self.pending_metrics[record.number] = {name: float(value) for name, value in record.values.items()}
        if record.is_evaluated:
            return
        # The last round is always evaluated, so we must know now whether a callback stops the run.
        try:
            self.dispatch()
        except FedsimError as error:
            self.deferred_error = error  # It is raised after saving, so that the round is not lost.
        record.is_evaluated = self.stop_reason is not None

    def after_evaluation(self, round: int, values: dict[str, float]) -> None:
        self.latest_evaluation = {"evaluated": float(round)} | {name: float(value) for name, value in values.items()}
        if round == 0 and self.last_reported_round < 0:
            self.pending_metrics[0] = {}

    def between_rounds(self) -> tuple[str, str] | None:
        self.dispatch()
        return None if self.stop_reason is None else ("stopped", self.stop_reason)

    def dispatch(self) -> None:
        """Pass on the pending rounds. Raise PluginError, with the file and line, if a callback fails."""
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
