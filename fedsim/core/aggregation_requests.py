"""The requests with which an aggregation rule obtains sums of client updates.

Clients are grouped into nodes. Each node computes its part of a sum in float64, and the server adds up the parts.
`LinearSum` and `Dot` request sums, so that no individual vector leaves its node. `ClientRows` and `ClientDots` request
one row per client. `plan_requested_update_sums` decides which requests are sent, `select_request_for_node` splits
them by node, and `combine_node_replies` combines the results.

Vectors have names. `delta` is a client's update, and its memory h_i is the last update that the client sent. Client
hooks (`fedsim.core.client_hooks`) can produce other vectors, such as SCAFFOLD's `control`, and store them under the
same name. N is the number of clients, |S| the number of participants, and d the number of parameters.

Nodes also report statistics: mappings from names to numbers that are added name by name. A missing name counts as zero.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from math import fsum, prod
from typing import Any, ClassVar, Literal, Self

import numpy as np
import numpy.typing as npt

from fedsim.core.column_blocks import add_vectors
from fedsim.core.gpu_arrays import download, is_on_gpu
from fedsim.core.sum_memory import allocate_sum
from fedsim.core.unfinished_sums import DeferredSum, finish_sum

Vector = npt.NDArray[np.float64]
SumScope = Literal["cohort", "all memories"]
DELTA = "delta"
BUFFERS = "buffers"
"""The vector (b,) of a module's buffers, which change without being trained. No rule requests it."""
MODEL_LAG = "lag"
"""The name of the vector x_s - x (d,): the model version that a client started from, minus the current model.

A buffered server answers a `LinearSum` of it from its own versions. Request it only if an update is stale.
"""
ROUNDING_ERROR_PREFIX = "lost of "
"""Put this before the name of a stored vector to request its rounding error: the stored minus the computed value.

It is an artifact of the simulation and does not count as traffic. With float32 memories the sum is left out."""
UNSENT_PREFIX = "unsent "
"""A name prefix for a hook's vector that needs no separate upload. It is neither compressed nor counted as traffic."""
Sums = Mapping[str, Vector]
"""The float64 results by the names that `ask` gave them.

Their shapes are (d,) for `LinearSum`, (1,) for `Dot`, (k, d) for `ClientRows` and (|S|, 1) for `ClientDots`. An array
that a hook declares with `declare_uploads` has its own shape in place of d."""
Shapes = Mapping[str, tuple[int, ...]]
Total = Any
"""What a node has accumulated for a request so far: a sum or a list of rows. None means nothing yet."""

_COLUMNS_IN_CACHE = 1 << 15

_Ids = npt.NDArray[np.int64]
_Rows = npt.NDArray[Any]


AddRows = Callable[[Vector | None, Vector, _Rows], Vector]
MultiplyRows = Callable[[_Rows, _Rows], Vector]
MultiplyAndSquare = Callable[[_Rows, _Rows], tuple[Vector, Vector]]


@dataclass(frozen=True)
class ClientBatchVectors:
    """The updates and stored vectors of a batch of C clients, ready to be added to the sums that the server needs.

    Attributes
    ----------
    positions : where to find each client's weight (C,) in a sum's array of weights. A sum covers a set of clients, such
        as the participants or all clients. This dict has one index array for each such set.
    vectors : a dict of the vectors (C, d) that the clients produced in this round, such as their updates.
    memories : a dict of the vectors that clients stored in earlier rounds. Only k of the C clients may have stored a
        vector, so each value is a pair: their positions (k,) in the batch, and their vectors (k, d).
    get_rounded : a function that takes a key of `vectors`, and returns those vectors rounded to their storage
        precision.
    clients : the clients' ids (C,).
    add_rows : a faster `add_weighted_rows`, if there is one.
    multiply_rows : a faster `compute_inner_products`, if there is one.
    squares : the squared norms of the updates (C,), if they are known.
    multiply_and_square : `multiply_rows(a, b)` and `multiply_rows(b, b)` in one pass, if there is such a function.
    """

    positions: Mapping[SumScope, _Ids]
    vectors: Mapping[str, _Rows]
    memories: Mapping[str, tuple[_Ids, _Rows]]
    get_rounded: Callable[[str], _Rows]
    clients: _Ids
    add_rows: AddRows | None = None
    multiply_rows: MultiplyRows | None = None
    squares: Vector | None = None
    multiply_and_square: MultiplyAndSquare | None = None


