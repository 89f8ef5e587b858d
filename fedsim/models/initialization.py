"""Weight initialization. NumPy draws the initial weights from the run's seed, without any global generator.

Two values of `init` draw nothing here: `module` keeps the module's own values, and `{file: ...}` loads saved weights.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from math import prod, sqrt
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError, safe_open

from fedsim.core import Layout, ScenarioError, rng
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.contracts import Parameters
from fedsim.core.run_files import PARAMS_FILE

InitScheme = Literal["glorot", "xavier", "torch", "module", "kaiming", "kaiming_hidden", "caffe_xavier"]
"""The names of the weight initialization schemes. `module` keeps the module's own seeded initialization."""
PER_CLIENT = "clients/"
"""In a weights file, the prefix of tensors whose first axis is the client."""


@dataclass(frozen=True, kw_only=True)
class WeightsFile:
    """A file or a stored run from which a model's initial weights are loaded."""

    file: InputPath
    """A run's folder, its `params.npz`, or a safetensors file with the module's `state_dict()`.
    The names may have the prefixes `module.` and `_orig_mod.`,
    which DataParallel and torch.compile add. For gossip's independent models, `clients/NAME` holds the tensor NAME
    of all clients, as in the record of a deployment."""
    content: bytes | None = field(default=None, compare=False, repr=False, metadata={"internal": True})

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the file that is hashed. A run's folder stands for its params.npz."""
        return {"file": {"": self._locate(folder)}}

    def _locate(self, folder: str) -> Path:
        path = resolve_path(self.file, folder)
        return path / PARAMS_FILE if os.path.isdir(path) else path

    def read(self, folder: str) -> WeightsFile:
        """Read the weights file, and return a copy of this config with its content, which is sent to the workers."""
        try:
            return replace(self, content=self._locate(folder).read_bytes())
        except OSError as error:
            raise ScenarioError(f"model.init.file: {self.file} cannot be read: {error.strerror}") from error


def count_client_models(weights: WeightsFile, folder: str) -> int:
    """Return the number of clients that have their own model in a weights file; 0 if it cannot be read."""
    try:
        with safe_open(resolve_path(weights.file, folder), "numpy") as file:
            names = [name for name in list(file.keys()) if name.startswith(PER_CLIENT)]
            return min((int(file.get_slice(name).get_shape()[0]) for name in names), default=0)
    except (OSError, SafetensorError, IndexError):
        return 0


def draw_initial_parameters(
    scheme: InitScheme, layout: Layout, seed: int, *numbers: int, module_values: Parameters | None = None
) -> Parameters:
    """Draw a model's initial parameters from the seed with an initialization scheme, and return a flat vector.

    `numbers` are extra integers that are mixed into the seed. In gossip training, passing a client's index gives that
    client its own initial parameters.

    Below, fan_in is the number of inputs of a unit, and fan_out is the number of units times the kernel size. U is the
    uniform distribution, and N is the normal distribution. The schemes are:

    - `glorot`, also called `xavier` (Glorot and Bengio 2010, eq. 16): weights U(-b, b) with
      b = sqrt(6 / (fan_in + fan_out)), biases 0.
    - `torch`, PyTorch's default for linear and convolution layers: weights and biases U(-b, b) with
      b = 1 / sqrt(fan_in).
    - `kaiming` (He et al., ICCV 2015, eq. 10, for ReLU): weights N(0, 2 / fan_in), biases 0.
    - `kaiming_hidden`: `kaiming` for the hidden layers, and `torch` for the last declared layer, which has no ReLU. The
      initial logits then have one sixth of their variance under `kaiming`, so larger learning rates are stable.
    - `caffe_xavier`, Caffe's `xavier` initializer with its default setting FAN_IN (caffe/filler.hpp): weights
      U(-b, b) with b = sqrt(3 / fan_in), of variance 1 / fan_in, biases 0.

    Vectors and scalars other than biases, such as the scale of a normalization layer, are not drawn. They are copied
    from `module_values`, the PyTorch module's own initial parameters, or set to 1 if that argument is None.
    """
    stream = rng.create_generator(seed, "model", *numbers)
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    flat = np.ones(layout.size, np.float32) if module_values is None else module_values.copy()
    matrices = [name for name, shape in shapes.items() if len(shape) > 1]
    hidden, last = ("kaiming", "torch") if scheme == "kaiming_hidden" else (scheme, scheme)
    for name, view in layout.split_into_views(flat).items():
        layer, dot, role = name.rpartition(".")
        matrix = f"{layer}{dot}{role.replace('bias', 'weight')}"  # A bias uses its weight's scheme and fans.
        layer_scheme = last if matrix in matrices[-1:] else hidden
        weight = shapes.get(matrix, view.shape)
        if "bias" in role and (layer_scheme != "torch" or len(weight) < 2):
            view[...] = 0.0
        elif len(weight) < 2:
            continue
        elif layer_scheme == "kaiming":
            deviation = np.float32(sqrt(2 / _compute_fan_in_and_out(weight)[0]))
            view[...] = stream.standard_normal(view.shape, dtype=np.float32) * deviation
        else:
            view[...] = _draw_uniform_weights(stream, _compute_uniform_init_bound(weight, layer_scheme), view.shape)
    return flat


def _draw_uniform_weights(stream: np.random.Generator, bound: float, shape: tuple[int, ...]) -> npt.NDArray[np.float32]:
    return (stream.random(shape, dtype=np.float32) * np.float32(2 * bound)) - np.float32(bound)


def _compute_uniform_init_bound(weight: tuple[int, ...], scheme: str) -> float:
    """Return the bound b for initializing a weight tensor from U(-b, b) under a scheme such as Glorot's.

    `weight` is the tensor's shape, (out, in, *kernel).
    """
    fan_in, fan_out = _compute_fan_in_and_out(weight)
    if scheme in ("glorot", "xavier"):
        return sqrt(6 / (fan_in + fan_out))
    return sqrt(3 / fan_in) if scheme == "caffe_xavier" else 1 / sqrt(fan_in)


def _compute_fan_in_and_out(weight: tuple[int, ...]) -> tuple[int, int]:
    receptive = prod(weight[2:])
    return weight[1] * receptive, weight[0] * receptive
