"""Call the methods of a step hook, and report a failure or an unusable result with the user's file and line."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from functools import cached_property
from math import isfinite
from typing import Any

import torch
from torch import Tensor

from fedsim.clients.training_timeout import ClientTimeoutError
from fedsim.core.client_hooks import ClientHookInputs, ClientHooks, overrides
from fedsim.core.data import TargetSpec
from fedsim.core.errors import FedsimError
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.parameter_roles import ParameterRoles
from fedsim.data.lazy import ExampleError
from fedsim.plugins.errors import PluginError, PluginNonFiniteError, wrap_user_error
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.reference import find_definition_file_and_line
from fedsim.system.memory_limit import is_allocation_error


@dataclass(frozen=True)
class PersonalizedHook(ClientHooks):
    """Marks a hook that runs in a phase of personalized training.

    A personal copy of the model (`is_copy`) trains on the hook's batches, but with its own objective.
    """

    hook: ClientHooks
    roles: ParameterRoles
    is_copy: bool = False


@dataclass(frozen=True, eq=False)
class HookMethod:
    """One overridden method of the hook at position `index` in the list."""

    hook: ClientHooks
    name: str
    index: int
    inputs: ClientHookInputs

    def call(self, *arguments: Any) -> Any:
        """Call the method. Raise PluginError if it fails."""
        try:
            return getattr(self.hook, self.name)(*arguments)
        except Exception as error:
            if isinstance(error, FedsimError | ExampleError) or is_interruption(error):
                raise
            raise wrap_user_error(self.label, error) from error

    @cached_property
    def is_built_in(self) -> bool:
        """Whether the hook is one of fedsim's own."""
        return type(self.hook).__module__.startswith("fedsim.") and not isinstance(self.hook, PluginConfig)

    @property
    def label(self) -> str:
        """The names of the class and the method."""
        return f"{type(self.hook).__name__}.{self.name}"

    def reject(self, problem: str, kind: type[PluginError] = PluginError) -> PluginError:
        """Return the error for an unusable result."""
        location = find_definition_file_and_line(inspect.unwrap(getattr(type(self.hook), self.name)))
        return kind(f"{location}: {self.label} {problem}")

    def check_tensor(self, what: str, value: Any, shape: tuple[int, ...], device: torch.device) -> Tensor:
        """Return `value` if it is a tensor of this shape on this device."""
        if not isinstance(value, Tensor):
            raise self.reject(f"must return {what} as a tensor, but returned a {type(value).__name__}")
        if value.shape != shape:
            raise self.reject(f"must return {what} with shape {tuple(shape)}, but returned shape {tuple(value.shape)}")
        if value.device != device:
            raise self.reject(f"must return {what} on {device}, but returned a tensor on {value.device}")
        return value

    def check_finite(self, what: str, value: Tensor, given: Tensor | None = None) -> None:
        """Reject NaN and infinity, unless the hook was `given` them because training has diverged."""
        if not is_finite(value) and (given is None or is_finite(given)):
            raise self.reject(f"returned {what} with NaN or infinity", PluginNonFiniteError)

    def check_batch(
        self, returned: Any, x: Tensor, y: Tensor, targets: TargetSpec, *, must_be_finite: bool
    ) -> tuple[Tensor, Tensor]:
        """Return a batch that can replace (x, y). Only its length may differ."""
        if not isinstance(returned, tuple | list) or len(returned) != 2:
            raise self.reject(f"must return a pair (x, y), but returned a {type(returned).__name__}")
        count = len(returned[0]) if isinstance(returned[0], Tensor) and returned[0].ndim else len(x)
        for what, new, old in zip("xy", returned, (x, y), strict=True):
            self.check_tensor(what, new, (count, *old.shape[1:]), old.device)
            if new.dtype != old.dtype:
                raise self.reject(f"must return {what} as {old.dtype}, but returned {new.dtype}")
            if must_be_finite and new.is_floating_point():
                self.check_finite(what, new)
        x, y = returned
        if targets.num_classes and y.ndim == 1:
            labels = set(y.tolist()).difference([IGNORE_INDEX] if targets.has_masked_targets else [])
            if labels and (min(labels) < 0 or max(labels) >= targets.num_classes):
                span = f"{min(labels)} to {max(labels)}"
                largest = targets.num_classes - 1
                raise self.reject(f"must return labels from 0 to {largest}, but returned labels from {span}")
        return x.detach(), y.detach()


def is_interruption(error: Exception) -> bool:
    """Whether time or memory has run out. That must not choose another way to compute, which rounds differently."""
    return isinstance(error, ClientTimeoutError | torch.OutOfMemoryError) or is_allocation_error(error)


def is_finite(tensor: Tensor) -> bool:
    """Return whether all entries are finite."""
    if tensor.numel() <= 1:
        return not tensor.numel() or isfinite(tensor.item())
    # The sum is much faster to compute than a test of each entry, but it can overflow.
    return isfinite(tensor.detach().sum().item()) or bool(tensor.isfinite().all())


def find_hook_methods(hooks: tuple[tuple[ClientHooks, ClientHookInputs], ...], name: str) -> list[HookMethod]:
    """Return the hooks' overrides of the method `name`, in order."""
    methods = []
    for index, (hook, inputs) in enumerate(hooks):
        if isinstance(hook, PersonalizedHook) and hook.is_copy and name != "adjust_batch":
            continue
        own = hook.hook if isinstance(hook, PersonalizedHook) else hook
        if overrides(own, name):
            methods.append(HookMethod(own, name, index, inputs))
    return methods
