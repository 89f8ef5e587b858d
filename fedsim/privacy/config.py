"""What the kinds of the `privacy:` section share. Each kind is also the client hook that implements it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, Self

import numpy as np
from annotated_types import Ge, Gt, Lt

from fedsim.core import ClientHooks, LocalTrainingConfig
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.contracts import Ids
from fedsim.privacy.noise import MAX_NOISE, MIN_NOISE

if TYPE_CHECKING:
    from fedsim.privacy.ledger import Mechanisms


@dataclass(frozen=True, kw_only=True)
class Privacy(ClientHooks):
    """Base class of the kinds of differential privacy."""

    # Other hooks must see only what has been clipped and noised.
    hook_order = -1000
    unit: ClassVar[str]
    """What epsilon protects."""
    neighbors: ClassVar[str]
    """How neighboring inputs differ."""

    kind: str
    """`dp_sgd`, `local` or `central`."""
    clip: Annotated[float, Gt(0)]
    """The clipping norm C."""
    noise: Annotated[float, Ge(0)] | Literal["auto"]
    """The noise multiplier sigma. 0 only clips."""
    delta: Annotated[float, Gt(0), Lt(1)] | None = None
    """The delta of (epsilon, delta) differential privacy. If it is set, the run reports each client's epsilon, and
    rejects whatever could make that epsilon false."""
    accountant: Literal["rdp", "pld"] = "rdp"
    """How epsilon is bounded: with Renyi divergences, or more tightly with privacy loss distributions. `pld` needs
    `pip install 'fedsim-lab[privacy]'`."""

    @property
    def zeroes_nonfinite_updates(self) -> bool:
        """A missing update would reveal that the client's data had made it diverge."""
        return self.delta is not None

    def create_client_hooks(self) -> tuple[Self]:
        """Return the hook of this kind."""
        return (self,)

    def apply_accountant(self, mechanisms: Mechanisms, planned_uses: tuple[int, ...] = ()) -> Mechanisms:
        """Return the mechanisms with the bounds of `accountant`."""
        if self.accountant == "rdp":
            return mechanisms
        from fedsim.privacy.pld import PldMechanisms

        return PldMechanisms(mechanisms.rates, mechanisms.multipliers, mechanisms.sampling, planned_uses)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that conflict."""
        if self.delta is not None and self.noise != "auto" and not MIN_NOISE <= self.noise <= MAX_NOISE:
            yield "noise", f"must be from 0.1 to 1e6 for accounting, got {self.noise:g}; the run works without `delta`"


@dataclass(frozen=True, kw_only=True)
class ClientSidePrivacy(Privacy):
    """Base class of the kinds in which clients add the noise, and pay for each training that they start."""

    noise: Annotated[float, Ge(0)] | Literal["auto"]
    """The noise multiplier sigma. 0 only clips. `auto` gives each client the least sigma with which its `budget` lasts
    for its trainings in the schedule."""
    budget: Annotated[float, Gt(0)] | None = None
    """A client is absent if its next training would take its epsilon above this value."""
    planned_rounds: Annotated[int, Ge(1)] | None = None
    """The rounds for which `noise: auto` plans. The default is `rounds` at the start of the run, so a run that is
    extended keeps its noise."""
    noise_by_client: tuple[float, ...] = field(default=(), compare=False, repr=False, metadata={"internal": True})
    """The result of `noise: auto`."""
    planned_uses: tuple[int, ...] = field(default=(), compare=False, repr=False, metadata={"internal": True})
    """The runs of each client's mechanism for which `noise: auto` has planned."""

    def get_noise(self, client: int) -> float:
        """Return a client's noise multiplier."""
        return self.noise_by_client[client] if self.noise == "auto" else self.noise

    def describe_training(self, num_examples: Ids, work: LocalTrainingConfig) -> tuple[Mechanisms, Ids]:
        """Return each client's mechanism for sigma = 1, and how often one training runs it."""
        raise NotImplementedError

    def describe_noisy_training(self, num_examples: Ids, work: LocalTrainingConfig) -> tuple[Mechanisms, Ids]:
        """Like `describe_training`, with each client's own sigma and the chosen accountant."""
        mechanisms, uses = self.describe_training(num_examples, work)
        noisy = mechanisms.scale_noise(np.asarray(self.noise_by_client if self.noise == "auto" else self.noise))
        return self.apply_accountant(noisy, self.planned_uses), uses

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that conflict."""
        yield from super().find_problems()
        if self.budget is not None and self.delta is None:
            yield "budget", "is an epsilon, which needs a delta; set `delta` too"
        if self.noise == "auto" and self.budget is None:
            yield "noise", "`auto` chooses the noise from a budget; set `budget` and `delta`, or give a number"


get_catalog = create_lazy_catalog("fedsim.privacy", "kind")
AnyPrivacy = Annotated[Privacy, OneOf("kind", get_catalog)]
