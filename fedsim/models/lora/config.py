"""The options of LoRA fine-tuning, which a scenario sets under `model.lora`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge, Gt, Lt

from fedsim.models.lora.methods import LoraMethod, get_catalog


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
    method: Literal["fedit", "ffa", "rolora", "fedex", "fedsa"] = "fedit"
    """The federated variant of LoRA, for adapters with the factors B and A. `fedit` trains and aggregates both factors.
    `ffa` freezes A. `rolora` trains B in odd rounds and A in even rounds. `fedex` adds the aggregation error to the
    pretrained weights. `fedsa` aggregates A, and each client keeps its own B."""
    dropout: Annotated[float, Ge(0), Lt(1)] = 0.0
    """The dropout probability for the inputs of the adapters."""
    train: tuple[str, ...] = ()
    """Modules that train in full beside the adapters, such as a new head. Names are matched as in `targets`."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the list of layers that get a LoRA adapter is empty."""
        if self.targets == ():
            yield "targets", "name at least one linear layer, or write `targets: all-linear`"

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