class _AggregationRequest:
    """Base class of an aggregation rule's requests for client results, such as a weighted sum of the updates.

    A rule returns its requests from `ask`. By default, the result of a request is a sum over the clients.
    """

    of: str

    def get_result_length(self, size: int, buffers: int = 0) -> int:
        """Return the length of the vector that a strategy requested from the clients, such as the sum of updates.

        The argument `size` is the model's number of parameters. `buffers` is the number of entries in its PyTorch
        buffers, such as batch norm statistics.
        """
        return buffers if self.of == BUFFERS else size

    def rescale_stored_updates(self, factors: Vector, clients: _Ids) -> Self:
        """Return a copy of this sum request that rescales the clients' stored updates to the current learning rate.

        `factors` (N,) holds one scale factor per client, and `clients` holds the ids of the round's participants. If
        the sum uses no stored updates, the request is returned unchanged.
        """
        return self

    def get_uniform_client_weight(self, *, coarse: bool) -> float | None:
        """Return the common weight if this request sums the participants' updates with equal, nonzero weights.

        Otherwise return None. The server divides such a sum by the weight to get the unweighted sum of the updates.

        Pass `coarse=True` if clients store their updates in a low precision, such as float16. A sum of these rounded
        updates is not exact, so the method returns None for it.
        """
        return None

    def build_node_reply(self, total: Total, size: int, buffers: int = 0) -> Vector:
        """Convert the sum that a node (a group of clients) has accumulated to the array that it sends to the server."""
        return np.zeros(self.get_result_length(size, buffers)) if total is None else finish_sum(total)

    def combine_replies(self, replies: Sequence[Vector], size: int, buffers: int = 0) -> Vector:
        """Add up the partial sums that the nodes (groups of clients) sent, in the given order."""
        return add_vectors(replies, allocate_sum(self.get_result_length(size, buffers)))


class _PerClientResultRequest(_AggregationRequest):
    """Base class of a strategy's requests for one result per client, such as its update, instead of a sum.

    The result is an array with one row per client. Workers put the client's id in the first column of each row, so that
    the server can sort the rows.
    """

    def build_node_reply(self, total: Total, size: int, buffers: int = 0) -> Vector:
        """Build the reply of a node (a group of clients) by stacking its clients' results, such as their updates."""
        return np.concatenate(total or [np.zeros((0, 1 + self.get_result_length(size, buffers)))])

    def combine_replies(self, replies: Sequence[Vector], size: int, buffers: int = 0) -> Vector:
        """Merge the per-client results, such as updates, from all workers into one array, sorted by client id.

        The workers send the client id in the first column, which is dropped.
        """
        rows = sorted((row for reply in replies for row in reply), key=lambda row: row[0])
        return np.stack([row[1:] for row in rows]) if rows else np.zeros((0, self.get_result_length(size, buffers)))

    @staticmethod
    def _append_client_results(total: Total, clients: _Ids, rows: _Rows) -> Total:
        block = np.empty((len(clients), 1 + rows.shape[1]))
        block[:, 0] = clients
        block[:, 1:] = rows
        return [*(total or ()), block]


