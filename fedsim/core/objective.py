"""The interface of local objectives, selected by `client: {objective: {name: ...}}`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from fedsim.core.client_hooks import ClientHooks, ClientSetup, is_plain_hook
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.data import TargetSpec
from fedsim.core.errors import ScenarioError


@dataclass(frozen=True, kw_only=True)
class Objective(ClientHooks):
    """A client hook that changes the loss in `adjust_loss`. Evaluation uses the task's own loss and outputs."""

    hook_order: ClassVar[int] = 40
    needs = ("gradients", "examples")

    name: str = ""


@dataclass(frozen=True, kw_only=True)
class LogitObjective(Objective):
    """An objective for classification, in which the model has one logit for each class."""

    needs = ("class_logits",)  # type: ignore[assignment]

    def check_setup(self, setup: ClientSetup) -> None:
        require_class_labels(setup, f"client.objective: {self.name}")


@dataclass(frozen=True, kw_only=True)
class FeatureObjective(Objective):
    """An objective on the model's features."""

    feature_layer: str | None = None
    """The name of the layer whose input are the features z. The default is the last linear layer."""

    @property
    def needs(self) -> tuple[str, ...]:  # type: ignore[override]
        return ("features",) if self.feature_layer is None else ()

    def check_setup(self, setup: ClientSetup) -> None:
        setup.count_features(self.feature_layer, f"client.objective: {self.name}")


def require_class_labels(setup: ClientSetup, subject: str) -> None:
    """Raise ScenarioError, which begins with `subject`, unless each example has one class label."""
    if not setup.has_model:
        return
    targets = TargetSpec.from_data(setup.data)
    if targets.num_classes < 2 or targets.shape:
        raise ScenarioError(f"{subject} needs one class label for each example; use a classification dataset")
    if targets.has_masked_targets:
        raise ScenarioError(f"{subject} needs a known label for each example; remove the ignored ones from the data")


get_catalog = create_lazy_catalog("fedsim.strategies.objectives", "name", is_plain_hook)
"""Returns the built-in objectives by name."""

AnyObjective = Annotated[ClientHooks, OneOf("name", get_catalog, "fedsim.plugins.client_hooks:EXTENSION_POINT")]
"""The type of a key that accepts any objective, selected by `name`."""
