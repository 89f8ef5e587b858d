"""ACE: at every arrival, step by the mean of all clients' latest updates.

ACE stands for all-client engagement. With h_i a client's latest update (at first 0):

    h_i <- delta_i on the buffer S,   then   v = H = (1/N) sum_i h_i

Every client has the same weight in every step, so the clients' speeds cause no bias. This is MIFA's rule under an
asynchronous server. The server steps once per arrival, so an update is applied about N times before it is replaced;
`server_lr` must be small enough for that.

State: H, float64, O(d), and which clients have delivered, O(N). The hosts store the h_i (N x d). Empty buffer:
`on_empty: apply` moves the model by H.

The method has a buffer of 1, and a larger one gives AsyncFlower's buffered ACE. `init: wait` keeps the model fixed
until every client has delivered once. With `weights: examples`, H = sum_i a_i h_i.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.core.contracts import MemoryOf
from fedsim.strategies.mifa import MIFA


@dataclass(frozen=True, kw_only=True)
class ACE(MIFA):
    """ACE: at every asynchronous arrival, step by the mean of all clients' latest updates.

    >>> import numpy as np
    >>> from fedsim.core import Cohort, Population
    >>> state = ACE().start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.full(2, 0.5)))
    >>> request = ACE().ask(state, Cohort(1, np.array([1])))["innovation"]
    >>> request.fresh.tolist(), request.stale.tolist()
    ([0.5], [-0.5])
    """

    asynchronous: ClassVar[bool] = True
    memory_of: ClassVar[MemoryOf] = "update"

    name: Literal["ace"] = "ace"  # type: ignore[assignment]  # Each strategy has its own name.
