"""Checks on a custom module: whether its output is usable, and whether it keeps hidden state."""

from __future__ import annotations

import re
from typing import Any

from torch import Tensor, nn

from fedsim.core import ScenarioError
from fedsim.models.config import Model
from fedsim.models.modules import torch_private
from fedsim.models.modules.input_output_hooks import list_output_tensors
from fedsim.models.modules.module_attribute_backup import BUILTIN_MODULE_ATTRIBUTES
from fedsim.plugins.errors import locate_error_in_user_code
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.reference import find_definition_file_and_line
from fedsim.plugins.variable_change_detection import find_changed_variable_names, hash_module_variables, hash_variables
from fedsim.task import Loss

_NEEDS_INTEGERS = re.compile(r"'indices' to have|used as indices|applicable to index tensor|dtype \S*int.* for index")
"""How embeddings, indexing, `one_hot`, `gather` and `index_select` reject floats."""


class ExtraOutputsError(ScenarioError):
    """A model has more outputs than the data have classes."""


def format_model_name(config: Model, module: nn.Module) -> str:
    """Return a model's name for error messages. For a custom model, add the file and line where it is defined."""
    if not isinstance(config, PluginConfig):
        return config.name
    if torch_private.is_torchscript(module):  # Its `forward` is compiled, and is not an attribute of the class.
        return f"{config.name} ({config.plugin_ref.location})"
    forward = type(module).forward
    is_user_code = not forward.__module__.startswith("torch.")
    return f"{config.name} ({(is_user_code and find_definition_file_and_line(forward)) or config.plugin_ref.location})"


def call_model(module: nn.Module, x: Tensor, model_name: str) -> Any:
    """Return `module(x)`. Raise ScenarioError if it needs further arguments, integers or a larger embedding."""
    try:
        return module(x)
    except (IndexError, RuntimeError) as error:
        if x.is_floating_point() and _NEEDS_INTEGERS.search(str(error)):
            raise ScenarioError(
                f"model: {model_name} needs whole IDs, but its inputs are floats, as those of a table always are; "
                "convert the IDs in `forward`, as in `x[:, 0].long()`, and list their columns in `data.ids`"
            ) from error
        size = max((part.num_embeddings for part in module.modules() if isinstance(part, nn.Embedding)), default=None)
        if size is None or "out of range in self" not in str(error) or x.max() < size:
            raise
        problem = f"{model_name} embeds {size} tokens, but the data have the token {int(x.max())}"
        advice = "enlarge the embedding, or set `data.alphabet: leaf` for a model of LEAF's 80 characters"
        raise ScenarioError(f"model: {problem}; {advice}") from error
    except TypeError as error:
        if "forward() missing" not in str(error) or locate_error_in_user_code(error):
            raise
        advice = "give the others a default, such as None for a recurrent layer's state"
        raise ScenarioError(f"model: {model_name}: {error}; fedsim passes only the inputs, so {advice}") from None


def check_model_output(output: Any, model_name: str) -> Tensor:
    """Return the output of a newly built model, after checking that a loss can be computed from it.

    Raises
    ------
    ScenarioError : the output is not a tensor, or contains NaN.
    """
    if not isinstance(output, Tensor):
        problem = f"model: {model_name} returns {type(output).__name__} from its forward pass, not a tensor"
        if entries := [f"{key} {tuple(entry.shape)}" for key, entry in list_output_tensors(output).items()]:
            problem += f"; return only the logits, or set model.logits to their key, one of: {', '.join(entries)}"
            problem += (
                ". The loss then gets only that entry; to train on all of them, also set task.loss to a function with "
                "the attribute `takes_whole_output = True`, or write a training loop (client.work)"
            )
        raise ScenarioError(problem)
    if output.isnan().any():
        raise ScenarioError(
            f"model: {model_name} returns NaN for the first examples, before any training; check the initial "
            "weights and the data"
        )
    return output


def hash_module_attributes(module: nn.Module) -> dict[str, bytes]:
    """Return a dict with a hash of each Python attribute of a module, and of each global variable in its source files.

    Comparing the hashes from before and after a forward pass shows whether the module keeps state in these variables.
    Parameters and buffers are left out.
    """
    known = {id(tensor) for tensor in (*module.parameters(), *module.buffers())}
    hashes: dict[str, bytes] = {}
    for path, part in module.named_modules():
        attributes = {name: value for name, value in vars(part).items() if name not in BUILTIN_MODULE_ATTRIBUTES}
        hashes |= {
            f"self.{path}{path and '.'}{name}": digest for name, digest in hash_variables(attributes, known).items()
        }
    for part in {type(part): part for part in module.modules()}.values():
        hashes |= hash_module_variables(part)
    return hashes


def hash_frozen_tensors(module: nn.Module) -> dict[str, bytes]:
    """Return a dict that maps the names of a module's frozen parameters and buffers to hashes of their values."""
    frozen = {name: value for name, value in module.named_parameters() if not value.requires_grad}
    return hash_variables(frozen | dict(module.named_buffers()))


def reject_stateful_loss(loss: Loss, before: dict[str, bytes]) -> None:
    """Reject a custom loss that changed its own state while it processed a batch.

    `before` holds the hashes of the loss's state before that batch.

    Raises
    ------
    ScenarioError : the loss changed its state. The message names the changed attributes.
    """
    if changed := " and ".join(find_changed_variable_names(before, loss.hash_internal_state())):
        raise ScenarioError(
            f"task.loss: {loss.kind} changes {changed} with every batch; each worker process has its own copy of this "
            "state, so results would depend on the number of workers; use a loss that keeps no state"
        )
