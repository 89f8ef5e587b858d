"""FedProto: clients exchange class prototypes instead of parameters.

Tan et al., "FedProto: federated prototype learning across heterogeneous clients", AAAI 2022, arXiv 2105.00243. Let z be
the input of the last linear layer, and P_c the server's prototype of class c:

    the loss           loss + weight * the mean of (z - P_y)^2 over examples and coordinates
    each client sends  for each class that it saw, the mean z over the round's training batches
    on the server      P_c <- the plain mean over the participants that sent class c
    prediction         the class of the nearest prototype

An example whose class has no prototype yet adds 0. If no participant sent class c, P_c stays. The cohort's prototypes
lean toward the clients that take part often; with `over: stored`, P_c is the mean of every client's last one instead.
Until the server has a prototype, a client predicts with its logits.

State: every client keeps its whole model. The traffic is one float32 table of all classes' prototypes, down and up.

Departures from the authors' code: it trains all clients in every round, and averages z over the last epoch only.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.aggregation_requests import UNSENT_PREFIX, LinearSum, Sums, Vector
from fedsim.core.client_hooks import (
    ClientHookInputs,
    ClientHooks,
    ClientInstructions,
    ClientSetup,
    Rows,
    Shape,
    TrainedClients,
)
from fedsim.core.contracts import Cohort, Parameters, Population, Rule
from fedsim.core.objective import require_class_labels
from fedsim.core.personalization import ModelParts, PersonalMethod
from fedsim.core.training_step import Prediction, Tensor, TrainingStep

PROTOTYPES = "prototypes"
KNOWN = UNSENT_PREFIX + "classes"
"""1 for each class whose row in `PROTOTYPES` is filled, and otherwise 0."""


@dataclass(frozen=True, kw_only=True)
class FedProto(PersonalMethod):
    """FedProto: every client keeps its own model, and only class prototypes travel (Tan et al. 2022)."""

    paper_name: ClassVar[str] = "FedProto"
    patterns_replace_default: ClassVar[bool] = False
    lacks: ClassVar[dict[str, str]] = {"common_start": "has no global model"}
    _predicts_logits: ClassVar[bool] = True

    method: Literal["fedproto"] = "fedproto"
    weight: Annotated[float, Ge(0)] = 1.0
    """The paper's lambda: the pull of the features toward the prototypes. With 0, clients train as under `local`."""
    over: Literal["cohort", "stored"] = "cohort"
    """Average the prototypes of the round's participants, or the last ones of all clients."""
    feature_layer: str | None = None
    """The name of the layer whose input are the features z. The default is the last linear layer."""

    @property
    def needs(self) -> tuple[str, ...]:
        return ("class_logits", "examples") if self.feature_layer else ("class_logits", "examples", "features")

    @property
    def changes_training(self) -> bool:
        return True

    def select_private(self, model: ModelParts) -> tuple[str, ...]:
        return model.names

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        return (PrototypeLoss(self.weight, self.over == "stored", self.feature_layer),)

    def create_rule(self, setup: ClientSetup) -> AveragePrototypes:
        return AveragePrototypes(shape=_find_table_shape(setup, self.feature_layer), keeps_old=self.over == "stored")

    def predict(self, prediction: Prediction, shared: Mapping[str, Tensor]) -> Tensor:
        import torch

        if not shared[KNOWN].any():
            return prediction.output
        distances = torch.cdist(prediction.features.flatten(1), shared[PROTOTYPES])
        return -distances.square().masked_fill(shared[KNOWN] == 0, torch.inf)


def _find_table_shape(setup: ClientSetup, layer: str | None) -> Shape:
    require_class_labels(setup, "personal: fedproto")
    return setup.data.num_classes, setup.count_features(layer, "personal: fedproto")


@dataclass(frozen=True)
class PrototypeLoss(ClientHooks):
    """The client side. With `keeps_old`, a client stores its prototypes, and repeats those that it cannot renew."""

    hook_order: ClassVar[int] = 40

    weight: float
    keeps_old: bool
    feature_layer: str | None

    def declare_uploads(self, setup: ClientSetup) -> dict[str, Shape]:
        return {PROTOTYPES: _find_table_shape(setup, self.feature_layer), KNOWN: (setup.data.num_classes,)}

    def declare_state(self, setup: ClientSetup) -> dict[str, Rows]:
        shapes = self.declare_uploads(setup) if self.keeps_old else {}
        return {name: np.zeros(shape, np.float32) for name, shape in shapes.items()}

    def adjust_loss(self, step: TrainingStep, loss: Tensor) -> Tensor:
        import torch

        z = step.features.flatten(1)
        known = step.shared[KNOWN]
        members = (torch.arange(len(known), device=z.device)[:, None] == step.y).to(z.dtype)
        step.report("feature sums", members @ z.detach())
        step.report("class counts", members.sum(1))
        squares = (z - step.shared[PROTOTYPES][step.y]).square()
        return loss + self.weight * (known[step.y, None] * squares).mean()

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> dict[str, Rows]:
        # A lane of clients without examples reports nothing.
        empty = np.zeros((len(lane.clients), *lane.shared[PROTOTYPES].shape))
        counts = trained.reports.get("class counts", empty[..., 0])
        means = trained.reports.get("feature sums", empty) / np.maximum(counts, 1)[..., None]
        seen = counts > 0
        if self.keeps_old:
            means = np.where(seen[..., None], means, np.asarray(lane.stored[PROTOTYPES]))
            seen |= np.asarray(lane.stored[KNOWN]) > 0
        return {PROTOTYPES: means, KNOWN: seen}


@dataclass(frozen=True)
class PrototypeState:
    """For each class, the sum (classes, features) of the prototypes that make up P_c, and their number (classes,)."""

    totals: Vector
    counts: Vector


@dataclass(frozen=True, kw_only=True)
class AveragePrototypes(Rule[PrototypeState]):
    """The server side. With `keeps_old`, a client's new prototypes replace its old ones in a running sum."""

    linear: ClassVar[bool] = False

    shape: Shape
    keeps_old: bool

    def start(self, params: Parameters, population: Population) -> PrototypeState:
        return PrototypeState(np.zeros(self.shape), np.zeros(self.shape[0]))

    def build_instructions(self, state: PrototypeState, cohort: Cohort) -> ClientInstructions:
        prototypes = state.totals / np.maximum(state.counts, 1)[:, None]
        return ClientInstructions(shared={PROTOTYPES: prototypes, KNOWN: state.counts > 0})

    def ask(self, state: PrototypeState, cohort: Cohort) -> dict[str, LinearSum]:
        ones = np.ones(len(cohort))
        return {name: LinearSum(ones, -ones if self.keeps_old else None, of=name) for name in (PROTOTYPES, KNOWN)}

    def step(self, state: PrototypeState, cohort: Cohort, sums: Sums) -> tuple[PrototypeState, None]:
        totals = sums[PROTOTYPES]
        counts = sums[KNOWN]
        if self.keeps_old:
            return PrototypeState(state.totals + totals, state.counts + counts), None
        sent = counts > 0
        return PrototypeState(np.where(sent[:, None], totals, state.totals), np.where(sent, counts, state.counts)), None
