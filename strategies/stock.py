"""Run one of Flower's built-in strategies unchanged: FedAdam, FedYogi, FedProx, Krum, Bulyan, FedMedian, QFedAvg, ...

These strategies use Flower's standard messages: the server sends `arrays` and `config`, and a client returns `arrays`
and `num-examples`. They need one client per node, so set `engine.nodes` to the number of clients. If only the data
determines that number, as in a natural partition without `clients`, leave `engine.nodes` out. The participation process
decides which nodes the strategy sees in a round. A round with fewer nodes than the strategy requires is empty. The
strategy's random draws come from generators that are seeded for each round.

fedsim runs 16 of Flower's 18 strategies, including their client-side parts. FedProx's `proximal_mu` enters the local
objective like `client.proximal_mu`. The differential privacy wrappers with client-side clipping use Flower's own
clipping function. A wrapper holds another strategy, `inner`, which is FedAvg by default. FedXgbBagging and FedXgbCyclic
are rejected, because they aggregate XGBoost trees.

A Flower strategy receives every client's model on the server and keeps its state internally, so it cannot be
checkpointed. After an interruption, `fedsim resume` repeats the run from the start, with bitwise identical results.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from fedsim.core import Strategy

Option = bool | int | float | str

USUAL_NAMES = {
    "fedmedian": "FedMedian",
    "fedtrimmedavg": "FedTrimmedAvg",
    "qfedavg": "QFedAvg",
    "qffl": "QFedAvg",
}
"""The Flower classes of methods that are only available through `stock`, by their usual names."""


@dataclass(frozen=True, kw_only=True)
class WrappedFlowerStrategy:
    """The Flower strategy inside a wrapper strategy, such as Flower's wrappers for differential privacy."""

    flower: str = "FedAvg"
    """Class name in `flwr.serverapp.strategy`."""
    options: Mapping[str, Option] = field(default_factory=dict)
    """Keyword arguments of that class."""


@dataclass(frozen=True, kw_only=True)
class StockFlowerStrategy(Strategy):
    """One of Flower's built-in strategies, unchanged, with one client per node (`flower: FedAdam`, `Krum`, ...).

    >>> list(StockFlowerStrategy(flower="fed adam").find_problems())[0][0]
    'flower'
    """

    resumable: ClassVar[bool] = False
    has_one_client_per_node: ClassVar[bool] = True
    needs: ClassVar[tuple[str, ...]] = ("rounds", "own_engine")
    lacks: ClassVar[Mapping[str, str]] = {
        "single_rule": "runs a built-in Flower strategy instead",
        "linear_aggregation": "runs a built-in Flower strategy, whose weights are unknown",
        "updates": "runs a built-in Flower strategy, which needs whole models",
        "client_state": "runs a built-in Flower strategy, whose clients keep no state",
        "saved_state": "runs a built-in Flower strategy, whose state cannot be saved",
    }

    paper_name: ClassVar[str] = "Flower"
    paper_symbols: ClassVar[dict[str, str]] = {"flower": ""}

    name: Literal["stock"] = "stock"
    flower: str
    """Class name in `flwr.serverapp.strategy`, e.g. FedAdam or Krum."""
    options: Mapping[str, Option] = field(default_factory=dict)
    """Keyword arguments of that class, e.g. {eta: 0.1}."""
    inner: WrappedFlowerStrategy | None = None
    """The strategy inside a wrapper (one of the four DifferentialPrivacy classes). The default is FedAvg."""

    @staticmethod
    def suggest_usage(name: str) -> str | None:
        """Return a hint for a user who wrote a Flower strategy's name, such as `FedMedian`, as a fedsim strategy name.

        The hint shows how to select that Flower strategy. Return None for any other name.
        """
        flower = USUAL_NAMES.get(re.sub(r"[-_ ]", "", name.lower()))
        return flower and f"use Flower's implementation: {{name: stock, flower: {flower}}}"

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option name, error message) for each option that a built-in Flower strategy does not accept.

        fedsim's option `weights` is rejected too, because Flower's strategies weight the clients themselves.
        """
        if not re.fullmatch(r"[A-Z]\w*", self.flower):
            yield "flower", f"must be the name of a class in flwr.serverapp.strategy, got '{self.flower}'"
        else:
            from fedsim.strategies.flower import builtin  # import Flower only if a scenario needs it

            yield from builtin.find_strategy_problems(self)
        if self.weights != "uniform":
            yield (
                "weights",
                "is not supported, because Flower's strategies weight the clients themselves; remove this key",
            )

    @property
    def wrapped_strategy_or_fedavg(self) -> WrappedFlowerStrategy:
        """The strategy that a Flower wrapper, such as one for differential privacy, wraps. The default is FedAvg."""
        return self.inner or WrappedFlowerStrategy()

    @property
    def proximal_mu(self) -> float | None:
        """The proximal coefficient mu that Flower's FedProx sends to the clients, or None for other strategies.

        FedProx may also be inside a wrapper strategy, such as one for differential privacy.
        """
        for part in (self, self.inner):
            if part is not None and part.flower == "FedProx":
                return float(part.options.get("proximal_mu", 0.0))
        return None
