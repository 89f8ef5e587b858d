"""Compression of the vectors that a node's clients send, with optional error feedback.

Let C be the codec, x the vector, m the client's memory for it, and f = lr_t/lr_i if memories are rescaled to the
current learning rate (else 1). "read" is what the server decodes:

    none    read C(x)
    ef14    a = x + f m;   read C(a);   m <- a - C(a)                      (m is the error, a memory of its own)
    ef21    read g = f m + C(s (x - f m)) / s;   m <- g                    (m is h_i, what was read last)

A vector that a correction stores, such as SCAFFOLD's control, is a state and not a step. With any feedback its change
is compressed, as under ef21: the server reads m + C(x - m). The compression error is then part of the next change.

The first time a client sends under ef21 it sends all of x. s = a_i/w_i is EF21-W's (Richtarik et al., ICLR 2024), 1
without weights: coding a_i x/w_i under weights w_i is the same as this under the rule's own weights a_i. Under feedback
an unbiased codec is divided by 1 + omega, which makes it a contraction. Each client's vector is compressed separately,
with randomness keyed by (seed, vector, round, client), so the result does not depend on lanes, hosts or resuming.
Codecs are NumPy code and run on the host's CPU, also in a GPU run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from fedsim.clients.formats import Ids, Rows
from fedsim.clients.memory import Memory
from fedsim.core import rng
from fedsim.core.codec import VALUE_BYTES, Codec
from fedsim.core.sums import DELTA
from fedsim.strategies.rates import Rates, compute_rate_ratio

ERROR = "uplink."
"""The prefix of the memory that holds a vector's compression error."""
WRITTEN = "uplink round"
"""The memory that holds the last round in which a client sent, if memories are rescaled."""


@dataclass(frozen=True)
class UplinkPlan:
    """The compression settings of a run.

    `scales` (N,) holds EF21-W's factor for each client. `rescales` says whether stored vectors are rescaled to the
    current learning rate.
    """

    codec: Codec
    seed: int
    scales: tuple[float, ...] | None = None
    rescales: bool = False

    @property
    def memories(self) -> tuple[str, ...]:
        """Return the names of the additional memories that error feedback needs.

        >>> from fedsim.compression.sign import Sign
        >>> UplinkPlan(Sign(feedback="ef14"), 0).memories, UplinkPlan(Sign(), 0).memories
        (('uplink.delta',), ())
        """
        return (ERROR + DELTA,) if self.codec.feedback == "ef14" else ()


@dataclass
class Uplink:
    """Compresses what one node's clients send in one round.

    `payload` is the total number of bytes sent, and `square` is the sum of the decoded updates' squared norms.
    """

    plan: UplinkPlan
    memories: Mapping[str, Memory]
    rates: Rates
    round: int
    active: npt.NDArray[np.bool_] | None = None
    """The mask (d,) of the entries that are sent in this round; None sends all. The others are decoded as zero."""
    payload: int = 0
    square: float = 0.0
    notes: dict[str, Rows] = field(default_factory=dict)
    """A lane's compression errors by the name of their memory, until the node stores them."""

    def send(self, name: str, clients: Ids, rows: Rows, known: Rows | None = None) -> Rows:
        """Return the clients' vectors (C, d) as the server decodes them. `known` is the server's previous copy."""
        feedback = self.plan.codec.feedback
        if known is not None and feedback != "ef21":
            if self.plan.codec.whole(self._count_sent_entries(rows)):  # `known + (rows - known)` would be rounded
                return self._compress_rows(name, clients, rows)
            return known + self._compress_rows(name, clients, rows - known, contract=True)
        memory = self.memories.get(name if feedback == "ef21" else ERROR + name)
        if feedback == "none" or memory is None:
            read = self._compress_rows(name, clients, rows)
        else:
            places, old = memory.read(clients)
            old = self._rescale_to_rate(name, clients[places], old)
            if feedback == "ef21":
                read = self._apply_compressed_change(name, clients, rows, places, old)
            else:
                whole = rows.copy()
                whole[places] += old  # Send the previous error along.
                read = self._compress_rows(name, clients, whole, contract=True)
                self.notes[ERROR + name] = whole - read
        if name == DELTA:  # `UpdateDelivery` computes the same statistic before compression.
            read = read if self.active is None else np.where(self.active, read, np.float32(0.0))
            self.square += float(np.einsum("ij,ij->i", read, read, dtype=np.float64).sum())
        return read

    def _count_sent_entries(self, rows: Rows) -> int:
        """Return the number of entries that are sent of each row."""
        return rows.shape[1] if self.active is None else int(self.active.sum())

    def count_sent_scalars(self, scalars: Sequence[Rows], deltas: Rows) -> None:
        """Count scalars that were sent instead of updates, and the updates reconstructed from them."""
        self.payload += sum(self.plan.codec.nbytes(len(one)) for one in scalars)
        self.square += float(np.einsum("ij,ij->i", deltas, deltas, dtype=np.float64).sum())

    def count_uncompressed(self, count: int, size: int) -> None:
        """Count vectors that are sent uncompressed."""
        self.payload += VALUE_BYTES * count * size

    def _apply_compressed_change(self, name: str, clients: Ids, rows: Rows, places: Ids, old: Rows) -> Rows:
        """Return the old vectors plus the compressed change. A client without an old vector sends all of it."""
        width = self._count_sent_entries(rows)
        self.count_uncompressed(len(clients) - len(places), width)
        if self.plan.codec.whole(width):
            self.payload += self.plan.codec.nbytes(width) * len(places)
            return rows
        known, scales = clients[places], self.plan.scales
        change = rows[places] - old
        if scales is not None:
            each = np.array(scales, np.float32)[known][:, None]
            change = self._compress_rows(name, known, change * each, contract=True) / each
        else:
            change = self._compress_rows(name, known, change, contract=True)
        read = rows.copy()
        read[places] = old + change
        return read

    def _compress_rows(self, name: str, clients: Ids, rows: Rows, *, contract: bool = False) -> Rows:
        codec, seed, size = self.plan.codec, self.plan.seed, self._count_sent_entries(rows)
        self.payload += codec.nbytes(size) * len(clients)
        if codec.whole(size):
            return rows if self.active is None else np.where(self.active, rows, np.float32(0.0))
        rows = np.asarray(rows)  # This downloads them from a GPU.
        read, sent = np.zeros_like(rows), slice(None) if self.active is None else self.active
        for place, client in enumerate(clients.tolist()):
            chance = rng.stream(seed, f"uplink {name}", self.round, client)
            read[place, sent] = codec.code(rows[place, sent].copy(), chance)  # A codec may modify its argument.
        if contract and codec.unbiased:
            read /= np.float32(1.0 + (codec.variance(size) or 0.0))
        return read

    def _rescale_to_rate(self, name: str, clients: Ids, old: Rows) -> Rows:
        if not self.plan.rescales or name != DELTA or not len(clients):
            return old
        _, written = self.memories[WRITTEN].read(clients)
        now = self.rates(self.round)
        factors = [compute_rate_ratio(now, self.rates(int(made))) for made in written[:, 0]]
        if all(factor == 1.0 for factor in factors):
            return old
        return old * np.array(factors, np.float32)[:, None]
