"""Load initial weights from a safetensors file, or from a run's params.npz."""

from __future__ import annotations

import io
import re
import zlib
from collections.abc import Collection, Iterator, Mapping
from zipfile import BadZipFile

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import nn

from fedsim.core import ScenarioError
from fedsim.models.initialization import PER_CLIENT, WeightsFile

_ZIP_START = b"PK\x03\x04"
_OTHER_MODELS = re.compile(r"nodes|cluster|cluster\.\d+\..+")
"""The arrays that a run with peers or clusters saves beside its mean model."""


def load_initial_weights(module: nn.Module, weights: WeightsFile) -> None:
    """Load a module's parameters and persistent buffers from a file.

    Raises
    ------
    ScenarioError : the file has an unknown format, or its names or shapes differ from the module's. The error
        lists every difference.
    """
    saved = {name: value for name, value in _read(weights).items() if not name.startswith(PER_CLIENT)}
    for name in filter(_OTHER_MODELS.fullmatch, saved.keys() - module.state_dict().keys()):
        del saved[name]
    _load_tensors(module, saved, weights)


def load_client_weights(module: nn.Module, weights: WeightsFile, num_clients: int) -> Iterator[nn.Module]:
    """Yield the module with each client's weights in turn, if the file has such weights."""
    saved = {
        name.removeprefix(PER_CLIENT): rows for name, rows in _read(weights).items() if name.startswith(PER_CLIENT)
    }
    for name, rows in saved.items():
        if rows.shape[:1] != (num_clients,):
            text = f"{PER_CLIENT}{name} of shape {tuple(rows.shape)}, but the data have {num_clients} clients"
            raise ScenarioError(f"model.init.file: {weights.file} holds {text}; use as many clients as the file has")
    for client in range(num_clients if saved else 0):
        _load_tensors(module, {name: rows[client] for name, rows in saved.items()}, weights)
        yield module


def _read(weights: WeightsFile) -> dict[str, torch.Tensor]:
    assert weights.content is not None, "the main process reads the file before it builds the module"
    try:
        if not weights.content.startswith(_ZIP_START):
            return load(weights.content)
        with np.load(io.BytesIO(weights.content), allow_pickle=False) as arrays:
            return {name: torch.from_numpy(array) for name, array in arrays.items()}
    except (SafetensorError, BadZipFile, ValueError, TypeError, EOFError, zlib.error) as error:
        text = f"is not a safetensors file or a run's params.npz ({error})"
        advice = "save a state_dict with safetensors.torch.save_file"
        raise ScenarioError(f"model.init.file: {weights.file} {text}; {advice}") from error


def _load_tensors(module: nn.Module, saved: Mapping[str, torch.Tensor], weights: WeightsFile) -> None:
    wanted = module.state_dict(keep_vars=True)
    names = match_state_dict_names(saved, wanted)
    loaded = {names[name]: value for name, value in saved.items()}
    # A tied tensor needs only one of its names. The format cannot store sparse tensors.
    needed = {id(value): name for name, value in reversed(wanted.items()) if value.layout == torch.strided}
    present = {id(wanted[name]) for name in loaded if name in wanted}
    lines = [f"lacks {name}" for key, name in reversed(needed.items()) if key not in present]
    lines += [f"holds {name}, which the model does not have" for name in loaded if name not in wanted]
    lines += [
        f"holds {name} of shape {tuple(value.shape)}, but the model expects shape {tuple(wanted[name].shape)}"
        for name, value in loaded.items()
        if name in wanted and value.shape != wanted[name].shape
    ]
    if lines:
        raise ScenarioError("\n".join(f"model.init.file: {weights.file} {line}" for line in lines))
    with torch.no_grad():
        for name, value in loaded.items():
            if wanted[name].layout == torch.strided:
                wanted[name].copy_(value)
            else:
                wanted[name].copy_(value.to_sparse(layout=wanted[name].layout))


def match_state_dict_names(saved: Collection[str], wanted: Collection[str]) -> dict[str, str]:
    """Map each tensor name in a weights file to the module's name for it. A name without a match maps to itself.

    The names can differ because wrappers add prefixes: `DataParallel` and `DistributedDataParallel` add `module.`, and
    `torch.compile` adds `_orig_mod.`. These prefixes are ignored anywhere in a name, both in the file and in the
    module. An identical name is preferred. A name with several possible matches counts as having none.

    >>> match_state_dict_names(["module._orig_mod.fc.weight", "module.extra"], ["fc.weight"])
    {'module._orig_mod.fc.weight': 'fc.weight', 'module.extra': 'module.extra'}
    """
    for prefix in ("", "module.", "_orig_mod.", "module._orig_mod.", "_orig_mod.module."):
        if all(name.startswith(prefix) and name.removeprefix(prefix) in wanted for name in saved):
            return {name: name.removeprefix(prefix) for name in saved}
    saved_names = _map_unprefixed_to_full_tensor_names(saved)
    module_names = _map_unprefixed_to_full_tensor_names(wanted)
    matches = {
        name: module_names[bare] for bare, name in saved_names.items() if bare in module_names and name not in wanted
    }
    return {name: matches.get(name, name) for name in saved}


def _map_unprefixed_to_full_tensor_names(names: Collection[str]) -> dict[str, str]:
    """Map tensor names with `module.` and `_orig_mod.` removed to the full names. Ambiguous names are left out."""
    groups: dict[str, list[str]] = {}
    for name in names:
        *path, key = name.split(".")
        bare = ".".join([*(part for part in path if part not in ("module", "_orig_mod")), key])
        groups.setdefault(bare, []).append(name)
    return {bare: group[0] for bare, group in groups.items() if len(group) == 1}
