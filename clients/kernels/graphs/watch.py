"""Watch real eager steps for what a replay would leave out, because it runs no Python."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn

from fedsim.clients.kernels.graphs.rehearsal import NotReplayableError, Operations
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.buffers import ModuleBuffers
from fedsim.models.modules.module_attribute_backup import BUILTIN_MODULE_ATTRIBUTES
from fedsim.plugins.reachable_variables import collect_reachable_variables
from fedsim.plugins.variable_change_detection import find_changed_variable_names, hash_variables
from fedsim.task import Loss

FIRST_STEPS = 2
"""So many steps are watched before any replay. The first may fill a cache."""
CHECK_EVERY = 16
"""The groups between two checks of fedsim's and PyTorch's own code. Any other code is checked in every group."""


def find_obstacle(module: nn.Module) -> str | None:
    """Return what rules out graphs before a module has taken any step."""
    for part in module.modules():
        if isinstance(part, nn.RNNBase) and part.training and part.dropout and part.num_layers > 1:
            return "cuDNN keeps one state for the dropout of all recurrent layers"
        if torch_private.unwrap_compiled(part) is not part:
            return "the model uses torch.compile"
    return None


class Watch:
    """What the slots of one kernel have learned about its step.

    Attributes
    ----------
    obstacle : why all further steps are eager, or None.
    steps_to_watch : how many of the next steps must run eagerly on the original module.
    operations : the rehearsed step for each kind of batch.
    """

    def __init__(self, module: nn.Module, buffers: ModuleBuffers | None, loss: Loss) -> None:
        self.obstacle = find_obstacle(module)
        self.steps_to_watch = FIRST_STEPS
        self.operations: dict[Any, Operations] = {}
        self._module = module
        self._loss = loss
        stored = set() if buffers is None else set(map(id, buffers.list_tensors()))
        self._constants = [buffer for buffer in module.buffers() if id(buffer) not in stored]
        self._layers = dict(module.named_modules())
        self._hooks: Sequence[object] = ()
        self._known: dict[tuple[int, ...], tuple[Sequence[object], dict[str, bytes]]] = {}
        self._groups = 0

    def begin_group(self, hooks: Sequence[object]) -> None:
        """Decide whether the first steps of a group with these step hooks are watched."""
        self._hooks = hooks
        self._groups += 1
        if tuple(map(id, hooks)) not in self._known:
            self.steps_to_watch = FIRST_STEPS
        elif self._loss.is_custom or any(map(_is_foreign, self._list_code())) or not self._groups % CHECK_EVERY:
            self.steps_to_watch = max(1, self.steps_to_watch)

    @contextmanager
    def watching(self, key: int | None) -> Iterator[None]:
        """Raise NotReplayableError after an eager step that has side effects. `key` has seeded the generators."""
        places = self._locate_tensors()
        yield
        self.steps_to_watch -= 1
        if key is not None and random_generators.has_used_randomness_since_seeding(key):
            raise NotReplayableError("the step draws random numbers on the CPU")
        if places != self._locate_tensors():
            raise NotReplayableError("the step replaces a tensor of the model, or changes a buffer that is not saved")
        state = self._hash_python_state()
        # The entry keeps the hooks alive, so that no others get their addresses.
        _, known = self._known.setdefault(tuple(map(id, self._hooks)), (self._hooks, state))
        if changed := find_changed_variable_names(known, state):
            raise NotReplayableError(f"Python state that the step can read has changed: {changed[0]}")

    def _locate_tensors(self) -> list[int]:
        tensors = [*self._module.parameters(), *self._module.buffers()]
        addresses = [tensor.data_ptr() for tensor in tensors if not tensor.is_sparse]
        return addresses + [torch_private.get_version(buffer) for buffer in self._constants]

    def _list_code(self) -> list[Any]:
        code: list[Any] = [*self._hooks]
        for layer in self._layers.values():
            code += layer, *torch_private.list_hooks(layer)
            if "forward" in vars(layer):
                code.append(layer.forward)
        return code

    def _hash_python_state(self) -> dict[str, bytes]:
        layers = self._layers.values()
        attributes = [{k: v for k, v in vars(layer).items() if k not in BUILTIN_MODULE_ATTRIBUTES} for layer in layers]
        variables = {
            "an attribute of the model": attributes,
            "the mode of a layer": [layer.training for layer in layers],
            "an attribute of a hook": [vars(hook) for hook in self._hooks],
            **collect_reachable_variables(self._list_code()),
        }
        known = set(map(id, (*self._module.parameters(), *self._module.buffers(), *layers)))
        return hash_variables(variables, known) | self._loss.hash_internal_state()


def _is_foreign(code: Any) -> bool:
    return not str(getattr(code, "__module__", "")).startswith(("torch.", "fedsim.")) or hasattr(code, "plugin_ref")
