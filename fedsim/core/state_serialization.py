"""Convert the state of a strategy or a run to named arrays and back, so that checkpoints need no pickle.

A checkpoint holds the result of `pack_state`: the arrays from `flatten_state`, and a JSON outline of how they are
nested. With the outline, a state can be restored even if its structure has changed since the run began. The outline
contains no module names, so a class can move without breaking stored checkpoints.
"""

from __future__ import annotations

import json
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import MISSING, Field, fields, is_dataclass, replace
from functools import cache, partial, reduce
from importlib import import_module
from pathlib import Path
from typing import IO, Any, Self, TypeVar

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import ConstantDuringRun
from fedsim.core.gpu_arrays import is_on_gpu

T = TypeVar("T")
Arrays = dict[str, npt.NDArray[Any]]
OUTLINE = "#outline"
"""The key of the outline among the arrays. It cannot collide with a dotted name."""
PLAIN = (bool, int, float, str)


class UnsavableError(TypeError):
    """The state of a strategy or plugin contains a value that cannot be saved in a checkpoint."""


class VariableSizeState(ABC):
    """Base class of checkpointed states whose structure can change in a run, such as their number of clusters."""

    @abstractmethod
    def build_placeholder_for_restore(self, arrays: Mapping[str, npt.NDArray[Any]]) -> Self:
        """Return a placeholder server state into which the saved checkpoint `arrays` can be loaded.

        The placeholder has the same structure as the saved state, such as the same number of client clusters. Loading
        replaces all of its values.
        """


def _iterate_nested_values(value: Any) -> Iterator[tuple[str, Any]] | None:
    if isinstance(value, ConstantDuringRun):
        return iter(())  # a state may refer to constants, but they are not part of it
    if is_dataclass(value) and not isinstance(value, type):
        return ((f.name, getattr(value, f.name)) for f in fields(value))
    if isinstance(value, Mapping):
        return ((str(key), value[key]) for key in sorted(value, key=str))
    if isinstance(value, tuple | list):
        return ((str(index), item) for index, item in enumerate(value))
    return None


def _join_dotted_name(prefix: str, name: str) -> str:
    return f"{prefix}.{name}" if prefix else name


def flatten_state(state: Any, prefix: str = "") -> Arrays:
    """Convert nested dataclasses, mappings, sequences, arrays, numbers and None to arrays keyed by dotted name.

    >>> sorted(flatten_state({"a": np.zeros(2), "b": (1, 2.5)}))
    ['a', 'b.0', 'b.1']

    Raises
    ------
    UnsavableError : two values have the same dotted name, as in {"a": {"b": 1}, "a.b": 2}.
    """
    children = _iterate_nested_values(state)
    if children is not None:
        arrays: Arrays = {}
        for name, child in children:
            parts = flatten_state(child, _join_dotted_name(prefix, name))
            if duplicates := arrays.keys() & parts.keys():
                raise UnsavableError(
                    f"two values in the state of a strategy or plugin would be checkpointed under the same name, "
                    f"{min(duplicates)}; rename one of them"
                )
            arrays |= parts
        return arrays
    if _is_tensor(state):
        # NumPy lacks bfloat16, which float32 holds exactly.
        is_narrow = state.is_floating_point() and state.element_size() < 4
        return {prefix: (state.float() if is_narrow else state).numpy(force=True)}
    if state is None:
        return {}
    return {prefix: np.asarray(str(state) if _exceeds_64_bit_integer(state) else state)}


def _is_tensor(value: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor) and value.layout == torch.strided


def _restore_tensor(array: npt.NDArray[Any], dtype: str, requires_grad: bool, template: Any) -> Any:
    # Only a state with tensors needs PyTorch.
    torch = import_module("torch")
    device = template.device if _is_tensor(template) else "cpu"
    return torch.tensor(array, dtype=getattr(torch, dtype), device=device, requires_grad=requires_grad)


