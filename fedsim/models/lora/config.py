"""The options of `model.lora`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge, Gt, Lt

from fedsim.models.lora.methods import LoraMethod, catalogue


@dataclass(frozen=True, kw_only=True)
class Lora:
    """Low-rank adapters. A target layer computes with W0 + (alpha / rank) B A, and the rest of the model is frozen.

    B starts at zero. A is drawn once from the run's seed, and is the same for all clients.
    """

    rank: Annotated[int, Ge(1)] = 8
    """The rank r of the factors: B has r columns, and A has r rows."""
    alpha: Annotated[float, Gt(0)] = 8.0
    """The product B A is scaled by alpha / rank."""
    targets: tuple[str, ...] | Literal["all-linear"] | None = None
    """The linear layers that get an adapter. `query` matches every layer whose name is or ends in `.query`.
    `all-linear` selects all linear layers except the head. The default is peft's choice for a Hugging Face model."""
    method: Literal["fedit", "ffa", "rolora", "fedex", "fedsa"] = "fedit"
    """fedit trains and aggregates both factors. ffa freezes A. rolora trains B in odd rounds and A in even rounds.
    fedex adds the aggregation error to the base. fedsa aggregates A, and each client keeps its own B."""
    dropout: Annotated[float, Ge(0), Lt(1)] = 0.0
    """The dropout probability for the inputs of the adapters."""
    train: tuple[str, ...] = ()
    """Modules that train in full beside the adapters, such as a new head. Names are matched as in `targets`."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for invalid options."""
        if self.targets == ():
            yield "targets", "name at least one linear layer, or write `targets: all-linear`"

    @property
    def scale(self) -> float:
        """The factor s = alpha / rank."""
        return self.alpha / self.rank

    @property
    def variant(self) -> LoraMethod:
        """The implementation of `method`."""
        return catalogue()[self.method]()

    @property
    def moves_base(self) -> bool:
        """Whether the server changes the frozen base weights, so that the adapter alone is not the trained model."""
        return self.variant.moves_base


def find_lora(model: object) -> Lora | None:
    """Return the LoRA options of a model config, or None if it has none.

    A custom module may have a parameter `lora` of its own. That value belongs to the module and is not returned.
    """
    found = getattr(model, "lora", None)
    return found if isinstance(found, Lora) else None
