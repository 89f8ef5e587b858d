"""FLTrust: trust a row as far as it points in the direction of an update r that the server trains itself.

Cao et al., "FLTrust: Byzantine-robust federated learning via trust bootstrapping", NDSS 2021.

    t_i = max(0, cos(g_i, r)),    v = |r| sum_i t_i (g_i / |g_i|) / sum_i t_i

A zero row has t_i = 0. The server trains as a client would, in every round.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.contracts import EnvironmentInfo, Vector
from fedsim.core.row_blocks import RowMatrix
from fedsim.strategies.robust.base import Aggregate, AggregationContext, RobustRule

ROOT_EXAMPLES = 100


@dataclass(frozen=True, kw_only=True)
class FLTrust(RobustRule):
    """Weight the normalized rows by their cosine with the server's own update (Cao et al. 2021)."""

    paper_name: ClassVar[str] = "FLTrust"

    name: Literal["fltrust"] = "fltrust"
    root_examples: Annotated[int, Ge(1)] = ROOT_EXAMPLES
    """The number of training examples that the server takes from the clients, unless `server.examples` gives it."""
    root_client: Annotated[int, Ge(0)] | None = None
    """The ID of a client, on a copy of whose data the server trains instead."""

    @property
    def needs(self) -> tuple[str, ...]:
        """The server trains the model."""
        return ("server_context", "client_losses", *(("examples",) if self.root_client is None else ()))

    @property
    def privacy_kinds(self) -> tuple[str, ...]:
        """Training on a client's data reveals it."""
        return ("dp_sgd", "local") if self.root_client is None else ()

    @property
    def num_server_examples(self) -> int | None:
        """The default of `server.examples`."""
        return self.root_examples if self.root_client is None else None

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Allow only one source of root data."""
        yield from super().find_problems()
        if self.root_client is not None and self.root_examples != ROOT_EXAMPLES:
            yield "root_examples", "has no effect with `root_client`; remove one of them"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Check that the root client exists."""
        if self.root_client is not None and self.root_client >= world.num_clients:
            yield "root_client", f"must be a client's ID, from 0 to {world.num_clients - 1}, got {self.root_client}"

    def aggregate(self, rows: RowMatrix, context: AggregationContext) -> Aggregate | None:
        """Train on the root data, and aggregate around the result."""
        # `root_client` is an ID of the run, also in a cluster.
        root = replace(context.server, client_ids=None).train(client=self.root_client)
        return average_by_trust(rows, root.astype(np.float64))


def average_by_trust(rows: RowMatrix, root: Vector) -> Aggregate | None:
    """Return v for the server's update `root`, or None if no row is trusted."""
    norms = rows.norms
    root_norm = float(np.sqrt(np.einsum("i,i->", root, root)))
    usable = np.isfinite(norms) & (norms > 0) & (0 < root_norm < np.inf)
    trust = np.zeros(len(rows))
    trust[usable] = np.maximum(0.0, rows.compute_products(root)[usable] / (norms[usable] * root_norm))
    if not trust.any():
        return None
    weights = trust / trust.sum()
    return Aggregate(rows.combine(weights * root_norm / np.where(usable, norms, 1.0)), weights)
