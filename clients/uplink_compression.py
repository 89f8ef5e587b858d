"""Compress the vectors that clients send to the server, with optional error feedback.

Let C be the codec, x the vector to send, and m the vector that the client has stored for error feedback. If stored
vectors are rescaled, f is the current learning rate divided by that of the client's last round. Otherwise f = 1.

    feedback   the server decodes               the client stores
    none       C(x)                             nothing
    ef14       C(a), where a = x + f m          m <- a - C(a), the compression error
    ef21       g = f m + C(s (x - f m)) / s     m <- g, which is also the client's stored update

A vector that a drift correction stores, such as SCAFFOLD's control variate, persists between rounds. With any
feedback setting, its change is compressed as under ef21: the server decodes m + C(x - m). The compression error is then
part of the next change.

Under ef21, a client's first message is the uncompressed x. The factor s is 1, except in EF21-W (Richtarik et al., ICLR
2024). There s = a_i / w_i for the client's weight a_i in the objective and its EF21-W weight w_i, because compressing
a_i x / w_i under the weights w_i is the same as this under the weights a_i. With feedback, an unbiased codec with the
variance bound omega is divided by 1 + omega, which makes it a contraction.

Each client's vector is compressed separately, with random numbers that depend only on (seed, vector, round, client).
The result is therefore the same for any batching, any number of workers, and a resumed run. Codecs are NumPy code and
run on the CPU, also in a GPU run.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from fedsim.clients.memory import Memory
from fedsim.clients.storage_formats import Ids, Rows
from fedsim.core import rng
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.codec import Codec
from fedsim.strategies.lr_rescaling import Rates, compute_lr_ratio

ERROR_MEMORY_PREFIX = "uplink."
"""The name prefix of the store that holds each client's compression error for error feedback."""
LAST_SENT_ROUND = "uplink round"
"""The name of the store for the round of each client's last message, which rescaling to a new learning rate needs."""


@dataclass(frozen=True)
class UplinkSettings:
    """The settings with which clients compress what they send to the server."""

    codec: Codec
    seed: int
    scales: tuple[float, ...] | None = None  # Each client's factor for weighted error feedback (EF21-W).
    # Whether the vectors stored for error feedback are rescaled to the current learning rate.
    rescales_memories: bool = False

    @property
    def error_feedback_vector_names(self) -> tuple[str, ...]:
        """The names of the additional vectors that each client must store for error feedback.

        >>> from fedsim.compression.sign import Sign
        >>> tuple(UplinkSettings(codec, 0).error_feedback_vector_names for codec in (Sign(feedback="ef14"), Sign()))
        (('uplink.delta',), ())
        """
        return (ERROR_MEMORY_PREFIX + DELTA,) if self.codec.feedback == "ef14" else ()


