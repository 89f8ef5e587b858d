"""The clients' updates as a matrix (n, d) that is read in blocks of columns, and the request for it.

The matrix is never copied as a whole, and may be on disk or on other machines. Sums accumulate in float64. A
block's width depends only on n, so results do not depend on where the rows are.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any, Self

import numpy as np
import numpy.typing as npt
from threadpoolctl import ThreadpoolController

from fedsim.core.aggregation_requests import DELTA, ClientBatchVectors, ClientRows, SumScope, Total, Vector

Block = npt.NDArray[Any]
_Ids = npt.NDArray[np.int64]
BLOCK_ENTRIES = 1 << 18
"""The number of entries in a block, which keeps it in the processor's cache."""
PIECE_LENGTH = 8192
EQUAL_ROWS = 1e-13
"""Two rows count as equal if their squared distance is below this share of their squared norms."""


@cache
def _find_thread_pools() -> Any:
    return ThreadpoolController().select(user_api="blas")


def _use_one_thread() -> AbstractContextManager[Any]:
    # The last bits of a matrix product depend on the number of threads.
    limit: AbstractContextManager[Any] = _find_thread_pools().limit(limits=1)
    return limit


class RowMatrix(ABC):
    """n rows of length d. `np.asarray(rows)` gives all of them in float64; the methods need far less memory.

    Examples
    --------
    >>> rows = RowMatrix.from_array(np.array([[0.0, 0.0], [3.0, 4.0]]))
    >>> rows.compute_mean().tolist(), rows.norms.tolist(), rows.squared_distances[0].tolist()
    ([1.5, 2.0], [0.0, 5.0], [0.0, 25.0])
    """

    shape: tuple[int, int]

    @abstractmethod
    def read_columns(self, start: int, stop: int) -> Block:
        """Return some columns (n, stop - start). Do not change them."""

    @staticmethod
    def from_array(array: Block) -> RowMatrix:
        """Wrap an array (n, d) without copying it."""
        return ScatteredRows(array.shape, ((np.arange(len(array)), array),))

    def __len__(self) -> int:
        return self.shape[0]

    def __array__(self, dtype: npt.DTypeLike | None = None, copy: bool | None = None) -> Block:
        matrix = np.empty(self.shape, dtype or np.float64)
        for columns, block in self.iterate_blocks():
            matrix[:, columns] = block
        return matrix

    def __deepcopy__(self, memo: object) -> Self:
        return self

    @cached_property
    def block_width(self) -> int:
        """The number of columns in a block."""
        return max(64, BLOCK_ENTRIES // max(1, len(self)))

    def iterate_blocks(self) -> Iterator[tuple[slice, Block]]:
        """Yield each range of columns with its read-only block (n, width)."""
        size = self.shape[1]
        width = self.block_width
        for start in range(0, size, width):
            stop = min(size, start + width)
            block = self.read_columns(start, stop).view()
            block.setflags(write=False)
            yield slice(start, stop), block

    def _iterate_tiles(self, is_used: Block | None = None) -> Iterator[tuple[_Ids, slice, Block]]:
        """Yield the used rows in float64 pieces, as (positions, columns, tile)."""
        positions = np.arange(len(self)) if is_used is None else np.flatnonzero(is_used)
        for columns, block in (self if len(positions) == len(self) else self.select(positions)).iterate_blocks():
            yield positions, columns, block.astype(np.float64)

    def select(self, positions: npt.ArrayLike) -> RowMatrix:
        """Return the rows at these positions."""
        return _SelectedRows(self, np.asarray(positions, np.int64))

    def mix(self, weights: Block) -> RowMatrix:
        """Return the rows `weights @ self`, given weights (m, n). A row of weight 0 has no effect, even if NaN."""
        return _MixedRows(self, weights)

    def combine(self, weights: Vector) -> Vector:
        """Return the weighted sum (d,) of the rows. A row of weight 0 has no effect, even if NaN."""
        total = np.zeros(self.shape[1])
        with _use_one_thread():
            for positions, columns, tile in self._iterate_tiles(weights != 0):
                total[columns] += weights[positions] @ tile
        return total

    def get_row(self, position: int) -> Vector:
        """Return one row (d,)."""
        return self.select([position]).combine(np.ones(1))

    def compute_mean(self) -> Vector:
        """Return the mean (d,) of the rows."""
        return self.combine(np.ones(len(self))) / len(self)

    def compute_std(self) -> Vector:
        """Return each column's standard deviation (d,), with the divisor n - 1. It is 0 for one row."""
        std = np.zeros(self.shape[1])
        if len(self) > 1:
            for columns, block in self.iterate_blocks():
                std[columns] = block.std(axis=0, ddof=1, dtype=np.float64)
        return std

    def compute_products(self, vector: Vector) -> Vector:
        """Return each row's inner product (n,) with a vector."""
        products = np.zeros(len(self))
        with _use_one_thread():
            for positions, columns, tile in self._iterate_tiles():
                products[positions] += tile @ vector[columns]
        return products

    def compute_distances(self, point: Vector) -> Vector:
        """Return each row's distance (n,) to a point. It is infinite for a row that is not finite."""
        return self._measure(point) if point.any() else self.norms

    @cached_property
    def norms(self) -> Vector:
        """Each row's norm (n,). It is infinite for a row that is not finite."""
        return self._measure(None)

    def _measure(self, point: Vector | None) -> Vector:
        squares = np.zeros(len(self))
        with _use_one_thread():
            for positions, columns, tile in self._iterate_tiles():
                offsets = tile if point is None else np.subtract(tile, point[columns], out=tile)
                squares[positions] += (offsets[:, None] @ offsets[:, :, None]).ravel()
        return np.where(np.isfinite(squares), np.sqrt(squares), np.inf)

    @cached_property
    def squared_distances(self) -> Block:
        """The squared distances (n, n) between the rows. A row that is not finite is infinitely far from the others."""
        gram = np.zeros((len(self), len(self)))
        with _use_one_thread(), np.errstate(invalid="ignore"):
            for _, block in self.iterate_blocks():
                exact = block.astype(np.float64)
                gram += exact @ exact.T
            squares = np.add.outer(gram.diagonal(), gram.diagonal())
            distances = np.where(np.isfinite(squares), squares - 2 * gram, np.inf)
        distances[distances < EQUAL_ROWS * squares] = 0.0
        np.fill_diagonal(distances, 0.0)
        # Equal rows must tie exactly, but the rounding of a product depends on its place in the matrix.
        first_equal = (distances == 0).argmax(axis=1)
        return distances[np.ix_(first_equal, first_equal)]


class ScatteredRows(RowMatrix):
    """Rows in several arrays, such as the nodes' replies. Each part is (positions, array). Other rows are zero."""

    def __init__(self, shape: Sequence[int], parts: Sequence[tuple[_Ids, Block]]) -> None:
        self.shape = shape[0], shape[1]
        self._parts = [(positions, array) for positions, array in parts if len(positions)]
        self._dtype = np.result_type(np.float32, *(array.dtype for _, array in self._parts))
        self._is_complete = sum(len(positions) for positions, _ in self._parts) == shape[0]

    def read_columns(self, start: int, stop: int) -> Block:
        """Gather the columns from all parts."""
        block = (np.empty if self._is_complete else np.zeros)((len(self), stop - start), self._dtype)
        for positions, array in self._parts:
            block[positions] = array[:, start:stop]
        return block

    @cached_property
    def norms(self) -> Vector:
        """Each row's norm (n,). Short pieces are summed in the rows' own precision, which is three times as fast."""
        squares = np.zeros(len(self))
        with _use_one_thread(), np.errstate(all="ignore"):
            for positions, array in self._parts:
                for start in range(0, self.shape[1], PIECE_LENGTH):
                    piece = array[:, start : start + PIECE_LENGTH]
                    squares[positions] += (piece[:, None] @ piece[:, :, None]).ravel()
        # In float32, squares overflow and underflow long before the entries do.
        return np.sqrt(squares) if ((squares > 1e-25) & (squares < np.inf)).all() else self._measure(None)

    def _iterate_tiles(self, is_used: Block | None = None) -> Iterator[tuple[_Ids, slice, Block]]:
        if not self._is_complete:
            yield from super()._iterate_tiles(is_used)
            return
        # Converting each part where it lies saves gathering the rows.
        for positions, array in self._parts:
            used = slice(None) if is_used is None or is_used[positions].all() else is_used[positions]
            width = max(64, BLOCK_ENTRIES // len(positions))
            for start in range(0, self.shape[1], width):
                columns = slice(start, start + width)
                yield positions[used], columns, array[used, columns].astype(np.float64)


class _SelectedRows(RowMatrix):
    def __init__(self, rows: RowMatrix, positions: _Ids) -> None:
        self.shape = len(positions), rows.shape[1]
        self.block_width = rows.block_width
        self._rows = rows
        self._positions = positions

    def read_columns(self, start: int, stop: int) -> Block:
        return self._rows.read_columns(start, stop)[self._positions]


class _MixedRows(RowMatrix):
    def __init__(self, rows: RowMatrix, weights: Block) -> None:
        self.shape = len(weights), rows.shape[1]
        self.block_width = rows.block_width
        finite = np.isfinite(rows.norms)
        self._rows = rows if finite.all() else rows.select(np.flatnonzero(finite))
        self._weights = np.ascontiguousarray(weights[:, finite], np.float64)
        self._is_spoiled = weights[:, ~finite].any(axis=1)

    def read_columns(self, start: int, stop: int) -> Block:
        with _use_one_thread():
            block: Block = self._weights @ self._rows.read_columns(start, stop).astype(np.float64)
        block[self._is_spoiled] = np.nan
        return block


@dataclass(frozen=True)
class RowBlocks(ClientRows):
    """A request for the clients' updates as a `RowMatrix`. The rows stay in float32, and may be NaN or infinite.

    Attributes
    ----------
    num_stored : N, to get the last update of every client, which is 0 until it takes part. The default gives the
        updates of the participants that replied. The rule must set `stores_updates`.

    Examples
    --------
    >>> deltas, memories = {"delta": np.array([[3.0]])}, {"delta": np.array([[1.0], [2.0]])}
    >>> np.asarray(RowBlocks(num_stored=2).compute(np.array([1]), deltas, memories)).tolist()
    [[1.0], [3.0]]
    """

    num_stored: int | None = None

    @property
    def over(self) -> SumScope:  # type: ignore[override]  # The base class has only one scope.
        """The clients that have a row."""
        return "cohort" if self.num_stored is None else "all memories"

    @property
    def reads_stored_updates(self) -> bool:  # type: ignore[override]
        """Whether the rows include stored updates."""
        return self.num_stored is not None

    @property
    def serialized_fields(self) -> list[Any]:
        """The options as JSON values."""
        return ["blocks", self.selected is not None, self.of, self.num_stored]

    def to_float64(self) -> RowBlocks:
        """Return the request with a float64 mask."""
        return self if self.selected is None else RowBlocks(self.coefficients[0], self.of, self.num_stored)

    def select_clients(self, places: npt.NDArray[Any]) -> RowBlocks:
        """Restrict the request to the participants at these positions."""
        return self if self.selected is None else RowBlocks(self.selected[places], self.of, self.num_stored)

    def add_absent_clients_stored_vectors(self, total: Total, clients: _Ids, places: _Ids, rows: Block) -> Total:
        """Collect stored rows."""
        return self._append_client_results(total, clients, rows)

    def add_client_batch(self, total: Total, terms: ClientBatchVectors) -> Total:
        """Collect the rows of a lane."""
        if self.num_stored is None:
            return super().add_client_batch(total, terms)
        return self._append_client_results(total, terms.clients, terms.get_rounded(self.of))

    @staticmethod
    def _append_client_results(total: Total, clients: _Ids, rows: Block) -> Total:
        block = np.empty((len(clients), 1 + rows.shape[1]), rows.dtype)
        _view_ids(block)[:] = clients
        block[:, 1:] = rows
        return [*(total or ()), block]

    def build_node_reply(self, total: Total, size: int, buffers: int = 0) -> Vector:
        """Stack a node's rows. The first column holds the bits of the client's ID."""
        return np.concatenate(total or [np.zeros((0, 1 + size), np.float32)])

    def combine_replies(self, replies: Sequence[Vector], size: int, buffers: int = 0) -> Any:
        """Return the rows in order of client ID, without copying them."""
        return self.join(replies, size)[1]

    def join(self, replies: Sequence[Block], size: int) -> tuple[_Ids, RowMatrix]:
        """Return the ascending IDs of the clients in the nodes' replies, and their rows."""
        ids = np.concatenate([np.zeros(0, np.int64), *map(_view_ids, replies)])
        order = np.argsort(ids, kind="stable")
        positions = np.argsort(order) if self.num_stored is None else ids
        by_reply = np.split(positions, np.cumsum([len(reply) for reply in replies]))
        parts = [(places, reply[:, 1:]) for places, reply in zip(by_reply, replies, strict=False)]
        return ids[order], ScatteredRows((len(ids) if self.num_stored is None else self.num_stored, size), parts)

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Any:
        """Return the rows, given the participants' vectors (|S|, d) and all stored ones (N, d)."""
        if self.num_stored is None:
            return RowMatrix.from_array(super().compute(clients, vectors, memories))
        rows = memories[DELTA].copy()
        rows[clients] = vectors[DELTA]
        return RowMatrix.from_array(rows)


def _view_ids(block: Block) -> Block:
    # float32 cannot hold every ID as a number.
    return block[:, 0].view(f"i{block.itemsize}")
