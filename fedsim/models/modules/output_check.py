"""Checks on a custom module: whether its output is usable, and whether it keeps hidden state."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.jit import ScriptModule

from fedsim.core import ScenarioError
from fedsim.models.config import Model
from fedsim.models.modules.attributes import STANDARD
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.object_state import find_changed_names, fingerprint_state, hash_module_variables
from fedsim.plugins.reference import locate_definition
from fedsim.task import Loss


def describe_model(config: Model, module: nn.Module) -> str:
    """Return a model's name for messages. For a custom model, add the FILE:LINE of its `forward` or its factory."""
    if not isinstance(config, PluginConfig):
        return config.name
    if isinstance(module, ScriptModule):  # Its `forward` is compiled, and is not an attribute of the class.
        return f"{config.name} ({config.plugin_ref.location})"
    forward = type(module).forward
    theirs = not forward.__module__.startswith("torch.")
    return f"{config.name} ({(theirs and locate_definition(forward)) or config.plugin_ref.location})"


def check_output(output: Any, whose: str) -> Tensor:
    """Return the output of a newly built model, after checking that a loss can be computed from it.

    Raises
    ------
    ScenarioError : the output is not a tensor, or contains NaN.
    """
    if not isinstance(output, Tensor):
        raise ScenarioError(f"model: {whose} returns {type(output).__name__} from its forward pass, not a tensor")
    if output.isnan().any():
        raise ScenarioError(
            f"model: {whose} returns NaN for the first examples, before any training; check the initial weights and "
            "the data"
        )
    return output


def hash_attributes(module: nn.Module) -> dict[str, bytes]:
    """Return digests, by name, of a module's plain attributes and of the global variables of its source files."""
    known = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
    found: dict[str, bytes] = {}
    for place, part in module.named_modules():
        own = {name: value for name, value in vars(part).items() if name not in STANDARD}
        found |= {f"self.{place}{place and '.'}{name}": one for name, one in fingerprint_state(own, known).items()}
    for part in {type(part): part for part in module.modules()}.values():
        found |= hash_module_variables(part)
    return found


def hash_frozen_tensors(module: nn.Module) -> dict[str, bytes]:
    """Return digests, by name, of a module's frozen parameters and buffers."""
    still = {name: value for name, value in module.named_parameters() if not value.requires_grad}
    return fingerprint_state(still | dict(module.named_buffers()))


def reject_stateful_loss(loss: Loss, before: dict[str, bytes]) -> None:
    """Reject a loss whose state differs from the digests taken `before` a batch.

    Raises
    ------
    ScenarioError : names the state that changed.
    """
    if counts := " and ".join(find_changed_names(before, loss.remembered())):
        raise ScenarioError(
            f"task.loss: {loss.kind} changes {counts} with every batch, and other hosts would not see the change; use "
            "a loss that keeps no state"
        )
