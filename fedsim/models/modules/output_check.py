"""What a module of somebody's own answers to a few examples: whether it can be used, and what it remembers."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from fedsim.core import ScenarioError
from fedsim.models.config import Model
from fedsim.models.modules.attributes import STANDARD
from fedsim.plugins.extension_point import Foreign
from fedsim.plugins.object_state import behind, differing, lasting
from fedsim.plugins.reference import defined
from fedsim.task import Loss


def called(config: Model, module: nn.Module) -> str:
    """Return a model's name; of somebody's own also FILE:LINE of what answers, or of what made the module."""
    if not isinstance(config, Foreign):
        return config.name
    forward = type(module).forward
    theirs = not forward.__module__.startswith("torch.")
    return f"{config.name} ({(theirs and defined(forward)) or config.thing.place})"


def usable(output: Any, whose: str) -> Tensor:
    """Return an answer that a loss can be taken of.

    Raises
    ------
    ScenarioError : it is no tensor, or holds NaN although the model has only just started.
    """
    if not isinstance(output, Tensor):
        raise ScenarioError(f"model: {whose} returns {type(output).__name__} from its forward pass, not a tensor")
    if output.isnan().any():
        raise ScenarioError(f"model: {whose} answers NaN to the first examples, with the values that it starts with")
    return output


def remembered(module: nn.Module) -> dict[str, bytes]:
    """Return digests of what a module keeps beside parameters and buffers, and of its files' variables, by name."""
    known = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
    found: dict[str, bytes] = {}
    for place, part in module.named_modules():
        own = {name: value for name, value in vars(part).items() if name not in STANDARD}
        found |= {f"self.{place}{place and '.'}{name}": one for name, one in lasting(own, known).items()}
    for part in {type(part): part for part in module.modules()}.values():
        found |= behind(part)
    return found


def standing(module: nn.Module) -> dict[str, bytes]:
    """Return digests of a module's tensors beside those that train, by name."""
    still = {name: value for name, value in module.named_parameters() if not value.requires_grad}
    return lasting(still | dict(module.named_buffers()))


def refuse_counting(loss: Loss, before: dict[str, bytes]) -> None:
    """Refuse a loss that no longer remembers what it did `before` a batch.

    Raises
    ------
    ScenarioError : with what has changed.
    """
    if counts := " and ".join(differing(before, loss.remembered())):
        raise ScenarioError(
            f"task.loss: {loss.kind} changes {counts} with every batch; on another host nobody would see it"
        )
