"""Divide a model's tensors into those that are shared with the server, private to a client, or frozen."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple, get_args

import numpy as np

from fedsim.core.client_hooks import Rows
from fedsim.core.model_layout import Buffers, Layout

Role = Literal["shared", "private", "frozen"]


class _SameRoleParameterRange(NamedTuple):
    """A slice of the flat model vector whose parameters are all shared, all private to clients, or all frozen.

    Attributes
    ----------
    whole : the position of the slice in the vector of all parameters.
    part : its position in the shorter vector of only the shared, only the private or only the frozen parameters.
    """

    whole: slice
    part: slice


def _concatenate_slices(rows: Rows, slices: list[slice]) -> Rows:
    if len(slices) > 1:
        return np.concatenate([rows[..., columns] for columns in slices], axis=rows.ndim - 1)
    return rows[..., slices[0] if slices else slice(0)]


@dataclass(frozen=True)
class ParameterRoles:
    """The role of each tensor of a model: shared with the server, private to each client, or frozen.

    - *Shared* tensors form the server's model. Aggregation, compression and privacy noise apply only to these.
    - *Private* tensors stay with each client.
    - *Frozen* tensors keep their initial values during federated training, and are neither sent nor stored.

    The tensors of each role are concatenated into one flat vector: parameters first, then buffers, in the model's
    order. Parameters with `requires_grad=False` never train, and are in none of these vectors.

    >>> segments = ParameterRoles(Layout(("body", "head"), ((2,), (1,))), private_names=frozenset({"head"}))
    >>> segments.shared.names, segments.extract_params_by_role(np.array([1.0, 2.0, 3.0]), "private").tolist()
    (('body',), [3.0])
    """

    full_layout: Layout
    private_names: frozenset[str] = frozenset()
    frozen_names: frozenset[str] = frozenset()

    @cached_property
    def shared(self) -> Layout:
        """The names and shapes of the tensors that the server aggregates."""
        return self._build_tensor_layout_for_role("shared")

    @cached_property
    def private(self) -> Layout:
        """The names and shapes of the tensors that stay on each client."""
        return self._build_tensor_layout_for_role("private")

    @property
    def is_fully_shared(self) -> bool:
        """Whether all tensors are sent to the server, so that none is private or frozen."""
        return not (self.private_names or self.frozen_names)

    def get_role(self, name: str) -> Role:
        """Return whether a named parameter or buffer is `shared`, `private` or `frozen`."""
        if name in self.frozen_names:
            return "frozen"
        return "private" if name in self.private_names else "shared"

    def find_tensor_indices_by_role(self, *roles: Role) -> frozenset[int]:
        """Return the indices of the parameter tensors that have any of the given roles, such as `private`."""
        return frozenset[int]().union(*(self._indices_by_role[role] for role in roles))

    def extract_params_by_role(self, whole: Rows, role: Role) -> Rows:
        """Return the shared, private or frozen parameters from flat vectors of the full model.

        Shared parameters are aggregated by the server, private ones stay on each client, and frozen ones are not
        trained. The result may be a view of the input array.
        """
        return _concatenate_slices(
            whole, [span.whole for span in self._ranges_by_role[role] if span.whole.start < whole.shape[-1]]
        )

    def extract_buffers_by_role(self, buffers: Rows, role: Role) -> Rows:
        """Return the shared, private or frozen part of a model's flattened buffers, such as batch norm statistics.

        Shared buffers are aggregated by the server, private ones stay on each client, and frozen ones are not trained.
        The result may be a view of the input array.
        """
        size = self.full_layout.size
        slices = [span.whole for span in self._ranges_by_role[role] if span.whole.start >= size]
        return _concatenate_slices(buffers, [slice(columns.start - size, columns.stop - size) for columns in slices])

    def insert_params_by_role(self, whole: Rows, role: Role, part: Rows) -> None:
        """Write the values of the shared, private or frozen parameters into flat vectors of the full model, in place.

        Shared parameters are aggregated by the server, private ones stay on each client, and frozen ones are not
        trained. The argument `part` holds the values of one of these three groups.
        """
        for span in self._ranges_by_role[role]:
            if span.whole.start < whole.shape[-1]:
                whole[..., span.whole] = part[..., span.part]

    @cached_property
    def _indices_by_role(self) -> dict[Role, list[int]]:
        roles = [self.get_role(name) for name in self.full_layout.names]
        return {role: [k for k, tensor_role in enumerate(roles) if tensor_role == role] for role in get_args(Role)}

    @cached_property
    def _ranges_by_role(self) -> dict[Role, list[_SameRoleParameterRange]]:
        by_role: dict[Role, list[_SameRoleParameterRange]] = {"shared": [], "private": [], "frozen": []}
        layout = self.full_layout
        first = 0
        for name, size in zip(layout.names + layout.buffers.names, layout.sizes + layout.buffers.sizes, strict=True):
            ranges = by_role[self.get_role(name)]
            end = ranges[-1].part.stop if ranges else 0
            # No range spans parameters and buffers, so that vectors without buffers can be split too.
            joins = ranges and ranges[-1].whole.stop == first and first != layout.size
            before = ranges.pop() if joins else _SameRoleParameterRange(slice(first, first), slice(end, end))
            ranges.append(
                _SameRoleParameterRange(slice(before.whole.start, first + size), slice(before.part.start, end + size))
            )
            first += size
        return by_role

    def _build_tensor_layout_for_role(self, role: Role) -> Layout:
        layout = self.full_layout
        buffers = self.full_layout.buffers
        buffer_indices = [k for k, name in enumerate(buffers.names) if self.get_role(name) == role]
        indices = self._indices_by_role[role]
        return Layout(
            tuple(layout.names[k] for k in indices),
            tuple(layout.shapes[k] for k in indices),
            Buffers(
                tuple(buffers.names[k] for k in buffer_indices),
                tuple(buffers.shapes[k] for k in buffer_indices),
                tuple(buffers.itemsizes[k] for k in buffer_indices),
                buffers.local,
                buffers.read_only if role == "shared" else 0,
            ),
        )
