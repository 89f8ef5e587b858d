"""What the caller of a run wants to be told after each round: functions that look on, and may end the run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedsim.core.errors import FedsimError, ScenarioError
from fedsim.plugins.errors import failed

Callback = Callable[..., Any]
"""f(round, metrics): True ends the run, whatever else it returns does not."""


@dataclass
class Callbacks:
    """Functions that are told of every round once, in order: of an evaluated one when it is recorded and saved.

    They are given numbers of their own, no part of a run's state: those of the round, and of the last evaluation,
    with its round as `evaluated`. `reason` is why the run should end.
    """

    functions: Sequence[Callback] = ()
    reason: str | None = None
    waiting: dict[int, dict[str, float]] = field(default_factory=dict)
    evaluation: dict[str, float] = field(default_factory=dict)
    told: int = -1
    error: FedsimError | None = None

    @classmethod
    def of(cls, given: Callback | Sequence[Callback]) -> Callbacks:
        """Return one function, or several, as callbacks. Raises ScenarioError for what cannot be called."""
        functions = [given] if callable(given) else list(given)
        for one in functions:
            if not callable(one):
                raise ScenarioError(f"callbacks: give functions f(round, metrics), got {one!r}")
        return cls(functions)

    def __bool__(self) -> bool:
        return bool(self.functions)

    def await_turn(self, round: int, metrics: Mapping[str, float]) -> None:
        """Keep a round until `tell`. One that a run comes to again, after it went back, is not told twice."""
        if self.functions and round > self.told:
            self.waiting[round] = {name: float(value) for name, value in metrics.items()}

    def evaluated(self, round: int, metrics: Mapping[str, float]) -> None:
        """Keep what an evaluation found, of the round that waits or of the initial model."""
        self.evaluation = {"evaluated": float(round)} | {name: float(value) for name, value in metrics.items()}
        if round == 0:
            self.await_turn(round, {})

    def ask(self) -> None:
        """Call the functions with what waits, to know whether the run ends; what one raises waits for `tell`."""
        try:
            self.tell()
        except FedsimError as error:
            self.error = error

    def tell(self) -> None:
        """Call the functions with what waits. Raises ForeignError with the file and line of one that raises."""
        if self.error is not None:
            raise self.error
        while self.waiting:
            round = min(self.waiting)
            metrics = self.evaluation | self.waiting.pop(round)
            self.told = round
            for one in self.functions:
                name = getattr(one, "__name__", type(one).__name__)
                try:
                    answer = one(round, dict(metrics))  # a copy for each: none can edit what the next one hears
                except FedsimError:
                    raise
                except Exception as error:
                    raise failed(f"round {round}, callback {name}", error) from error
                # only a true bool: a number or a list that a function happens to return ends nothing
                if isinstance(answer, bool | np.bool_) and answer and self.reason is None:
                    self.reason = f"the callback {name} said so after round {round}"
