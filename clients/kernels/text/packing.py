"""Run a transformer's blocks on the real tokens alone, so that short texts of any lengths can share one call.

From the first block to the last, each token is a sequence of its own. Only attention sees the texts again, in groups of
similar length. A model that mixes tokens elsewhere, or needs their positions there, fails the trial in `planning`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.clients.kernels.text.dropout import attend
from fedsim.core.contracts import Ids
from fedsim.models.modules.torch_private import DisableTorchFunction


class Packing:
    """Where the tokens of texts with padding on the right are. `groups` has their lengths, in the order of the rows."""

    def __init__(self, groups: Sequence[Ids]) -> None:
        self._groups = [_mark_tokens(lengths) for lengths in groups]
        self._is_real = _mark_tokens(np.concatenate(groups))
        self._in_batch = _Slots(np.flatnonzero(self._is_real), self._is_real.size)
        self._in_groups: dict[int, _Slots] = {}

    @contextmanager
    def apply(self, module: nn.Module) -> Iterator[None]:
        """Pack the input of the module's first block, and unpack the output of its last. It must then use `attend`."""
        blocks = next(layer for layer in module.modules() if isinstance(layer, nn.ModuleList))
        with blocks[0].register_forward_pre_hook(self._pack), blocks[-1].register_forward_hook(self._unpack):
            yield

    def attend(self, query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor, **options: Any) -> Tensor:
        """Do `scaled_dot_product_attention` for inputs (tokens, heads, 1, size), with the padded batch's mask."""
        heads = query.shape[1]
        masks = attn_mask.split([len(group) for group in self._groups])  # type: ignore[no-untyped-call]
        outputs = []
        for mask, q, k, v in zip(masks, self._group(query), self._group(key), self._group(value), strict=True):
            width = q.shape[2]
            outputs.append(attend(q, k, v, mask[..., :width, :width], **options).flatten(0, 2))
        return self._locate_heads(heads).collect(torch.cat(outputs)).unflatten(0, (-1, heads, 1))  # type: ignore[no-any-return,no-untyped-call]

    def _pack(self, block: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        return self._in_batch.collect(inputs[0].flatten(0, 1)).unsqueeze(1), *inputs[1:]

    def _unpack(self, block: nn.Module, inputs: tuple[Any, ...], output: Any) -> Any:
        if isinstance(output, tuple):
            return self._unpack(block, inputs, output[0]), *output[1:]
        return self._in_batch.spread(output.squeeze(1)).view(*self._is_real.shape, -1)

    def _group(self, packed: Tensor) -> list[Tensor]:
        """Return a tensor (texts, heads, width, size) for each group."""
        tokens, heads, _, size = packed.shape
        rows = self._locate_heads(heads).spread(packed.reshape(tokens * heads, size))
        parts = torch.split(rows, [heads * group.size for group in self._groups])
        return [part.view(len(group), heads, -1, size) for part, group in zip(parts, self._groups, strict=True)]

    def _locate_heads(self, heads: int) -> _Slots:
        if heads not in self._in_groups:
            used = []
            count = 0
            for is_real in self._groups:
                numbers = count + np.arange(heads * is_real.size).reshape(len(is_real), heads, -1)
                used.append(numbers.swapaxes(1, 2)[is_real].ravel())
                count += numbers.size
            self._in_groups[heads] = _Slots(np.concatenate(used), count)
        return self._in_groups[heads]


def _mark_tokens(lengths: Ids) -> np.ndarray[Any, Any]:
    return np.greater.outer(lengths, np.arange(lengths.max()))


class _Slots:
    """Row k of a packed matrix is row `used[k]` of a padded one, whose other rows are zero."""

    def __init__(self, used: Ids, count: int) -> None:
        sources = np.full(count, -1)
        sources[used] = np.arange(len(used))
        self.used = torch.from_numpy(used)
        self.sources = torch.from_numpy(sources.clip(min=0))
        self.unused = torch.from_numpy(np.flatnonzero(sources < 0))

    def collect(self, padded: Tensor) -> Tensor:
        return _Move.apply(padded, self._collect, self._spread)  # type: ignore[no-any-return,no-untyped-call]

    def spread(self, packed: Tensor) -> Tensor:
        return _Move.apply(packed, self._spread, self._collect)  # type: ignore[no-any-return,no-untyped-call]

    def _collect(self, padded: Tensor) -> Tensor:
        return padded.index_select(0, self.used)

    def _spread(self, packed: Tensor) -> Tensor:
        return packed.index_select(0, self.sources).index_fill_(0, self.unused, 0)


class _Move(torch.autograd.Function):
    """The gradient moves back by copying rows, where PyTorch's own would add them one by one."""

    @staticmethod
    def forward(context: Any, rows: Tensor, there: Any, back: Any) -> Any:
        context.back = back
        return there(rows)

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        # The fast operations are active, and would intercept each call.
        with DisableTorchFunction():
            return context.back(gradients[0]), None, None
