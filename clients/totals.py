"""The sums of one node in one round, while its lanes come in: float64, clients ascending."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedsim.clients.formats import Rows
from fedsim.core import Layout
from fedsim.core.sums import Asked, Vector, zeros


class Totals:
    """Adds up what a task asks for. A sum takes no memory before its first term, which most often is its only one.

    >>> from fedsim.core import LinearSum
    >>> asked = dict.fromkeys(("some", "none"), LinearSum(np.ones(2)))
    >>> totals = Totals(asked, Layout(("w",), ((2,),)))
    >>> totals.add("some", np.array([1.0, 10.0]), np.array([[1, 2], [3, 4]], np.float32))
    >>> totals.sums()
    {'some': array([31., 42.]), 'none': array([0., 0.])}
    """

    def __init__(self, asked: Mapping[str, Asked], layout: Layout) -> None:
        self._asked, self._layout = asked, layout
        self._sums: dict[str, Vector] = {}

    def add(self, name: str, coefficients: Vector, rows: Rows) -> None:
        """Add sum_i coefficients_i rows_i, of (C,) and (C, d), to a sum."""
        term = np.einsum("i,ij->j", coefficients, rows)  # not @, whose bits depend on the number of threads
        if name in self._sums:
            self._sums[name] += term
        else:
            self._sums[name] = term  # einsum began at 0 itself: 0 + term has the same bits

    def add_products(self, name: str, weights: Vector, one: Rows, other: Rows) -> None:
        """Add sum_i weights_i <one_i, other_i> to a sum of length 1, client by client, so that lanes do not matter."""
        total = self._sums.setdefault(name, np.zeros(1))
        products = np.einsum("ij,ij->i", one, other, dtype=np.float64)
        for weight, product in zip(weights.tolist(), products.tolist(), strict=True):
            total[0] += weight * product

    def sums(self) -> dict[str, Vector]:
        """Return all sums in the order in which they were asked for; zeros where nothing was added."""
        empty = {name: one for name, one in self._asked.items() if name not in self._sums}
        found = self._sums | zeros(empty, self._layout.size, self._layout.buffers.size) if empty else self._sums
        return {name: found[name] for name in self._asked}