@dataclass
class UplinkCompressor:
    """Compresses the vectors that a group of clients sends to the server in one round.

    `squared_norm_sum` adds up the decoded updates' squared norms.
    """

    settings: UplinkSettings
    memories: Mapping[str, Memory]
    rates: Rates
    round: int
    sent_mask: npt.NDArray[np.bool_] | None = None
    """A mask of the parameters that are sent in this round, or None for all. The others are decoded as zero."""
    start_rounds: Mapping[int, int] | None = None
    """By client, the round whose learning rate produced its update, if that is not `round`."""
    squared_norm_sum: float = 0.0
    pending_errors: dict[str, Rows] = field(default_factory=dict)
    """The compression errors of the clients that have just sent, by store name, until the node stores them."""

    def get_training_rounds(self, clients: Ids) -> Ids:
        """Return the round whose learning rate produced each client's update."""
        rounds = self.start_rounds or {}
        return np.array([rounds.get(client, self.round) for client in clients.tolist()], np.int64)

    def compress_and_decode(
        self, name: str, clients: Ids, rows: Rows, known: Rows | None = None, masks: npt.NDArray[np.bool_] | None = None
    ) -> Rows:
        """Compress one vector per client with error feedback, and return the vectors as the server decodes them.

        If the server has an earlier copy of these vectors, pass it as `known`. Only the difference is then compressed.
        With `masks` (C, d), each client compresses only its own parameters.
        """
        if masks is not None:
            return self._compress_masked(name, clients, rows, known, masks)
        feedback = self.settings.codec.feedback
        if known is not None and feedback != "ef21":
            if self.settings.codec.is_lossless(
                self._count_uploaded_vector_entries(rows)
            ):  # `known + (rows - known)` would be rounded
                return self._compress_client_vectors(name, clients, rows)
            return known + self._compress_client_vectors(name, clients, rows - known, contract=True)
        memory = self.memories.get(name if feedback == "ef21" else ERROR_MEMORY_PREFIX + name)
        if feedback == "none" or memory is None:
            decoded = self._compress_client_vectors(name, clients, rows)
        else:
            positions, old = memory.read(clients)
            old = self._rescale_error_feedback_to_current_lr(name, clients[positions], old)
            if feedback == "ef21":
                decoded = self._apply_ef21_error_feedback(name, clients, rows, positions, old)
            else:
                corrected = rows.copy()
                corrected[positions] += old  # Send the previous error along.
                decoded = self._compress_client_vectors(name, clients, corrected, contract=True)
                self.pending_errors[ERROR_MEMORY_PREFIX + name] = corrected - decoded
        if name == DELTA:  # `UpdateValidatingTrainer` computes the same statistic before compression.
            decoded = decoded if self.sent_mask is None else np.where(self.sent_mask, decoded, np.float32(0.0))
            self.add_squared_norms(decoded)
        return decoded

    def _compress_masked(
        self, name: str, clients: Ids, rows: Rows, known: Rows | None, masks: npt.NDArray[np.bool_]
    ) -> Rows:
        common = self.sent_mask
        decoded = []
        errors = []
        for row, mask in enumerate(masks):
            one = slice(row, row + 1)
            self.sent_mask = mask if common is None else mask & common
            self.pending_errors = {}
            decoded.append(
                self.compress_and_decode(name, clients[one], rows[one], None if known is None else known[one])
            )
            errors.append(self.pending_errors)
        self.sent_mask = common
        self.pending_errors = {key: np.concatenate([error[key] for error in errors]) for key in errors[0]}
        return np.concatenate(decoded)

    def _count_uploaded_vector_entries(self, rows: Rows) -> int:
        return rows.shape[1] if self.sent_mask is None else int(self.sent_mask.sum())

    def add_squared_norms(self, deltas: Rows) -> None:
        """Add decoded updates to `squared_norm_sum`."""
        self.squared_norm_sum += float(np.einsum("ij,ij->i", deltas, deltas, dtype=np.float64).sum())

    def _apply_ef21_error_feedback(self, name: str, clients: Ids, rows: Rows, positions: Ids, old: Rows) -> Rows:
        """Apply EF21 error feedback: return each client's previous vector plus the compressed change of that vector.

        A client without a previous vector sends its vector uncompressed.
        """
        if self.settings.codec.is_lossless(self._count_uploaded_vector_entries(rows)):
            return rows
        returning = clients[positions]
        scales = self.settings.scales
        change = rows[positions] - old
        if scales is not None:
            client_scales = np.array(scales, np.float32)[returning][:, None]
            change = (
                self._compress_client_vectors(name, returning, change * client_scales, contract=True) / client_scales
            )
        else:
            change = self._compress_client_vectors(name, returning, change, contract=True)
        decoded = rows.copy()
        decoded[positions] = old + change
        return decoded

    def _compress_client_vectors(self, name: str, clients: Ids, rows: Rows, *, contract: bool = False) -> Rows:
        codec = self.settings.codec
        seed = self.settings.seed
        size = self._count_uploaded_vector_entries(rows)
        if not size or codec.is_lossless(size):
            return rows if self.sent_mask is None else np.where(self.sent_mask, rows, np.float32(0.0))
        rows = np.asarray(rows)  # This downloads them from a GPU.
        decoded = np.zeros_like(rows)
        sent = slice(None) if self.sent_mask is None else self.sent_mask
        for row, client in enumerate(clients.tolist()):
            generator = rng.create_generator(seed, f"uplink {name}", self.round, client)
            decoded[row, sent] = codec.compress(rows[row, sent].copy(), generator)  # A codec may modify its argument.
        if contract and codec.unbiased:
            decoded /= np.float32(1.0 + (codec.get_variance_bound(size) or 0.0))
        return decoded

    def _rescale_error_feedback_to_current_lr(self, name: str, clients: Ids, old: Rows) -> Rows:
        if not self.settings.rescales_memories or name != DELTA or not len(clients):
            return old
        _, written = self.memories[LAST_SENT_ROUND].read(clients)
        rounds = zip(self.get_training_rounds(clients).tolist(), written[:, 0].tolist(), strict=True)
        factors = [compute_lr_ratio(self.rates(now), self.rates(int(last))) for now, last in rounds]
        if all(factor == 1.0 for factor in factors):
            return old
        return old * np.array(factors, np.float32)[:, None]