@dataclass(frozen=True)
class LinearSum(_AggregationRequest):
    """A request for a weighted sum of the participants' new updates and, optionally, of their stored updates.

    The result is the vector sum_i (fresh_i delta_i + stale_i h_i) over the participants, in ascending order of ids.
    delta_i is client i's update in this round, and h_i is its previous update.

    Attributes
    ----------
    fresh, stale : one coefficient per participant for delta_i and for h_i. With `stale=None`, h_i is not read.
    stored : round each update to the precision in which it will be stored. Set this for a running mean of the stored
        updates, which would otherwise drift away from them.
    of : the vector to sum: `delta`, or one that a client hook produces. `stale` applies to the stored vector of that
        name.
    over : `cohort`, or `all memories` to sum over all N clients: fresh_i delta_i for those that reply, and stale_i h_i
        for the others (0 for a client that never took part). Both coefficients then have shape (N,).

    Examples
    --------
    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> LinearSum(np.array([0.5, 0.5])).compute(np.array([3, 7]), deltas, {}).tolist()  # the mean of two updates
    [2.0, 3.0]
    """

    fresh: Vector
    stale: Vector | None = None
    stored: bool = False
    of: str = DELTA
    over: SumScope = "cohort"

    @property
    def reads_stored_updates(self) -> bool:
        """Whether this weighted sum includes the updates that clients stored in earlier rounds."""
        return self.stale is not None and self.of == DELTA

    @property
    def required_stored_vector_name(self) -> str | None:
        """The name of the vector that each participant must load from storage for this weighted sum, or None.

        For example, it is `delta` if the sum includes the participants' previous updates.
        """
        return self.of if self.stale is not None and self.over == "cohort" else None

    @property
    def uploaded_vector_name(self) -> str | None:
        """The name of the vector that clients upload for this weighted sum, such as `delta` for their update."""
        # A vector with the "unsent" prefix needs no separate upload, so the result is None.
        return None if self.of.startswith(UNSENT_PREFIX) else self.of

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """The per-client weights of this sum: one array for the new updates, and one for stored updates if used."""
        return (self.fresh,) if self.stale is None else (self.fresh, self.stale)

    @property
    def serialized_fields(self) -> list[Any]:
        """The options of this weighted-sum request as JSON values for a worker. The weights are sent separately."""
        return [self.stale is not None, self.stored, self.of, self.over]

    def to_float64(self) -> LinearSum:
        """Return a copy of this weighted-sum request with its per-client coefficients as float64 arrays."""
        stale = None if self.stale is None else np.asarray(self.stale, np.float64)
        return LinearSum(np.asarray(self.fresh, np.float64), stale, self.stored, self.of, self.over)

    def select_clients(self, places: npt.NDArray[Any]) -> LinearSum:
        """Restrict this weighted sum of client updates to the clients at positions `places`, and return the copy."""
        stale = None if self.stale is None else self.stale[places]
        return LinearSum(self.fresh[places], stale, self.stored, self.of, self.over)

    def rescale_stored_updates(self, factors: Vector, clients: _Ids) -> LinearSum:
        """Return a copy of this sum request in which each client's stored update is scaled by `factors` (N,).

        The factors adapt updates from earlier rounds to the current learning rate.
        """
        if self.stale is None or self.of != DELTA:  # Only updates scale with the learning rate; controls do not.
            return self
        return replace(self, stale=self.stale * (factors[clients] if self.over == "cohort" else factors))

    def requests_same_result_as(self, other: SumRequest, *, coarse: bool) -> bool:
        """Return whether this request and `other` describe the same weighted sum of client updates.

        fedsim computes equal sums only once. Pass `coarse=True` if clients store their updates in a low precision, such
        as float16. A sum of the rounded updates then counts as different from a sum of the exact updates.
        """
        if not isinstance(other, LinearSum) or (self.of, self.over) != (other.of, other.over):
            return False
        if (coarse or self.of != DELTA) and self.stored != other.stored:  # float32 stores an update exactly.
            return False
        mine = self.coefficients
        theirs = other.coefficients
        return len(mine) == len(theirs) and all(map(np.array_equal, mine, theirs))

    def get_uniform_client_weight(self, *, coarse: bool) -> float | None:
        """Return the nonzero weight that this sum gives to every participant's update, if all weights are equal.

        Return None if the weights differ, or if the sum uses anything other than the exact new updates.
        """
        is_plain_sum = (
            self.of == DELTA and self.over == "cohort" and self.stale is None and not (coarse and self.stored)
        )
        return (
            float(self.fresh[0])
            if is_plain_sum and self.fresh[0] != 0 and np.all(self.fresh == self.fresh[0])
            else None
        )

    def add_client_batch(self, total: Vector | None, terms: ClientBatchVectors) -> Vector | None:
        """Add the weighted updates (or other vectors) of a batch of clients to the running sum `total`, in place.

        A `total` of None counts as zero.
        """
        positions = terms.positions[self.over]
        add_rows = terms.add_rows or add_weighted_rows
        total = add_rows(
            total, self.fresh[positions], terms.get_rounded(self.of) if self.stored else terms.vectors[self.of]
        )
        if self.stale is None or self.required_stored_vector_name not in terms.memories:
            return total
        stored_at, rows = terms.memories[self.of]
        return add_rows(total, self.stale[positions[stored_at]], rows) if len(stored_at) else total

    def add_absent_clients_stored_vectors(
        self, total: Vector | None, clients: _Ids, places: _Ids, rows: _Rows
    ) -> Vector | None:
        """Add the weighted stored vectors, such as last updates, of this round's absent clients to a running sum.

        Parameters
        ----------
        total : the sum so far. None counts as zero.
        clients : the ids of the absent clients.
        places : the index of each absent client in this sum's array of weights.
        rows : one stored vector per absent client.
        """
        return total if self.stale is None else add_weighted_rows(total, self.stale[places], rows)

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute this weighted sum of client vectors in one step, without splitting it over batches or workers.

        `vectors` holds the participants' new vectors (|S|, d), and `memories` all clients' stored vectors (N, d).
        """
        if (
            self.of.startswith(ROUNDING_ERROR_PREFIX) or self.of == MODEL_LAG
        ):  # Here nothing is rounded, and all start from one model.
            return np.zeros(vectors[DELTA].shape[1])
        cohort = self.over == "cohort"
        total: Vector = (self.fresh if cohort else self.fresh[clients]) @ vectors[self.of]
        if self.stale is None or self.of not in memories:
            return total
        memory = memories[self.of]
        if cohort:
            return total + self.stale @ memory[clients]
        absent = np.setdiff1d(np.arange(len(memory)), clients)
        return total + self.stale[absent] @ memory[absent]


@dataclass(frozen=True)
class _InnerProductRequest(_AggregationRequest):
    """Base class of requests for weighted inner products between each client's new update and its stored update."""

    weights: Vector
    one: Literal["delta", "h"] = "delta"
    other: Literal["delta", "h"] = "delta"

    of = DELTA
    over: ClassVar[Literal["cohort"]] = "cohort"
    uploaded_vector_name: ClassVar[None] = None

    @property
    def reads_stored_updates(self) -> bool:
        """Whether the requested inner products involve the updates that clients stored in earlier rounds."""
        return "h" in (self.one, self.other)

    @property
    def required_stored_vector_name(self) -> str | None:
        """The name of the stored vector that clients must load to compute the requested inner products.

        It is `delta`, the client's previous update, if the products use that update. Otherwise it is None.
        """
        return DELTA if self.reads_stored_updates else None

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """A tuple with one array, which holds each client's weight in a request for inner products of updates."""
        return (self.weights,)

    def get_result_length(self, size: int, buffers: int = 0) -> int:
        """Return the length of the result that the server receives: 1, because an inner product is a single number."""
        return 1

    def to_float64(self) -> Self:
        """Return a copy of this inner-product request with its per-client weights as a float64 array."""
        return replace(self, weights=np.asarray(self.weights, np.float64))

    def select_clients(self, places: npt.NDArray[Any]) -> Self:
        """Restrict this inner-product request to the participants at positions `places`, and return the copy."""
        return replace(self, weights=self.weights[places])

    def rescale_stored_updates(self, factors: Vector, clients: _Ids) -> Self:
        """Return a copy of this inner-product request in which stored updates are scaled by `factors` (N,).

        There is one factor per client. It adapts the client's previous update to the current learning rate.
        """
        power = (self.one == "h") + (self.other == "h")
        return replace(self, weights=self.weights * factors[clients] ** power) if power else self

    def requests_same_result_as(self, other: SumRequest, *, coarse: bool) -> bool:
        """Return whether `other` requests the same weighted inner products of client updates as this request."""
        if not isinstance(other, type(self)) or {self.one, self.other} != {other.one, other.other}:
            return False
        return np.array_equal(self.weights, other.weights)

    def _compute_batch_inner_products(self, batch: ClientBatchVectors) -> tuple[_Ids, Vector]:
        """Compute an inner product of updates, such as <new update, stored update>, for each client in a batch.

        Return two arrays: the clients' positions in the batch, and their inner products. A client is left out if the
        product needs its stored update and it has not stored one yet.
        """
        deltas = stored = batch.vectors[DELTA]
        positions = np.arange(len(deltas))
        if self.reads_stored_updates:
            positions, stored = batch.memories.get(DELTA, (positions[:0], deltas[:0]))
            deltas = deltas if len(positions) == len(deltas) == 1 else deltas[positions]
        left, right = (stored if name == "h" else deltas for name in (self.one, self.other))
        return positions, np.einsum("ij,ij->i", left, right, dtype=np.float64)

    def _compute_inner_products(
        self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]
    ) -> Vector:
        left, right = (vectors[DELTA] if name == DELTA else memories[DELTA][clients] for name in (self.one, self.other))
        products: Vector = (left * right).sum(axis=1)
        return products


