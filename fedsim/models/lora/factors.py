"""The places of the LoRA factors in a model's flat vector."""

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

ADAPTER = "default"
"""peft's name for a module's only adapter."""
RESIDUAL = "lora_residual"
"""The name of the buffer that accumulates the server's changes to a layer's base weight (FedEx-LoRA)."""

Array = npt.NDArray[Any]


def factor_suffix(factor: Factor) -> str:
    """Return what follows a layer's name in the name of one of its factors.

    >>> factor_suffix("A")
    '.lora_A.default.weight'
    """
    return f".lora_{factor}.{ADAPTER}.weight"


def find_paused_tensors(lora: Lora | None, layout: Layout, round: int) -> frozenset[int]:
    """Return the indices of the layout's tensors that do not train in a round."""
    factor = None if lora is None else lora.variant.paused(round)
    if factor is None:
        return frozenset()
    return frozenset(k for k, name in enumerate(layout.names) if name.endswith(factor_suffix(factor)))


def find_paused_entries(lora: Lora | None, layout: Layout, round: int) -> npt.NDArray[np.bool_] | None:
    """Return the mask (d,) of the entries that do not train in a round, or None if all of them train."""
    tensors = find_paused_tensors(lora, layout, round)
    return np.repeat([k in tensors for k in range(len(layout.names))], layout.sizes) if tensors else None


@dataclass(frozen=True, eq=False)
class Adapters:
    """The adapters of the global model.

    Attributes
    ----------
    lora : the options.
    layout : the tensors that the server holds.
    frozen : the values of the factors that never train, by name.
    """

    lora: Lora
    layout: Layout
    frozen: Mapping[str, Array] = field(default_factory=dict)

    @cached_property
    def layers(self) -> tuple[str, ...]:
        """The names of the layers of which the server knows both factors. A private factor is not known."""
        known = dict.fromkeys((*self.layout.names, *self.frozen))
        with_b = (name.removesuffix(factor_suffix("B")) for name in known if name.endswith(factor_suffix("B")))
        return tuple(layer for layer in with_b if layer + factor_suffix("A") in known)

    @cached_property
    def others(self) -> npt.NDArray[np.bool_]:
        """The mask (d,) of the entries that are not factors of `layers`, such as a task head."""
        factors = {layer + factor_suffix(factor) for layer in self.layers for factor in ("A", "B")}
        return np.repeat([name not in factors for name in self.layout.names], self.layout.sizes)

    @cached_property
    def base_shapes(self) -> tuple[tuple[int, ...], ...]:
        """The shape (m, n) of each layer whose base weight the server changes."""
        named = zip(self.layout.buffers.names, self.layout.buffers.shapes, strict=True)
        return tuple(shape for name, shape in named if name.endswith(RESIDUAL))

    def factors(self, params: Array) -> Iterator[tuple[Array, Array]]:
        """Yield B (m, r) and A (r, n) of each layer of a model (d + b,), in float64."""
        known = {**self.layout.views(params), **self.frozen}
        for layer in self.layers:
            b, a = known[layer + factor_suffix("B")], known[layer + factor_suffix("A")]
            yield b.astype(np.float64), a.astype(np.float64)

    def changes(self, updates: Array) -> Iterator[tuple[Array, Array]]:
        """Yield dB (..., m, r) and dA (..., r, n) of each layer for updates (..., d). A frozen factor has zeros."""
        still = {name: np.zeros((*updates.shape[:-1], *value.shape)) for name, value in self.frozen.items()}
        known = {**self.layout.views(updates), **still}
        for layer in self.layers:
            yield known[layer + factor_suffix("B")], known[layer + factor_suffix("A")]

    def residuals(self, params: Array) -> Iterator[Array]:
        """Yield the accumulated change (m, n) of each layer's base, as a view of a model (d + b,)."""
        buffers = Layout(self.layout.buffers.names, self.layout.buffers.shapes).views(params[self.layout.size :])
        return (buffers[f"{layer}.base_layer.{RESIDUAL}"] for layer in self.layers)

    def count_base_bytes(self, ranks: Array) -> int:
        """Return the bytes that clients download to catch up on changes of the base with total `ranks` (k,).

        For each layer a client fetches the low-rank factors of all changes, or their dense sum if that is smaller.
        """
        return 4 * sum(int(np.minimum(m * n, (m + n) * ranks).sum()) for m, n in self.base_shapes)
