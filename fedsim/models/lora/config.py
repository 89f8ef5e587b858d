"""The options of LoRA fine-tuning, which a scenario sets under `model.lora`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le, Lt

from fedsim.core.contracts import Ids
from fedsim.models.lora.methods import LoraMethod, get_catalog
from fedsim.models.lora.methods.base import CombiningMethod

Rank = Annotated[int, Ge(1)]


@dataclass(frozen=True, kw_only=True)
class TwoLevelRanks:
    """Two LoRA ranks: the first `share` of the clients have the rank `high`, and the others have `low`."""

    law: Literal["two_level"] = "two_level"
    """The only law of ranks."""
    share: Annotated[float, Ge(0), Le(1)] = 0.5
    """The fraction of the clients that have the high rank. It is rounded to whole clients."""
    high: Rank
    """The rank of the clients with the lowest ids."""
    low: Rank
    """The rank of the others."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if `low` exceeds `high`."""
        if self.low > self.high:
            yield "low", f"must not exceed high ({self.high}), got {self.low}"


@dataclass(frozen=True, kw_only=True)
class Lora:
    """The options of LoRA fine-tuning, which trains low-rank adapters and freezes the rest of the model.

    A target layer with the pretrained weight W0 uses W0 + (alpha / rank) B A. The factor B starts at zero. The factor A
    is drawn once from the run's seed, and is the same for all clients.

    Attributes
    ----------
    rank, alpha, dropout : the rank, the scale and the input dropout of each adapter.
    targets : the linear layers that get an adapter.
    method : the federated variant of LoRA.
    train : the modules that are trained in full.
    client_ranks : lower ranks for some clients.
    init : how A starts.

    Examples
    --------
    >>> Lora(rank=4, alpha=8, targets=("query", "value"), method="fedex").scale
    2.0
    """

    rank: Annotated[int, Ge(1)] = 8
    """The rank of each adapter B A: the factor B has this many columns, and the factor A this many rows."""
    alpha: Annotated[float, Gt(0)] = 8.0
    """The LoRA scaling parameter. Each adapter's output is multiplied by alpha / rank."""
    targets: tuple[str, ...] | Literal["all-linear"] | None = None
    """The linear layers that get an adapter. `query` matches every layer whose name is or ends in `.query`.
    `all-linear` selects all linear layers except the head. The default is peft's choice for a Hugging Face model."""
    method: Literal["fedit", "ffa", "rolora", "fedex", "fedsa", "hetlora", "flexlora", "flora"] = "fedit"
    """The federated variant of LoRA, for adapters with the factors B and A. `fedit` trains and aggregates both factors.
    `ffa` freezes A. `rolora` trains B in odd rounds and A in even rounds. `fedex` adds the aggregation error to the
    pretrained weights. `fedsa` aggregates A, and each client keeps its own B. `hetlora` averages the factors by the
    norms of their products, `flexlora` decomposes the mean of the products, and `flora` adds it to the pretrained
    weights."""
    dropout: Annotated[float, Ge(0), Lt(1)] = 0.0
    """The dropout probability for the inputs of the adapters."""
    train: tuple[str, ...] = ()
    """Modules that train in full beside the adapters, such as a new head. Names are matched as in `targets`."""
    client_ranks: tuple[Rank, ...] | TwoLevelRanks | None = None
    """Each client's rank, at most `rank`: a list with one entry per client, or `{law: two_level, share, high, low}`. A
    client receives, trains and sends only that many components. The scale is alpha / `rank` for all."""
    init: Literal["random", "identity"] = "random"
    """How the factor A starts: drawn from the seed, or as the first rows of the identity matrix, which suits tests."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for an empty list of targets, or ranks that cannot be used."""
        if self.targets == ():
            yield "targets", "name at least one linear layer, or write `targets: all-linear`"
        if (highest := max(self._listed_ranks, default=0)) > self.rank:
            yield "client_ranks", f"must not exceed `rank`, which is {self.rank}, got {highest}"
        if self.client_ranks is not None and not self.method_implementation.allows_client_ranks:
            names = ", ".join(name for name, method in get_catalog().items() if method.allows_client_ranks)
            yield "client_ranks", f"{self.method} needs one rank for all clients; remove this key, or use {names}"

    def check_number_of_ranks(self, num_clients: int) -> Iterator[str]:
        """Yield an error message if `client_ranks` is a list of the wrong length."""
        if isinstance(self.client_ranks, tuple | list) and len(self.client_ranks) != num_clients:
            yield f"give one rank for each of the {num_clients} clients, got {len(self.client_ranks)}"

    def get_client_ranks(self, clients: Ids, num_clients: int) -> Ids:
        """Return the ranks of some of the `num_clients` clients."""
        ranks = self.client_ranks
        if isinstance(ranks, TwoLevelRanks):
            return np.where(clients < round(ranks.share * num_clients), ranks.high, ranks.low)
        return np.full(len(clients), self.rank) if ranks is None else np.array(ranks)[clients]

    @property
    def needs(self) -> tuple[str, ...]:
        """What the ranks, and a method that combines the factors itself, require of the run."""
        method = self.method_implementation
        on_server = ("rounds", "linear_aggregation") if isinstance(method, CombiningMethod) else ()
        return (*on_server, "gradients") if self.has_lower_ranks or method.restarts else on_server

    @property
    def has_lower_ranks(self) -> bool:
        """Whether a client may have a lower rank than the server."""
        return min(self._listed_ranks, default=self.rank) < self.rank

    @property
    def _listed_ranks(self) -> tuple[int, ...]:
        ranks = self.client_ranks
        return (ranks.high, ranks.low) if isinstance(ranks, TwoLevelRanks) else tuple(ranks or ())

    @property
    def scale(self) -> float:
        """The number by which each adapter's output is multiplied: alpha / rank."""
        return self.alpha / self.rank

    @property
    def method_implementation(self) -> LoraMethod:
        """The object that implements the federated LoRA variant named in `method`."""
        return get_catalog()[self.method]()

    @property
    def updates_base_weights(self) -> bool:
        """Whether the server also changes the pretrained weights, as in FedEx-LoRA.

        If so, the LoRA adapter alone does not describe the trained model.
        """
        return self.method_implementation.updates_base_weights


def find_lora(model: object) -> Lora | None:
    """Return the LoRA options of a model config, or None if it has none.

    The constructor of a user's module may have its own argument named `lora`. That argument is not fedsim's LoRA
    setting, and is not returned.

    Parameters
    ----------
    model : a model config, such as `scenario.model`.

    Examples
    --------
    >>> from fedsim.models.mlp import Mlp
    >>> find_lora(Mlp()) is None
    True
    """
    value = getattr(model, "lora", None)
    return value if isinstance(value, Lora) else None