@dataclass(frozen=True)
class Dot(_InnerProductRequest):
    """A request for a weighted sum of inner products of client vectors, such as the sum of squared update norms.

    The result is sum_i weights_i <one_i, other_i> over the round's participants, as a vector of length 1.

    Attributes
    ----------
    weights : one coefficient per participant.
    one, other : `delta` for the client's new update, or `h` for its stored update (0 if it never took part).

    Examples
    --------
    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> Dot(np.ones(2)).compute(np.array([3, 7]), deltas, {}).tolist()  # the sum of squared norms
    [30.0]
    """

    @property
    def serialized_fields(self) -> list[Any]:
        """The names of the two vectors in this inner-product request, as JSON values to send to a worker.

        Each name is either `delta` for a client's new update, or `h` for its stored update.
        """
        return [self.one, self.other]

    def add_client_batch(self, total: Vector | None, terms: ClientBatchVectors) -> Vector | None:
        """Add the weighted inner products of a batch of clients, such as their squared update norms, to a running sum.

        The argument `total` is the sum so far, and `terms` holds the clients' vectors. Return the new sum.
        """
        positions, products = self._compute_batch_inner_products(terms)
        weights = self.weights[terms.positions["cohort"][positions]]
        total = np.zeros(1) if total is None else total
        # Add one client at a time, so that the rounding does not depend on the size of the batches.
        for weight, product in zip(weights.tolist(), products.tolist(), strict=True):
            total[0] += weight * product
        return total

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute the weighted sum of the clients' inner products, such as squared update norms, all at once.

        `vectors` holds the participants' new vectors (|S|, d), and `memories` all clients' stored vectors (N, d).
        """
        return np.array([self.weights @ self._compute_inner_products(clients, vectors, memories)])


@dataclass(frozen=True)
class ClientRows(_PerClientResultRequest):
    """A request for the individual updates of clients, as an array with one row per client.

    The rows belong to the selected clients that replied, in ascending order of ids. By default these are the
    `cohort.clients` that `step` receives. The server holds all rows at once, so prefer a `LinearSum` where it is
    enough. A rule that makes this request must set `linear = False`.

    Attributes
    ----------
    selected : one boolean per participant, true if its row is needed. None selects all.
    of : the vector to return: `delta`, or one that a client hook produces.

    Examples
    --------
    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> ClientRows(np.array([False, True])).compute(np.array([3, 7]), deltas, {})
    array([[3., 4.]])
    """

    selected: npt.NDArray[Any] | None = None
    of: str = DELTA

    over: ClassVar[Literal["cohort"]] = "cohort"
    reads_stored_updates: ClassVar[bool] = False
    required_stored_vector_name: ClassVar[None] = None

    @property
    def uploaded_vector_name(self) -> str:
        """The name of the vector that clients upload for this request, such as `delta`."""
        return self.of

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        """A tuple with one mask, which marks the participants whose individual updates the server requests.

        The tuple is empty if the server requests the updates of all participants.
        """
        # The mask is a float64 array of ones and zeros, like the weights of the other kinds of requests.
        return () if self.selected is None else (np.asarray(self.selected, np.float64),)

    @property
    def serialized_fields(self) -> list[Any]:
        """The options of this request for individual client updates, as JSON values to send to a worker."""
        # The mask of the selected clients is not included. It is sent separately, as `coefficients`.
        return ["rows", self.selected is not None, self.of]

    def to_float64(self) -> ClientRows:
        """Return a copy of this request for individual client updates, with its client mask as a float64 array."""
        return self if self.selected is None else ClientRows(self.coefficients[0], self.of)

    def select_clients(self, places: npt.NDArray[Any]) -> ClientRows:
        """Restrict this request for individual client updates to the participants at positions `places`."""
        return self if self.selected is None else ClientRows(self.selected[places], self.of)

    def requests_same_result_as(self, other: SumRequest, *, coarse: bool) -> bool:
        """Return whether `other` requests the same individual vectors, such as updates, from the same clients."""
        if not isinstance(other, ClientRows) or self.serialized_fields != other.serialized_fields:
            return False
        return all(map(np.array_equal, self.coefficients, other.coefficients))

    def add_client_batch(self, total: Total, terms: ClientBatchVectors) -> Total:
        """Collect the individual updates, or other vectors, that the server requested from a batch of clients.

        Each selected client adds one row to the list `total`, which holds the rows collected so far.
        """
        positions = slice(None) if self.selected is None else np.flatnonzero(self.selected[terms.positions["cohort"]])
        return self._append_client_results(total, terms.clients[positions], terms.vectors[self.of][positions])

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Return the individual updates (or other vectors) that the server requested, one row per selected client.

        The argument `vectors` maps a name, such as `delta`, to an array (|S|, d) with one row per participant.
        """
        return vectors[self.of][np.arange(len(clients)) if self.selected is None else np.flatnonzero(self.selected)]