def _exceeds_64_bit_integer(value: Any) -> bool:
    """Return whether a value is an integer that does not fit in 64 bits."""
    return type(value) is int and not -(2**63) <= value < 2**64


def pack_state(state: Any) -> Arrays:
    """Convert a nested state to named arrays for a checkpoint. `restore_state` rebuilds the state from them.

    Raises
    ------
    UnsavableError : the state contains something other than numbers, strings, arrays, tensors and None, nested in
        dataclasses, mappings and sequences.
    """
    outline = json.dumps(_describe_state_structure(state, ""), separators=(",", ":"))
    return flatten_state(state) | {OUTLINE: np.frombuffer(outline.encode(), np.uint8)}


def _describe_state_structure(value: Any, prefix: str) -> Any:
    """Describe the nested structure of a checkpointed state as JSON, so that it can be rebuilt from flat arrays.

    A leaf is described by its type name, and a container by its type name and the descriptions of its children.
    """
    if value is None:
        return "none"
    if isinstance(value, ConstantDuringRun):
        return "constant"
    if is_dataclass(value) and not isinstance(value, type):
        parts = {
            name: _describe_state_structure(part, _join_dotted_name(prefix, name))
            for name, part in _iterate_nested_values(value) or ()
        }
        return ["fields", parts, type(value).__qualname__]
    if isinstance(value, Mapping):
        return [
            "mapping",
            [
                [
                    _convert_dict_key_for_json(key, prefix),
                    _describe_state_structure(value[key], _join_dotted_name(prefix, str(key))),
                ]
                for key in value
            ],
        ]
    if isinstance(value, tuple | list):
        kind = "tuple" if isinstance(value, tuple) else "list"
        return [
            kind,
            [
                _describe_state_structure(part, _join_dotted_name(prefix, str(index)))
                for index, part in enumerate(value)
            ],
        ]
    # isinstance would also match np.float64, and restoring that as a Python float would change the dtype of sums.
    if type(value) in PLAIN:
        return "digits" if _exceeds_64_bit_integer(value) else "plain"
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return "array" if isinstance(value, np.ndarray) else "number"
    if is_on_gpu(value):
        return "array"
    if _is_tensor(value):
        return ["tensor", [str(value.dtype).removeprefix("torch."), value.requires_grad]]
    detail = " of objects" if isinstance(value, np.ndarray) else ""
    raise UnsavableError(
        f"{prefix or 'the state'} is a {type(value).__name__}{detail}, which cannot be saved; "
        "use numbers, strings, arrays and tensors"
    )


def _convert_dict_key_for_json(key: Any, prefix: str) -> str | int:
    if isinstance(key, str):
        return key
    if isinstance(key, int | np.integer):
        return int(key)
    raise UnsavableError(
        f"{prefix or 'the state'} has a key of type {type(key).__name__}; keys must be strings or integers "
        "to be saved in a checkpoint"
    )


def restore_state(template: T, arrays: Mapping[str, npt.NDArray[Any]], modules: Sequence[str] = ()) -> T:
    """Rebuild a nested state, such as a strategy's server state, from the arrays that were saved in a checkpoint.

    Parameters
    ----------
    template : an example of the state, such as the run's initial state. It provides what a checkpoint does not save:
        dataclass types, objects that never change, and fields that newer releases added. It also provides the nesting,
        if the checkpoint does not record it.
    arrays : the saved arrays, as `pack_state` returned them.
    modules : the modules to search first if the checkpoint refers to a dataclass that is not in the template.

    >>> restore_state({"n": 0}, pack_state({"n": 7, "seen": [3]}))
    {'n': 7, 'seen': [3]}
    >>> restore_state({"n": 0}, flatten_state({"n": 7}))
    {'n': 7}
    """
    outline = json.loads(arrays[OUTLINE].tobytes()) if OUTLINE in arrays else _describe_state_structure(template, "")
    restored: T = _restore_state_value(
        template, outline, arrays, "", cache(partial(_find_checkpoint_dataclass, tuple(modules)))
    )
    return restored


