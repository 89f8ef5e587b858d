"""The partition `domains`, which gives each client the examples of one domain, such as photos or sketches."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import numpy as np
from annotated_types import MinLen

from fedsim.core import ScenarioError
from fedsim.core.rng import Mask, derive_rng_key
from fedsim.data.partitions.assignment import NO_CLIENT
from fedsim.data.partitions.division import Division, Pool, merge_divisions
from fedsim.data.partitions.nested import NestedPartition


@dataclass(frozen=True, kw_only=True)
class Domains(NestedPartition):
    """Feature shift: each domain gets an equal block of client ids, and `of` divides the domain among these clients.

    Of N clients and D domains in sorted order, client i has the domain floor(i D / N). In an `image_folder` with the
    layout `domain/class/file`, the domain is the top folder. A run reports `domain_accuracy.NAME` for each domain.
    """

    kind: Literal["domains"] = "domains"
    column: Annotated[str, MinLen(1)] = "domain"
    """The column or array that holds each example's domain."""
    held_out: tuple[int | str, ...] = ()
    """Domains that are only tested. Without a separate test set, all their examples are test examples."""

    @property
    def id_column(self) -> str:
        """The column of the domains."""
        return self.column

    def divide(self, pool: Pool, clients: int, seed: int) -> Division:
        """Divide each domain that is not held out among its clients."""
        if pool.domains is None:
            raise ScenarioError(
                "data.partition.kind: these examples have no domains; use an image_folder with the layout "
                "domain/class/file, data with a column of domains, or the partition rotation"
            )
        trained = np.flatnonzero(~self.mark_held_out(pool.domain_names)).tolist()
        if clients < len(trained):
            raise ScenarioError(f"data.clients: {len(trained)} domains need at least as many clients, got {clients}")
        blocks = np.arange(clients) * len(trained) // clients
        parts = []
        for block, domain in enumerate(trained):
            ids = np.flatnonzero(blocks == block)
            index = np.flatnonzero(pool.domains == domain)
            if len(index) < len(ids):
                text = f"the domain {pool.domain_names[domain]} has {len(index)} training examples"
                raise ScenarioError(f"data.clients: {text} for {len(ids)} clients; use fewer clients")
            part = self.of.divide(pool.select(index), len(ids), derive_rng_key(seed, "partition.domains", domain) >> 65)
            parts.append((index, replace(part, owners=np.where(part.owners == NO_CLIENT, NO_CLIENT, ids[part.owners]))))
        return merge_divisions(pool, parts)

    def mark_held_out(self, names: tuple[str, ...]) -> Mask:
        """Return a mask of the held-out domains. Raise ScenarioError if one is unknown, or if none is left."""
        held_out = {str(name) for name in self.held_out}
        if unknown := held_out.difference(names):
            text = f"there is no domain {min(unknown)!r}; choose from {', '.join(names[:20])}"
            raise ScenarioError(f"data.partition.held_out: {text}")
        if len(held_out) == len(names):
            raise ScenarioError("data.partition.held_out: lists every domain; leave at least one for training")
        return np.array([name in held_out for name in names])

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if `of` holds a second partition by domains."""
        if self.of.id_column is not None:
            yield "of", "the examples are already divided by domain; use `domains` only once"


def find_domains(partition: object) -> Domains | None:
    """Return the partition `domains` if `partition` is one, or has one nested in it."""
    while partition is not None and not isinstance(partition, Domains):
        partition = getattr(partition, "of", None)
    return partition