@dataclass(frozen=True)
class ClientDots(_PerClientResultRequest, _InnerProductRequest):
    """A request for one weighted inner product per client, such as the squared norm of each client's update.

    The result has one row with one number for each client in the `cohort.clients` that `step` receives.

    Attributes
    ----------
    weights : one coefficient per participant.
    one, other : `delta` for the client's new update, or `h` for its stored update (0 if it never took part).

    Examples
    --------
    >>> deltas = {"delta": np.array([[1.0, 2.0], [3.0, 4.0]])}
    >>> ClientDots(np.ones(2)).compute(np.array([3, 7]), deltas, {}).tolist()
    [[5.0], [25.0]]
    """

    @property
    def serialized_fields(self) -> list[Any]:
        """The settings of this request for per-client inner products, as JSON values to send to a worker."""
        return ["dots", self.one, self.other]

    def add_client_batch(self, total: Total, terms: ClientBatchVectors) -> Total:
        """Compute one weighted inner product per client in a batch, such as the squared norm of its update.

        The argument `terms` holds the clients' vectors. The products are appended to the list of results `total`.
        """
        positions, products = self._compute_batch_inner_products(terms)
        rows = np.zeros((len(terms.clients), 1))
        rows[positions, 0] = self.weights[terms.positions["cohort"][positions]] * np.asarray(products)
        return self._append_client_results(total, terms.clients, rows)

    def compute(self, clients: _Ids, vectors: Mapping[str, Vector], memories: Mapping[str, Vector]) -> Vector:
        """Compute each participant's weighted inner product, such as its squared update norm, all at once.

        `vectors` holds the participants' new vectors (|S|, d), and `memories` all clients' stored vectors (N, d).
        """
        return (self.weights * self._compute_inner_products(clients, vectors, memories))[:, None]


