"""ACE: whenever a client's update arrives, move the model by the mean of all clients' latest updates.

Chang et al., "Mitigating Participation Imbalance Bias in Asynchronous Federated Learning", 2025 (arXiv 2511.19066).

ACE stands for all-client engagement. Let h_i be client i's latest update, at first 0, and S the buffer of arriving
updates delta_i. The server's update v is:

    h_i <- delta_i on the buffer S,   then   v = H = (1/N) sum_i h_i

Every client has the same weight in every step, so the clients' speeds cause no bias. This is MIFA's rule under an
asynchronous server. The server steps once per arrival, so an update is applied about N times before it is replaced;
`server_lr` must be small enough for that.

The server keeps H in float64, and records which clients have delivered an update. The workers store one h_i per client.
If the buffer is empty, `on_empty: apply` moves the model by H.

The original method has a buffer of 1. A larger buffer gives the buffered ACE of the AsyncFlower library. `init: wait`
keeps the model fixed until every client has delivered once. With `weights: examples`, H = sum_i a_i h_i.
If the learning rate changes, h_i and H are rescaled to it. `memory: {of: update}` uses them as sent, like AsyncFlower.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.strategies.mifa import MIFA


@dataclass(frozen=True, kw_only=True)
class ACE(MIFA):
    """ACE: whenever an asynchronous update arrives, move the model by the mean of all clients' latest updates.

    >>> import numpy as np
    >>> from fedsim.core import Cohort, Population
    >>> state = ACE().start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.full(2, 0.5)))
    >>> request = ACE().ask(state, Cohort(1, np.array([1])))["innovation"]
    >>> request.fresh.tolist(), request.stale.tolist()
    ([0.5], [-0.5])
    """

    asynchronous: ClassVar[bool] = True

    name: Literal["ace"] = "ace"  # type: ignore[assignment]  # Each strategy has its own name.