def _restore_state_value(
    template: Any,
    outline: Any,
    arrays: Mapping[str, npt.NDArray[Any]],
    prefix: str,
    find: Callable[[str, frozenset[str]], Any],
) -> Any:
    def restore_child(child_template: Any, part: Any, name: object) -> Any:
        return _restore_state_value(child_template, part, arrays, _join_dotted_name(prefix, str(name)), find)

    if isinstance(template, VariableSizeState):
        head = f"{prefix}." if prefix else ""
        template = template.build_placeholder_for_restore(
            {n.removeprefix(head): array for n, array in arrays.items() if n.startswith(head)}
        )
        outline = outline if OUTLINE in arrays else _describe_state_structure(template, prefix)
    kind: str = outline if isinstance(outline, str) else outline[0]
    parts: Any = () if isinstance(outline, str) else outline[1]
    if kind in ("none", "constant"):
        return None if kind == "none" else template
    if kind == "fields":
        template_or_class: Any = template if is_dataclass(template) else find(outline[-1], frozenset(parts))
        values = {
            f.name: restore_child(getattr(template, f.name, None), parts[f.name], f.name)
            for f in fields(template_or_class)
            if f.name in parts or not _has_field_default(f)
        }
        return replace(template, **values) if template is template_or_class else template_or_class(**values)
    if kind == "mapping":
        template_items = template if isinstance(template, Mapping) else {}
        return {key: restore_child(template_items.get(key), part, key) for key, part in parts}
    if kind in ("tuple", "list"):
        templates = (*template, *[None] * len(parts)) if isinstance(template, tuple | list) else [None] * len(parts)
        items = [restore_child(templates[k], part, k) for k, part in enumerate(parts)]
        if kind == "list":
            return items
        return type(template)(*items) if hasattr(template, "_fields") else tuple(items)
    stored = arrays[prefix]
    if kind == "array":
        return np.array(stored)
    if kind == "tensor":
        return _restore_tensor(stored, parts[0], parts[1], template)
    if kind == "digits":
        return int(stored.item())
    return stored.item() if kind == "plain" else stored[()]


def _has_field_default(field: Field[Any]) -> bool:
    return field.default is not MISSING or field.default_factory is not MISSING


def _find_checkpoint_dataclass(preferred: tuple[str, ...], name: str, stored: frozenset[str]) -> Any:
    """Find the dataclass that a checkpoint refers to, by its name or, if it was renamed, by its field names."""

    def has_stored_fields(candidate: Any) -> bool:
        if not (isinstance(candidate, type) and is_dataclass(candidate)):
            return False
        required = {f.name for f in fields(candidate) if not _has_field_default(f)}
        return required <= stored <= {f.name for f in fields(candidate)}

    loaded = [*sys.modules][::-1]  # Newest first, since an edited plugin is loaded again under another name.
    fedsim_modules = [module for module in loaded if module.startswith("fedsim.")]
    namespaces = {
        module: getattr(sys.modules.get(module), "__dict__", {}) for module in (*preferred, *fedsim_modules, *loaded)
    }
    first, *nested = name.split(".")
    for namespace in namespaces.values():
        outermost = namespace.get(first)
        candidate = reduce(lambda outer, part: getattr(outer, part, None), nested, outermost)
        if has_stored_fields(candidate):
            return candidate
    renamed = {
        candidate
        for module in (*preferred, *fedsim_modules)
        for candidate in list(namespaces[module].values())
        if has_stored_fields(candidate)
    }
    exact = [candidate for candidate in renamed if len(fields(candidate)) == len(stored)] or [*renamed]
    if len(exact) != 1:
        raise TypeError(f"the checkpoint holds a {name} with the fields {sorted(stored)}, but no such dataclass exists")
    return exact[0]


def save_arrays(file: Path | IO[bytes], arrays: Mapping[str, Any]) -> None:
    """Write named arrays to an uncompressed .npz file."""
    np.savez(file, **arrays)