@dataclass(frozen=True)
class StoredUpdatesRequest(_PerClientResultRequest):
    """A request for the update that each client had stored before this round, with one row per client.

    Only FedEx-LoRA, a method for LoRA fine-tuning, needs this request; strategies do not use it. FedEx-LoRA changes the
    frozen weights of the base model, and reads the stored updates when it does so. The server then holds the updates of
    up to all N clients in memory.
    """

    of = DELTA
    over: ClassVar[Literal["all memories"]] = "all memories"
    reads_stored_updates: ClassVar[bool] = True
    required_stored_vector_name: ClassVar[str] = DELTA
    uploaded_vector_name: ClassVar[None] = None
    coefficients: ClassVar[tuple[Vector, ...]] = ()
    serialized_fields: ClassVar[list[Any]] = ["stored"]

    @staticmethod
    def split_ids_and_updates(result: Vector) -> tuple[_Ids, Vector]:
        """Split an array of rows (client id, stored update) into the ascending ids (k,) and the updates (k, d)."""
        return result[:, 0].astype(np.int64), result[:, 1:]

    def select_clients(self, places: npt.NDArray[Any]) -> StoredUpdatesRequest:
        """Return this request for the clients' stored updates unchanged, because it is the same for every worker."""
        # Other kinds of requests hold one weight per client, and use this method to keep only one worker's weights.
        return self

    def add_client_batch(self, total: Total, terms: ClientBatchVectors) -> Total:
        """Collect the updates that a batch of participants stored in earlier rounds, to send them to the server.

        They are appended to `total`, the list of updates collected so far.
        """
        positions, rows = terms.memories[DELTA]
        return self.add_absent_clients_stored_vectors(total, terms.clients[positions], positions, rows)

    def add_absent_clients_stored_vectors(self, total: Total, clients: _Ids, places: _Ids, rows: _Rows) -> Total:
        """Collect the stored updates of the clients that are absent in this round, to send them to the server.

        The argument `rows` holds these updates. They are appended to `total`, the list of updates collected so far.
        """
        return self._append_client_results(total, clients, rows)

    def combine_replies(self, replies: Sequence[Vector], size: int, buffers: int = 0) -> Vector:
        """Merge the clients' stored updates from all workers into one array, sorted by client id.

        Each row holds a client's id, followed by its update.
        """
        rows = self.build_node_reply([*replies], size)
        return rows[np.argsort(rows[:, 0])]


@dataclass(frozen=True)
class SquaredNorms(_AggregationRequest):
    """The server's request for sum_i ||fresh_i delta_i + stale_i h_i||^2 over the participants, of length 1."""

    fresh: Vector
    stale: Vector | None = None

    of = DELTA
    over: ClassVar[Literal["cohort"]] = "cohort"
    uploaded_vector_name: ClassVar[None] = None

    @property
    def required_stored_vector_name(self) -> str | None:
        return None if self.stale is None else DELTA

    @property
    def coefficients(self) -> tuple[Vector, ...]:
        return (self.fresh,) if self.stale is None else (self.fresh, self.stale)

    @property
    def serialized_fields(self) -> list[Any]:
        return ["squares", self.stale is not None]

    def get_result_length(self, size: int, buffers: int = 0) -> int:
        return 1

    def select_clients(self, places: npt.NDArray[Any]) -> SquaredNorms:
        return SquaredNorms(self.fresh[places], None if self.stale is None else self.stale[places])

    def add_client_batch(self, total: Vector | None, terms: ClientBatchVectors) -> Vector:
        """Expand the square into inner products, which need no float64 copy of the vectors."""
        multiply = terms.multiply_rows or compute_inner_products
        places = terms.positions["cohort"]
        deltas = terms.vectors[DELTA]
        fresh = self.fresh[places]
        squares = fresh * fresh * np.asarray(multiply(deltas, deltas) if terms.squares is None else terms.squares)
        if self.stale is not None and DELTA in terms.memories:
            known, stored = terms.memories[DELTA]
            if len(known):
                # After the first rounds, all clients have a stored update, and a slice needs no copies.
                rows = slice(None) if len(known) == len(deltas) else known
                stale = self.stale[places[rows]]
                both = terms.multiply_and_square or (lambda new, old: (multiply(new, old), multiply(old, old)))
                products, stored_squares = download(*both(deltas[rows], stored))
                squares[rows] += stale * (2 * fresh[rows] * products + stale * stored_squares)
        # One client at a time, so that the rounding does not depend on the size of the batches.
        *_, result = accumulate(squares.tolist(), initial=0.0 if total is None else float(total[0]))
        return np.array([result])


def compute_inner_products(left: _Rows, right: _Rows) -> Vector:
    """Return the inner product of each pair of rows, in float64 and on their device."""
    products: Vector = np.einsum("ij,ij->i", left, right, dtype=np.float64)
    return products


SumRequest = LinearSum | Dot | ClientRows | ClientDots
"""A request that a strategy can make."""
NodeRequest = SumRequest | StoredUpdatesRequest | SquaredNorms
"""A request that a node can receive."""
AddVectors = Callable[[Total, Vector, Sequence[_Rows]], Vector]
AddLane = Callable[[Mapping[str, NodeRequest], Mapping[str, Total], ClientBatchVectors], Mapping[str, Total]]


