"""Parameter segments: which tensors of a model are shared with the server, private to a client, or frozen."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple, get_args

import numpy as np

from fedsim.core.client_hooks import Rows
from fedsim.core.layout import Buffers, Layout

Role = Literal["shared", "private", "frozen"]


class _Range(NamedTuple):
    """Adjacent entries with one role: their place in the whole vector, and in the vector of that role."""

    whole: slice
    part: slice


def _gather(rows: Rows, places: list[slice]) -> Rows:
    if len(places) > 1:
        return np.concatenate([rows[..., place] for place in places], axis=rows.ndim - 1)
    return rows[..., places[0] if places else slice(0)]


@dataclass(frozen=True)
class Segments:
    """The role of each tensor of a model.

    - *Shared* tensors form the server's model. Strategies, codecs and privacy noise see only these.
    - *Private* tensors stay with each client.
    - *Frozen* tensors keep their initial values during federated training, and are neither sent nor stored. Parameters
      that do not require grad are frozen for good, and are not part of any layout.

    The tensors of one role form a flat vector of their own: parameters first, then buffers, in the order of `whole`.

    >>> segments = Segments(Layout(("body", "head"), ((2,), (1,))), private_names=frozenset({"head"}))
    >>> segments.shared.names, segments.take(np.array([1.0, 2.0, 3.0]), "private").tolist()
    (('body',), [3.0])
    """

    whole: Layout
    private_names: frozenset[str] = frozenset()
    frozen_names: frozenset[str] = frozenset()

    @cached_property
    def shared(self) -> Layout:
        """The layout of the server's model."""
        return self._select("shared")

    @cached_property
    def private(self) -> Layout:
        """The layout of a client's private tensors."""
        return self._select("private")

    @property
    def all_shared(self) -> bool:
        """Whether the server's model is the whole model."""
        return not (self.private_names or self.frozen_names)

    def get_role(self, name: str) -> Role:
        """Return the role of a parameter or buffer."""
        return "frozen" if name in self.frozen_names else "private" if name in self.private_names else "shared"

    def find_indices(self, *roles: Role) -> frozenset[int]:
        """Return the indices in `whole.names` of the parameters that have one of the roles."""
        return frozenset[int]().union(*(self._indices[role] for role in roles))

    def take(self, whole: Rows, role: Role) -> Rows:
        """Return the entries of one role from whole vectors (..., d or d + b). The result may be a view."""
        return _gather(whole, [one.whole for one in self._ranges[role] if one.whole.start < whole.shape[-1]])

    def take_buffers(self, buffers: Rows, role: Role) -> Rows:
        """Return the entries of one role from the buffers (..., b) of whole models. The result may be a view."""
        size = self.whole.size
        places = [one.whole for one in self._ranges[role] if one.whole.start >= size]
        return _gather(buffers, [slice(place.start - size, place.stop - size) for place in places])

    def put(self, whole: Rows, role: Role, part: Rows) -> None:
        """Write the entries of one role into whole vectors (..., d or d + b); the inverse of `take`."""
        for one in self._ranges[role]:
            if one.whole.start < whole.shape[-1]:
                whole[..., one.whole] = part[..., one.part]

    @cached_property
    def _indices(self) -> dict[Role, list[int]]:
        roles = [self.get_role(name) for name in self.whole.names]
        return {role: [k for k, one in enumerate(roles) if one == role] for role in get_args(Role)}

    @cached_property
    def _ranges(self) -> dict[Role, list[_Range]]:
        found: dict[Role, list[_Range]] = {"shared": [], "private": [], "frozen": []}
        layout, first = self.whole, 0
        for name, size in zip(layout.names + layout.buffers.names, layout.sizes + layout.buffers.sizes, strict=True):
            ranges = found[self.get_role(name)]
            end = ranges[-1].part.stop if ranges else 0
            # No range spans parameters and buffers, so that vectors without buffers can be split too.
            joins = ranges and ranges[-1].whole.stop == first and first != layout.size
            before = ranges.pop() if joins else _Range(slice(first, first), slice(end, end))
            ranges.append(_Range(slice(before.whole.start, first + size), slice(before.part.start, end + size)))
            first += size
        return found

    def _select(self, role: Role) -> Layout:
        layout, buffers = self.whole, self.whole.buffers
        kept = [k for k, name in enumerate(buffers.names) if self.get_role(name) == role]
        chosen = self._indices[role]
        return Layout(
            tuple(layout.names[k] for k in chosen),
            tuple(layout.shapes[k] for k in chosen),
            Buffers(
                tuple(buffers.names[k] for k in kept),
                tuple(buffers.shapes[k] for k in kept),
                tuple(buffers.itemsizes[k] for k in kept),
                buffers.local,
                buffers.read_only if role == "shared" else 0,
            ),
        )
