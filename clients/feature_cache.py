"""Keep the features that a frozen backbone computes for fixed batches of examples, within a memory budget.

A batch always holds the same examples, so its features have the same bits whether they are stored or computed again.
Results therefore do not depend on what a process has in its cache.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from dataclasses import replace
from functools import partial
from hashlib import sha256

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.convnets.tuned_sequential import ConvolutionSpeedups, find_convolution_speedups
from fedsim.models import Model
from fedsim.models.lora import find_lora
from fedsim.models.modules.frozen_backbone import Forward, FrozenBackbone, Part, find_frozen_backbone
from fedsim.models.modules.trial_run import trial_run

Entry = tuple[Tensor, ...]
_Place = tuple[slice, torch.dtype, tuple[int, ...]]
_ALIGNMENT = 64
BASE_BYTES = 32 << 20
"""A cache may take this much, plus `MEMORY_SHARE` of the bytes of the data and of the frozen weights."""
MEMORY_SHARE = 0.2
_ENTRY_BYTES = 1024
"""The approximate size of an entry apart from its values."""


class FeatureCache:
    """Stores entries in main memory until the budget is used up. The latest entry is kept in any case."""

    def __init__(self, module: nn.Module, data_bytes: int) -> None:
        frozen_bytes = sum(weight.nbytes for weight in module.parameters() if not weight.requires_grad)
        self.budget = BASE_BYTES + int(MEMORY_SHARE * (data_bytes + frozen_bytes))
        self.nbytes = 0
        # Small tensors that outlive large activations fragment the heap, so all entries share one block.
        self._block: Tensor | None = None
        self._entries: dict[Hashable, tuple[_Place, ...]] = {}
        self._latest: dict[Hashable, Entry] = {}

    def get(self, key: Hashable, compute: Callable[[], Entry]) -> Entry:
        """Return the entry of `key`, which must not be modified. `compute` makes it if it is not stored."""
        if key in self._entries:
            return tuple(map(self._view, self._entries[key]))
        if key in self._latest:
            return self._latest[key]
        self._latest = {}
        entry = compute()
        size = _ENTRY_BYTES + sum(tensor.nbytes for tensor in entry)
        if self.nbytes + size > self.budget:
            self._latest = {key: entry}
        else:
            self._entries[key] = tuple(self._store(entry))
            self.nbytes += size
        return entry

    def _store(self, entry: Entry) -> Iterator[_Place]:
        end = self.nbytes
        for tensor in entry:
            start = end + -end % _ALIGNMENT
            end = start + tensor.nbytes
            place = slice(start, end), tensor.dtype, tuple(tensor.shape)
            self._view(place).copy_(tensor)
            yield place

    def _view(self, place: _Place) -> Tensor:
        if self._block is None:
            # Its pages take memory only once they are written.
            with torch.inference_mode(False):
                self._block = torch.empty(self.budget, dtype=torch.uint8)
        span, dtype, shape = place
        return self._block[span].view(dtype).view(shape)


class CachedForward:
    """Evaluates a module, with a cache of its frozen backbone's features."""

    def __init__(self, backbone: FrozenBackbone, data_bytes: int, device: torch.device) -> None:
        self.backbone = backbone
        self._device = device
        self.cache = FeatureCache(backbone.head.whole, data_bytes)

    def __call__(self, x: Tensor) -> Tensor:
        """Return the outputs for a batch, which is recognized by its content."""
        return self.run(sha256(x.cpu().contiguous().numpy().data).digest(), lambda: x)

    def run(self, key: Hashable, read: Callable[[], Tensor]) -> Tensor:
        """Return the outputs for the batch that `key` stands for. It is read only if its features are not stored."""
        (features,) = self.cache.get(key, lambda: (compute_features(self.backbone, read()),))
        output: Tensor = self.backbone.head(features.to(self._device, copy=True))
        return output


def find_cacheable_backbone(
    config: Model, module: nn.Module, read_trial_batch: Callable[[], Tensor], *, tuned: bool
) -> FrozenBackbone | None:
    """Return the split of a module in its current mode, or None. If `tuned`, it gets the convolution speedups."""
    if all(weight.requires_grad for weight in module.parameters()) or find_lora(config) is not None:
        return None
    x = read_trial_batch()
    backbone = find_frozen_backbone(module, x)
    if backbone is None or not tuned:
        return backbone
    head = backbone.head
    with trial_run(module, x.device):
        speedups = find_convolution_speedups(module, tuple(x.shape[1:]))
        if len(backbone.feature_shape) == 3:
            head = Part(module, partial(_run_tuned, find_convolution_speedups(head, backbone.feature_shape), head))
    return replace(backbone, compute_features=partial(_run_tuned, speedups, backbone.compute_features), head=head)


def compute_features(backbone: FrozenBackbone, x: Tensor) -> Tensor:
    """Return the features of a batch in main memory, without a reference to a larger activation."""
    with torch.no_grad():
        return backbone.compute_features(x).to("cpu", copy=True, memory_format=torch.contiguous_format)


def _run_tuned(speedups: ConvolutionSpeedups, forward: Forward, x: Tensor) -> Tensor:
    with speedups.winograd_context(), speedups.memory_format_context():
        return forward(speedups.convert_memory_format(x)).contiguous()