def deserialize_sum_request(options: Sequence[Any], coefficients: Iterator[Vector]) -> NodeRequest:
    """Rebuild, on a worker, the server's request for a sum of client updates from its serialized form.

    The serialized form has two parts. `options` holds the request's settings as JSON values, and `coefficients` yields
    its arrays of per-client weights.

    >>> request = LinearSum(np.ones(1), np.zeros(1), of="control")
    >>> received = deserialize_sum_request(request.serialized_fields, iter(request.coefficients))
    >>> received.requests_same_result_as(request, coarse=True)
    True
    """
    if options[0] == "stored":
        return StoredUpdatesRequest()
    if options[0] == "rows":
        return ClientRows(next(coefficients) if options[1] else None, options[2])
    if options[0] == "squares":
        return SquaredNorms(next(coefficients), next(coefficients) if options[1] else None)
    if options[0] == "dots":
        return ClientDots(next(coefficients), *options[1:])
    if len(options) == 2:  # A Dot has two options, and a LinearSum four.
        return Dot(next(coefficients), *options)
    stale, stored, of, over = options
    return LinearSum(next(coefficients), next(coefficients) if stale else None, stored, of, over)


def add_weighted_rows(total: Vector | DeferredSum | None, coefficients: Vector, rows: _Rows) -> Vector:
    """Add a weighted sum of C client vectors to the running sum `total` in place, and return the new total.

    `rows` (C, d) holds the vectors, and `coefficients` (C,) holds their weights. A `total` of None counts as zero.

    >>> add_weighted_rows(None, np.array([1.0, 10.0]), np.array([[1, 2], [3, 4]], np.float32))
    array([31., 42.])
    """
    if total is not None and isinstance(total, DeferredSum):
        total = total.compute()
    if isinstance(rows, np.ndarray) and rows.shape[1] > 32 * _COLUMNS_IN_CACHE:
        return _add_long_rows(total, coefficients, rows)
    # The sum is computed in float64 on the device of `rows`. Most sums need only one call, so accepting None as the
    # total saves allocating a zero vector.
    term: Vector = np.einsum("i,ij->j", coefficients, rows)  # The last bits of `@` depend on the number of threads.
    if total is None:
        return term  # einsum starts from 0 itself, so 0 + term would be bitwise identical.
    total += term
    return total


def _add_long_rows(start: Vector | None, coefficients: Vector, rows: _Rows) -> Vector:
    """Give the same bits as one `einsum`, but keep the float64 terms in the cache."""
    total = allocate_sum(rows.shape[1]) if start is None else start
    with np.errstate(over="ignore", invalid="ignore"):
        for first in range(0, len(total), _COLUMNS_IN_CACHE):
            columns = slice(first, first + _COLUMNS_IN_CACHE)
            if len(rows) == 1:
                term = np.multiply(rows[0, columns], coefficients[0], dtype=np.float64)
            else:
                term = np.einsum("i,ij->j", coefficients, rows[:, columns])
            np.add(0.0 if start is None else total[columns], term, out=total[columns])
    return total


def create_sums_for_empty_round(
    asked: Mapping[str, SumRequest], size: int, buffers: int = 0, shapes: Shapes | None = None
) -> dict[str, Vector]:
    """Return the results of a round without participants: zero sums, and arrays without rows."""
    return dict(combine_node_replies([], asked, size, buffers, shapes))


COHORT_SUM = "cohort"
CORRECTION_PREFIX = "correction:"
"""The prefix of the names of the sums that a drift correction requests."""


@dataclass(frozen=True)
class SumPlan:
    """The weighted sums of client updates that the server requests from the workers in a round, without duplicates.

    Attributes
    ----------
    requests : maps a name to each distinct sum that the workers compute.
    answered_by : maps the name that the strategy gave a sum to the key of the equal sum in `requests`.
    cohort_sum : a pair (name, factor). Multiplying the named sum by the factor gives the unweighted sum of the
        participants' updates. It is None if the unweighted sum is not needed.
    """

    requests: Mapping[str, NodeRequest]
    answered_by: Mapping[str, str]
    cohort_sum: tuple[str, float] | None

    def split_rule_and_correction_sums(self, sums: Sums) -> tuple[dict[str, Vector], dict[str, Vector]]:
        """Split a round's sums of client vectors in two: for the aggregation rule, and for the drift correction."""
        rule: dict[str, Vector] = {}
        correction: dict[str, Vector] = {}
        for name, source in self.answered_by.items():
            target = correction if name.startswith(CORRECTION_PREFIX) else rule
            target[name.removeprefix(CORRECTION_PREFIX)] = sums[source]
        return rule, correction

    @property
    def needs_reply_from_every_node(self) -> bool:
        """Whether every node (group of clients) must reply in this round, even if none of its clients takes part.

        This is the case if the strategy requests a sum over the stored updates of all clients.
        """
        return any(request.over == "all memories" for request in self.requests.values())


