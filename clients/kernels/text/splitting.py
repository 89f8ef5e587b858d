"""Split a batch of texts into parts of similar length. The parts set the rounding, so no timing may decide them."""

from __future__ import annotations

import numpy as np

from fedsim.core.contracts import Ids

CALL_TOKENS = {"cpu": 64, "cuda": 1 << 30}
"""What one more call of the model costs, in tokens. A GPU prefers large calls, and splits only to bound the memory."""
MAX_TOKENS = {"cpu": 384, "cuda": 8192}
"""The most padded tokens in a language model's part, unless it is a single text."""
MAX_CLASSIFIED_TOKENS = {"cpu": 768, "cuda": 8192}
"""The same for a classifier, which needs no memory for each token's logits."""
_MAX_PADDING = 4


def split_by_length(lengths: Ids, call_tokens: int, max_tokens: int) -> list[Ids]:
    """Return the positions of the texts in each part, such that the padded tokens and the calls cost the least.

    The longest texts come first, so that the other parts fit into the memory that they have freed.

    >>> [part.tolist() for part in split_by_length(np.array([10, 90, 12, 80]), 40, 512)]
    [[1, 3], [2, 0]]
    """
    order = np.argsort(-lengths, kind="stable")
    count = len(order)
    # The least cost of the texts from each position on, and where the first part of that split ends.
    costs = np.zeros(count + 1, np.int64)
    ends = np.zeros(count, np.int64)
    for first in reversed(range(count)):
        width = int(lengths[order[first]])
        sizes = np.arange(min(count - first, max(1, max_tokens // width)), 0, -1)
        totals = call_tokens + sizes * width + costs[first + sizes]
        costs[first] = totals.min()
        ends[first] = first + sizes[totals.argmin()]
    parts = []
    first = 0
    while first < count:
        parts.append(order[first : ends[first]])
        first = int(ends[first])
    return parts


def join_parts(parts: list[Ids], lengths: Ids, max_tokens: int) -> list[list[Ids]]:
    """Join neighboring parts while their real tokens fit, and the embeddings need not pad them too much.

    >>> parts = [np.array([0]), np.array([1]), np.array([2, 3])]
    >>> [len(joined) for joined in join_parts(parts, np.array([90, 50, 10, 10]), 100)]
    [1, 2]
    """
    calls = [parts[:1]]
    for part in parts[1:]:
        joined = lengths[np.concatenate([*calls[-1], part])]
        if joined.sum() <= max_tokens and len(joined) * joined.max() <= _MAX_PADDING * max_tokens:
            calls[-1].append(part)
        else:
            calls.append([part])
    return calls
