"""Let fedsim call any module as `module(x) -> Tensor`, also if it takes a dict of inputs or returns several tensors.

Hooks do the conversion instead of a wrapper, so that the module keeps its class and its parameter names. They leave
other calls alone, such as `module(**batch, labels=y).loss` in a custom training loop.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core import ScenarioError
from fedsim.core.model_input_fields import ATTENTION_MASK, InputFields
from fedsim.models.modules import torch_private
from fedsim.plugins.type_hints import signature
from fedsim.task.whole_output import attach_whole_output

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
"""The positional and keyword arguments of a call."""
_KEEPS_ALL_OUTPUTS = ContextVar("keeps_all_outputs", default=False)


def add_input_output_hooks(module: nn.Module, fields: InputFields | None, logits: LogitsHook | None = None) -> None:
    """Add hooks that let fedsim call a module with one input tensor and get one tensor of logits back.

    `fields` describes how named inputs, such as `input_ids` and `attention_mask`, are concatenated into one tensor. It
    is None if the module takes a plain tensor.

    Raises
    ------
    ScenarioError : the module cannot take the named inputs, because it is TorchScript or requires another argument.
    """
    if torch_private.is_torchscript(module):  # It cannot have hooks.
        if fields is not None:
            raise ScenarioError("model: a TorchScript module cannot take a dict of inputs; use the Python module")
        return
    original = torch_private.unwrap_compiled(module)
    if fields is not None:
        module.register_forward_pre_hook(
            _UnpackDictInputsHook(fields, find_forward_keyword_names(original, fields)), with_kwargs=True
        )
    if type(original) is nn.Sequential or not type(original).__module__.startswith("torch."):
        module.register_forward_hook(logits or LogitsHook(), with_kwargs=True)


def remove_input_output_hooks(module: nn.Module) -> None:
    """Let a module take and return what its own `forward` does."""
    for hooks in (torch_private.get_forward_pre_hooks(module), torch_private.get_forward_hooks(module)):
        for key in [key for key, hook in hooks.items() if isinstance(hook, LogitsHook | _UnpackDictInputsHook)]:
            del hooks[key]


def unpack_dict_inputs(x: Tensor, fields: InputFields) -> dict[str, Tensor]:
    """Split a batch tensor into a model's named inputs, such as `input_ids` and `attention_mask`.

    Each row of `x` holds the concatenated inputs of one example. Padding beyond the longest sequence is removed.

    >>> from fedsim.core.model_input_fields import InputField
    >>> both = InputFields(tuple(InputField(name, (3,), "int64") for name in ("input_ids", "attention_mask")), True)
    >>> unpack_dict_inputs(torch.tensor([[7, 8, 0, 1, 1, 0], [9, 0, 0, 1, 0, 0]]), both)["input_ids"].tolist()
    [[7, 8], [9, 0]]
    """
    columns = fields.columns
    tensors = {field.name: x[:, columns[field.name]].reshape(len(x), *field.shape) for field in fields.fields}
    if fields.padded:
        mask = tensors[ATTENTION_MASK]
        positions = torch.arange(1, mask.shape[1] + 1, device=x.device)
        pads_left = fields.padding_side == "left"
        longest = int(((positions.flip(0) if pads_left else positions) * (mask != 0)).max()) or mask.shape[1]
        kept = slice(-longest, None) if pads_left else slice(longest)
        tensors = {
            name: value[:, kept] if value.shape[1:2] == mask.shape[1:] else value for name, value in tensors.items()
        }
    return {field.name: tensors[field.name].to(getattr(torch, field.dtype)).contiguous() for field in fields.fields}


def has_dynamic_padding(module: nn.Module) -> bool:
    """Return whether a module trims padding per batch, so that its sequence length varies between batches."""
    return any(
        isinstance(hook, _UnpackDictInputsHook) and hook.fields.padded for hook in torch_private.list_hooks(module)
    )


@dataclass(frozen=True)
class _UnpackDictInputsHook:
    """A forward pre-hook that splits one concatenated tensor into a model's named inputs, such as `input_ids`.

    The attribute `keywords` names the inputs that are passed to `forward` as keyword arguments. If it is None, all
    inputs are passed together as one dict.
    """

    fields: InputFields
    keywords: tuple[str, ...] | None

    def __call__(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
        if len(args) != 1 or not isinstance(args[0], Tensor) or kwargs.keys() & self.fields.columns.keys():
            return None
        tensors = unpack_dict_inputs(args[0], self.fields)
        if self.keywords is None:
            return (tensors,), kwargs
        return (), {name: tensors[name] for name in self.keywords} | kwargs


def find_forward_keyword_names(module: nn.Module, fields: InputFields) -> tuple[str, ...] | None:
    """Return the names of the inputs that a module's `forward` takes as keywords, or None if it takes one dict."""
    parameters = signature(module.forward).parameters.values()
    named = [
        parameter for parameter in parameters if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    keywords = tuple(name for name in fields.columns if takes_any or any(parameter.name == name for parameter in named))
    lacking = [
        parameter.name for parameter in named if parameter.default is parameter.empty and parameter.name not in keywords
    ]
    if keywords and not lacking:
        return keywords
    if len(lacking) <= 1 and not any(parameter.name in fields.columns for parameter in named):
        return None
    raise ScenarioError(
        f"model: forward() needs the argument {lacking[0]}, but the inputs are {', '.join(fields.columns)}; "
        "name its parameters after the inputs, or let it take one dict"
    )


@dataclass(frozen=True)
class LogitsHook:
    """A forward hook that selects the logits from a tuple, a mapping or an object.

    `key` is `model.logits`. Without it, the hook takes the entry `logits`, or else the only tensor that has `units`
    outputs. If there is none, it leaves the output as it is, for `check_model_output` to explain.
    """

    key: int | str | None = None
    units: int | None = None
    input_shape: tuple[int, ...] | None = None
    """None if the module takes named inputs."""
    selects: bool = True
    """False if the module returns more than its logits only when its caller asks for that."""
    passes_on_output: bool = False
    """Whether the logits carry the whole output, for a loss that takes it."""

    def __call__(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> Any:
        logits = self._find_logits(args, kwargs, output)
        if self.passes_on_output and isinstance(logits, Tensor) and not isinstance(output, Tensor):
            return attach_whole_output(logits, output)
        return logits

    def _find_logits(self, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> Any:
        if "labels" in kwargs:
            return output
        is_plain_call = self.input_shape is None or (len(args) == 1 and not kwargs)
        if not isinstance(output, Tensor):
            selects = self.selects and is_plain_call and not _KEEPS_ALL_OUTPUTS.get()
            output = self.select(output) if selects else _find_by_name(output)
        # A bare `squeeze()` drops the first axis of a batch of one example.
        is_squeezed = isinstance(output, Tensor) and output.shape == (self.units,) != (1,)
        if (
            is_squeezed
            and self.input_shape
            and is_plain_call
            and getattr(args[0], "shape", ()) == (1, *self.input_shape)
        ):
            return output if _KEEPS_ALL_OUTPUTS.get() else output[None]
        return output

    def select(self, output: Any) -> Any:
        """Return the logits in an output, or else the output itself."""
        if self.key is not None:
            return _find_by_name(output, self.key)
        named = _find_by_name(output)
        if named is not output or self.units is None:
            return named
        tensors = [*{id(entry): entry for entry in list_output_tensors(output).values()}.values()]
        flat = [entry for entry in tensors if entry.ndim <= 2 and entry.shape[-1:] == (self.units,)]
        if self.units == 1:
            flat += [entry for entry in tensors if entry.ndim <= 1 and entry.shape != (1,)]
        wide = [entry for entry in tensors if entry.ndim > 2 and self.units in (entry.shape[1], entry.shape[-1])]
        fitting = flat or wide or tensors
        return fitting[0].float() if len(fitting) == 1 else output


def _find_by_name(output: Any, key: int | str = "logits") -> Any:
    if isinstance(output, Mapping):
        logits = output.get(key)
    elif isinstance(key, str):
        logits = getattr(output, key, None)
    else:
        logits = output[key] if isinstance(output, tuple | list) and -len(output) <= key < len(output) else None
    # A 16-bit pretrained model returns its own dtype. transformers also computes the loss in float32.
    return logits.float() if isinstance(logits, Tensor) else output


def list_output_tensors(output: Any) -> dict[Any, Tensor]:
    """Return the floating-point tensors of a tuple, a mapping or an object, by the keys that `model.logits` takes."""
    if isinstance(output, tuple | list):
        output = dict(enumerate(output))
    entries = output if isinstance(output, Mapping) else getattr(output, "__dict__", {})
    return {key: entry for key, entry in entries.items() if isinstance(entry, Tensor) and entry.is_floating_point()}


def select_logits(module: nn.Module, output: Any) -> Any:
    """Return what a call of a module gives if its `forward` returns `output`."""
    hook = next(
        (hook for hook in torch_private.get_forward_hooks(module).values() if isinstance(hook, LogitsHook)), None
    )
    if isinstance(output, Tensor):
        return output
    return _find_by_name(output) if hook is None else hook.select(output)


def keep_requested_outputs(module: nn.Module) -> None:
    """Stop selecting the logits from a module's tuples and mappings."""
    _change_logits_hook(module, selects=False)


def pass_on_whole_output(module: nn.Module) -> nn.Module:
    """Let a module's logits carry the tuple or mapping from which they are selected, and return the module."""
    _change_logits_hook(module, passes_on_output=True)
    return module


def _change_logits_hook(module: nn.Module, **changes: Any) -> None:
    hooks = torch_private.get_forward_hooks(module)
    for key, hook in hooks.items():
        if isinstance(hook, LogitsHook):
            hooks[key] = replace(hook, **changes)


@contextmanager
def keeping_all_outputs(*, keeps: bool = True) -> Iterator[None]:
    """Let modules return whole tuples and mappings inside the block, as a user's own training loop expects."""
    before = _KEEPS_ALL_OUTPUTS.set(keeps)
    try:
        yield
    finally:
        _KEEPS_ALL_OUTPUTS.reset(before)