def plan_requested_update_sums(
    requests: Mapping[str, SumRequest], size: int, *, rounds_stored: bool, needs_cohort_sum: bool
) -> SumPlan:
    """Decide which sums of client updates the workers compute in a round, so that equal sums are computed once.

    Parameters
    ----------
    requests : a dict of the sums that the strategy needs.
    size : the number of participants.
    rounds_stored : True if clients store their updates in a lower precision than float32. A stored update then differs
        from the update that the client sent.
    needs_cohort_sum : True if the unweighted sum of the participants' updates is needed too. If the strategy requests a
        sum with equal weights, that sum is rescaled. Otherwise one more sum is requested.
    """
    sent: dict[str, SumRequest] = {}
    source: dict[str, str] = {}
    for name, original in requests.items():
        if not rounds_stored and original.of.startswith(ROUNDING_ERROR_PREFIX):
            continue
        request = original.to_float64()
        duplicate = next(
            (
                other
                for other, planned in sent.items()
                if request.requests_same_result_as(planned, coarse=rounds_stored)
            ),
            None,
        )
        source[name] = duplicate or name
        if duplicate is None:
            sent[name] = request
    if not needs_cohort_sum or size == 0:
        return SumPlan(sent, source, None)
    for name, planned in sent.items():
        weight = planned.get_uniform_client_weight(coarse=rounds_stored)
        if weight is not None:
            return SumPlan(sent, source, (name, 1.0 / weight))
    sent[COHORT_SUM] = LinearSum(np.ones(size))
    return SumPlan(sent, source, (COHORT_SUM, 1.0))


def group_clients_by_node(clients: _Ids, num_nodes: int, *, include_empty: bool = False) -> list[tuple[int, _Ids]]:
    """Group clients by the node that trains them. Return (node, positions in `clients`) pairs in ascending order."""
    nodes = clients % num_nodes
    order = nodes.argsort(kind="stable")  # A stable sort keeps the ids of each node ascending.
    ends = [0, *accumulate(np.bincount(nodes, minlength=num_nodes).tolist())]
    return [
        (node, order[first:end]) for node, (first, end) in enumerate(pairwise(ends)) if include_empty or end > first
    ]


def select_request_for_node(asked: NodeRequest, places: _Ids, everyone: _Ids) -> NodeRequest:
    """Restrict the server's request for a sum of client updates to the clients of one node (a group of clients).

    Parameters
    ----------
    asked : the request, with the weights of the clients of all nodes.
    places : the positions of this node's participants among all participants of the round.
    everyone : the ids of all clients of this node. They are used if the sum also covers absent clients.
    """
    return asked.select_clients(everyone if asked.over == "all memories" else places)


def combine_node_replies(
    parts: Sequence[Sums], asked: Mapping[str, NodeRequest], size: int, buffers: int = 0, shapes: Shapes | None = None
) -> Sums:
    """Add up the nodes' sums in float64, in the given order. `shapes` has those of the arrays that hooks declare."""
    sums = {}
    for name, request in asked.items():
        shape = (shapes or {}).get(request.of)
        replies = [part[name] for part in parts if name in part]
        if len(replies) == 1 and isinstance(request, LinearSum) and _may_keep(replies[0]):
            total = replies[0]
        else:
            total = request.combine_replies(replies, size if shape is None else prod(shape), buffers)
        sums[name] = total if shape is None else total.reshape((*total.shape[:-1], *shape))
    return sums


def _may_keep(total: Vector) -> bool:
    """Whether a sum can be the result as it is. One in a host's shared memory is overwritten by its next reply."""
    return is_on_gpu(total) or total.flags.owndata


def join_partial_replies(reply: Vector, later: Vector) -> Vector:
    """Combine the results of two disjoint sets of clients for one server request, such as a sum of updates.

    Sums (1-D arrays) are added, and per-client results (2-D arrays) are concatenated.
    """
    return reply + later if reply.ndim == 1 else np.concatenate([reply, later])


Statistics = Mapping[str, float]


def add_training_statistics(one: Statistics, other: Statistics) -> dict[str, float]:
    """Add two mappings of statistics, such as client counts and losses, key by key.

    >>> add_training_statistics({"clients": 2, "loss": 1.5}, {"clients": 1})
    {'clients': 3, 'loss': 1.5}
    """
    return dict(one) | {name: one.get(name, 0) + value for name, value in other.items()}


def sum_statistics_exactly(parts: Iterable[Statistics]) -> dict[str, float]:
    """Add up mappings of training statistics, such as losses, with exact rounding so that their order is irrelevant.

    >>> sum_statistics_exactly([{"x": 1e100}, {"x": 1.0}, {"x": -1e100}])
    {'x': 1.0}
    """
    values_by_name: dict[str, list[float]] = {}
    for part in parts:
        for name, value in part.items():
            values_by_name.setdefault(name, []).append(value)
    return {name: fsum(values) for name, values in values_by_name.items()}
