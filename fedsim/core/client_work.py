"""Local work that a user writes: what it is given, and what it gives back.

The contract is one method of a class that `client.work` names:

    train(module, batches, start, round, rng, state) -> Work

    module   the model, an `nn.Module` that holds the global parameters, in training mode
    batches  the client's batches of this round, (x, y) each, the same that SGD would have; `len(batches)` of them,
             `batches.lr` the learning rate of the round, `batches.num_examples` what the client holds
    start    the global parameters, (d,) float32
    round    from 1
    rng      a numpy generator of its own for every (seed, round, client)
    state    what the client's last `Work` left as its state; None before the first

A `train` that also names `shared` is given the vectors (d,) float32 that the strategy's `order` sends to everybody.

A class may have a second method. Its clients then send numbers in place of vectors, `Work(scalars=...)`, and the delta
is what this method makes of the numbers as they were read; it sees no examples, so that anybody can do it:

    restore(scalars, start, lr, rng) -> delta

`start` and `lr` are those of `train`, and `rng` is its generator as it was at the beginning.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal

from fedsim.core.config.catalogue import room
from fedsim.core.config.tagged import OneOf

ARGUMENTS = ("module", "batches", "start", "round", "rng", "state")
SHARED = "shared"
"""The argument more, for work that asks for it."""


@dataclass(frozen=True)
class Work:
    """What a client's local work came to.

    Attributes
    ----------
    delta : local minus global parameters, as a vector (d,), or by name; or the trained module itself.
    metrics : numbers by name; their means over the clients of a round are metrics of the run, `client.<name>`. One that
        is called `loss` or `train_loss` is also the run's `train_loss`.
    state : what this client is given the next time it takes part: numbers, text, arrays and tensors, in lists, tuples
        and mappings. It stays where the client lives, and is part of checkpoints.
    scalars : the numbers that travel in place of a delta, (n,), where the class has `restore`.
    """

    delta: Any = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    state: Any = None
    scalars: Any = None


@dataclass(frozen=True, kw_only=True)
class ClientWork:
    """What stands under `client: {work: ...}`."""

    name: str

    takes: ClassVar[tuple[str, ...]] = ()
    """Keys of `client:` that belong to this work alone."""
    batches: ClassVar[int | None] = None
    """Local steps of a round where `client:` counts neither steps nor epochs; None is one epoch."""
    restores: ClassVar[bool] = False
    """Whether clients send scalars, of which `restore` makes their deltas."""

    def build(self, folder: str, client: Any) -> Any:
        """Return the object whose `train` does the work, under a section `client:`; None for SGD by the kernels."""
        return None

    def scalars(self, client: Any) -> int | None:
        """Return how many scalars a client sends, where that is known before it trains."""
        return None

    def problems_in(self, client: Any) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for keys of a section `client:` that do not go with this work."""
        yield from ()


@dataclass(frozen=True, kw_only=True)
class OwnWork(ClientWork):
    """Steps of `client.optimizer` on the client's batches."""

    name: Literal["sgd"] = "sgd"


BUILT_IN = room("fedsim.clients.works", "name")


def catalogue() -> Mapping[str, type[ClientWork]]:
    """Return the work that has a word: SGD, and whatever stands beside the kernels."""
    return {"sgd": OwnWork, **BUILT_IN()}


AnyWork = Annotated[ClientWork, OneOf("name", catalogue, "fedsim.plugins.client_work:DOOR")]
