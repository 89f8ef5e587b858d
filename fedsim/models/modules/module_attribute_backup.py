"""Save and restore a module's attributes other than its tensors, such as lists, counters and hooks."""

from __future__ import annotations

import copy
from typing import Any

from torch import nn

from fedsim.models.modules import torch_private
from fedsim.plugins.variable_change_detection import (
    hash_variables,
    is_builtin_or_numeric_object,
    is_instance_of_user_class,
)

BUILTIN_MODULE_ATTRIBUTES = frozenset(vars(nn.Module()))
"""The attributes of every module: `training`, and the dictionaries of its tensors, submodules and hooks."""


class ModuleAttributeSnapshot:
    """A snapshot of the Python attributes of a PyTorch module and its submodules, to undo later changes to them.

    The snapshot copies plain data, such as lists, and instances of user classes. It does not copy tensors, submodules,
    hooks or objects from libraries, so it cannot undo in-place changes to those.
    """

    def __init__(self, module: nn.Module) -> None:
        # A TorchScript module keeps its state outside its Python attributes.
        parts = [part for part in module.modules() if not torch_private.is_torchscript(part)]
        self._by_identity = {id(item): item for item in (*parts, *module.parameters(), *module.buffers())}
        self._saved = [
            (part, self._copy_attributes(vars(part)), self._hash_mutable_attributes(vars(part))) for part in parts
        ]

    def restore(self) -> None:
        """Restore the attributes of every submodule, and delete those that were added since the snapshot."""
        for part, saved, digests in self._saved:
            current = vars(part)
            for name in current.keys() - saved.keys():
                del current[name]
            current_digests = self._hash_mutable_attributes(current)
            for name, value in saved.items():
                if name in BUILTIN_MODULE_ATTRIBUTES and isinstance(value, dict):
                    current[name].clear()  # Keep the same dictionary, because hook handles refer to it.
                    current[name].update(value)
                elif name not in digests:
                    current[name] = value
                elif current_digests.get(name) != digests[name]:
                    current[name] = self._copy_attribute_value(value)

    def _hash_mutable_attributes(self, attributes: dict[str, Any]) -> dict[str, bytes]:
        """Return hashes of the module attributes that could be changed in place, such as lists and user objects."""
        mutable = {
            n: v
            for n, v in attributes.items()
            if n not in BUILTIN_MODULE_ATTRIBUTES and (is_builtin_or_numeric_object(v) or is_instance_of_user_class(v))
        }
        return hash_variables(mutable, self._by_identity)

    def _copy_attributes(self, attributes: dict[str, Any]) -> dict[str, Any]:
        digests = self._hash_mutable_attributes(attributes)
        copies = dict(attributes)
        for name, value in attributes.items():
            if name in BUILTIN_MODULE_ATTRIBUTES:
                copies[name] = copy.copy(value)
            elif name in digests:
                copies[name] = self._copy_attribute_value(value)
        return copies

    def _copy_attribute_value(self, value: Any) -> Any:
        try:
            return copy.deepcopy(value, dict(self._by_identity))
        except Exception:  # A tensor inside an autograd graph cannot be copied.
            return value
