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
    """Calls the user's callbacks once per round, in order. An evaluated round is reported after it has been saved.

    Each callback receives a copy of the round's metrics and of the latest evaluation, whose round is under the key
    `evaluated`. `reason` is set when a callback asks to stop the run.
    """

    functions: Sequence[Callback] = ()
    reason: str | None = None
    queue: dict[int, dict[str, float]] = field(default_factory=dict)
    evaluation: dict[str, float] = field(default_factory=dict)
    last_reported: int = -1
    error: FedsimError | None = None

    @classmethod
    def from_argument(cls, given: Callback | Sequence[Callback]) -> Callbacks:
        """Wrap one function or a sequence of functions. Raise ScenarioError if one of them is not callable."""
        functions = [given] if callable(given) else list(given)
        for one in functions:
            if not callable(one):
                raise ScenarioError(f"callbacks: each must be a function f(round, metrics), got {one!r}")
        return cls(functions)

    def __bool__(self) -> bool:
        return bool(self.functions)

    def enqueue(self, round: int, metrics: Mapping[str, float]) -> None:
        """Queue a round's metrics for `dispatch`. A round that is repeated after a rollback is not reported twice."""
        if self.functions and round > self.last_reported:
            self.queue[round] = {name: float(value) for name, value in metrics.items()}

    def store_evaluation(self, round: int, metrics: Mapping[str, float]) -> None:
        """Store the results of an evaluation. The evaluation of the initial model is queued as round 0."""
        self.evaluation = {"evaluated": float(round)} | {name: float(value) for name, value in metrics.items()}
        if round == 0:
            self.enqueue(round, {})

    def dispatch_early(self) -> None:
        """Call the callbacks now, to learn whether the run stops. An error is held back until the next `dispatch`."""
        try:
            self.dispatch()
        except FedsimError as error:
            self.error = error

    def dispatch(self) -> None:
        """Call the callbacks for every queued round. If one raises, raise PluginError with its file and line."""
        if self.error is not None:
            raise self.error
        while self.queue:
            round = min(self.queue)
            metrics = self.evaluation | self.queue.pop(round)
            self.last_reported = round
            for one in self.functions:
                name = getattr(one, "__name__", type(one).__name__)
                try:
                    answer = one(round, dict(metrics))  # A copy, so that no callback affects the next one.
                except FedsimError:
                    raise
                except Exception as error:
                    raise wrap_user_error(f"round {round}, callback {name}", error) from error
                # Only a real bool counts. A number or a list that a function happens to return does not stop the run.
                if isinstance(answer, bool | np.bool_) and answer and self.reason is None:
                    self.reason = f"the callback {name} returned True after round {round}"
