"""Predict with many clients' own multilayer perceptrons at once, in batched matrix products."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.data_loading import as_readonly_tensor
from fedsim.core.contracts import Ids


def compute_stacked_logits(stacks: Sequence[Tensor], x: Tensor, rows: Ids, sizes: Ids) -> Tensor:
    """Return the logits of consecutive batches of `x`, whose sizes are `sizes` and whose models are `rows`.

    `stacks` holds each layer's weights and then its biases, with a leading axis for the models.
    """
    logits = x.new_empty((len(x), stacks[-1].shape[1]))
    starts = np.cumsum(sizes) - sizes
    size_classes = np.ceil(np.log2(sizes))
    # Batches of similar sizes run together, so that less than half of the work is padding.
    for size_class in np.unique(size_classes):
        chosen = np.flatnonzero(size_classes == size_class)
        columns = np.arange(sizes[chosen].max())
        lengths = sizes[chosen, None]
        padded = starts[chosen, None] + np.minimum(columns, lengths - 1)
        real = np.flatnonzero(columns < lengths)
        examples, models, real_rows = (as_readonly_tensor(i, x.device) for i in (padded.ravel(), rows[chosen], real))
        h = x.flatten(1).index_select(0, examples).view(*padded.shape, -1)
        for depth, (weight, bias) in enumerate(zip(stacks[::2], stacks[1::2], strict=True)):
            weights = weight.index_select(0, models)
            biases = bias.index_select(0, models)
            h = torch.baddbmm(biases[:, None], h.relu_() if depth else h, weights.mT)
        logits.index_copy_(0, examples[real_rows], h.flatten(0, 1).index_select(0, real_rows))
    return logits
