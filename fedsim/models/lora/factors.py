"""Find the LoRA factors A and B of each layer in the model's flat parameter vector."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import Layout
from fedsim.models.lora.config import Lora
from fedsim.models.lora.methods.base import Factor

PEFT_ADAPTER_NAME = "default"
"""The name that the library peft gives to a module's only LoRA adapter."""
RESIDUAL_BUFFER_NAME = "lora_residual"
"""The name of the buffer that accumulates the server's changes to a layer's base weight (FedEx-LoRA)."""

Array = npt.NDArray[Any]


def get_factor_name_suffix(factor: Factor) -> str:
    """Return the suffix that peft appends to a layer's name to name the LoRA factor A or B.

    >>> get_factor_name_suffix("A")
    '.lora_A.default.weight'
    """
    return f".lora_{factor}.{PEFT_ADAPTER_NAME}.weight"


def find_tensors_frozen_in_round(lora: Lora | None, layout: Layout, round: int) -> frozenset[int]:
    """Return the indices of the LoRA tensors that are frozen in a round. RoLoRA trains A and B in alternate rounds."""
    factor = None if lora is None else lora.method_implementation.get_factor_frozen_in_round(round)
    if factor is None:
        return frozenset()
    return frozenset(k for k, name in enumerate(layout.names) if name.endswith(get_factor_name_suffix(factor)))


def mask_parameters_frozen_in_round(lora: Lora | None, layout: Layout, round: int) -> npt.NDArray[np.bool_] | None:
    """Return a boolean mask of the parameters that are frozen in a round, or None if all are trained.

    Only RoLoRA freezes parameters per round, because it trains the LoRA factors A and B in alternate rounds.
    """
    tensors = find_tensors_frozen_in_round(lora, layout, round)
    return np.repeat([k in tensors for k in range(len(layout.names))], layout.sizes) if tensors else None


@dataclass(frozen=True, eq=False)
class AdapterLayout:
    """Locates each layer's LoRA factors B and A within the global model's flat parameter vector.

    Attributes
    ----------
    lora : the LoRA options.
    layout : the names and shapes of the tensors that the server holds.
    frozen_factors : the values of the factors that never train, by name.
    """

    lora: Lora
    layout: Layout
    frozen_factors: Mapping[str, Array] = field(default_factory=dict)

    @cached_property
    def layer_names(self) -> tuple[str, ...]:
        """The names of the layers for which the server has both LoRA factors, A and B.

        A layer is left out if the clients keep one of its factors to themselves.
        """
        known = dict.fromkeys((*self.layout.names, *self.frozen_factors))
        with_b = (
            name.removesuffix(get_factor_name_suffix("B"))
            for name in known
            if name.endswith(get_factor_name_suffix("B"))
        )
        return tuple(layer for layer in with_b if layer + get_factor_name_suffix("A") in known)

    @cached_property
    def non_lora_parameter_mask(self) -> npt.NDArray[np.bool_]:
        """A mask of the flat parameters that are not LoRA factors, such as those of a classification head."""
        factors = {layer + get_factor_name_suffix(factor) for layer in self.layer_names for factor in ("A", "B")}
        return np.repeat([name not in factors for name in self.layout.names], self.layout.sizes)

    @cached_property
    def fedex_corrected_weight_shapes(self) -> tuple[tuple[int, ...], ...]:
        """The shapes of the pretrained weight matrices that the server corrects under FedEx-LoRA. Empty otherwise."""
        named = zip(self.layout.buffers.names, self.layout.buffers.shapes, strict=True)
        return tuple(shape for name, shape in named if name.endswith(RESIDUAL_BUFFER_NAME))

    def iterate_factors(self, params: Array) -> Iterator[tuple[Array, Array]]:
        """Yield each layer's LoRA factors B and A in float64, taken from the model's flat parameter vector.

        B has the shape (outputs, rank), and A has the shape (rank, inputs).
        """
        tensors = {**self.layout.split_into_views(params), **self.frozen_factors}
        for layer in self.layer_names:
            b = tensors[layer + get_factor_name_suffix("B")]
            a = tensors[layer + get_factor_name_suffix("A")]
            yield b.astype(np.float64), a.astype(np.float64)

    def iterate_factor_updates(self, updates: Array) -> Iterator[tuple[Array, Array]]:
        """Split a flat model update into the changes of the LoRA factors B and A, and yield one pair per layer.

        The change of a frozen factor is zero. If `updates` is a stack of several updates, such as one per client, the
        yielded changes are stacked in the same way.
        """
        zeros = {name: np.zeros((*updates.shape[:-1], *value.shape)) for name, value in self.frozen_factors.items()}
        tensors = {**self.layout.split_into_views(updates), **zeros}
        for layer in self.layer_names:
            yield tensors[layer + get_factor_name_suffix("B")], tensors[layer + get_factor_name_suffix("A")]

    def iterate_fedex_weight_corrections(self, params: Array) -> Iterator[Array]:
        """Yield, for each LoRA layer, the sum of the corrections that FedEx-LoRA has made to its pretrained weight.

        Each matrix is a view into the flat parameter vector `params`.
        """
        buffers = Layout(self.layout.buffers.names, self.layout.buffers.shapes).split_into_views(
            params[self.layout.size :]
        )
        return (buffers[f"{layer}.base_layer.{RESIDUAL_BUFFER_NAME}"] for layer in self.layer_names)

    def count_fedex_download_bytes(self, ranks: Array) -> Array:
        """Return the bytes that each client downloads to receive FedEx-LoRA's corrections to the pretrained weights.

        The server adds a low-rank correction to the weights in each round. `ranks` has one entry per client: the total
        rank of the corrections that the client has not yet received. For each layer, the client downloads them either
        as low-rank factors or as one dense matrix, whichever is smaller.
        """
        sizes = (np.minimum(m * n, (m + n) * ranks) for m, n in self.fedex_corrected_weight_shapes)
        return 4 * sum(sizes, np.zeros_like(ranks))
