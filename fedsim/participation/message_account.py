"""The sizes of the messages between the server and its clients. The byte counts and the simulated clock both use them.

    download   the model, the strategy's further arrays, and the patches to the frozen weights that the client missed
    upload     each vector that the rule requests, such as the update, compressed; the buffers; the declared uploads

A hook's mask shrinks the model and the summed vectors. Single numbers of the protocol, such as the round, a client's
weight or its training loss, are not counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import prod

import numpy as np

from fedsim.core.aggregation_requests import BUFFERS, DELTA, ROUNDING_ERROR_PREFIX, UNSENT_PREFIX, NodeRequest
from fedsim.core.client_hooks import OWN_MODEL_OFFSET, SENT_MODELS, ClientInstructions, Shape
from fedsim.core.codec import VALUE_BYTES, Codec
from fedsim.core.contracts import Ids
from fedsim.core.model_layout import Layout
from fedsim.core.rng import Mask


@dataclass(frozen=True)
class RoundMessages:
    """What a strategy exchanges with each client in a round. The default is the model and its update.

    Attributes
    ----------
    downloads : the bytes of each array that a client receives with the model.
    uploads : the names of the arrays that the server sums.
    paused : (d,) the parameters that clients receive but do not send, or None.
    """

    downloads: tuple[int, ...] = ()
    uploads: frozenset[str] = frozenset({DELTA})
    paused: Mask | None = None

    def add_downloads(self, *sizes: int) -> RoundMessages:
        """Return these messages with further arrays for the clients to receive."""
        return replace(self, downloads=(*self.downloads, *sizes))


def describe_messages(
    instructions: ClientInstructions,
    requests: Iterable[NodeRequest],
    paused: Mask | None = None,
    *,
    sends_update: bool = True,
) -> RoundMessages | None:
    """Return the messages that these instructions and requests need, or None in a round without communication.

    `sends_update` alone decides whether the update counts, because metrics request it too.

    >>> describe_messages(ClientInstructions(shared={"prototypes": np.zeros((10, 3))}), []).downloads
    (120,)
    """
    if instructions.skips_communication:
        return None
    shared = [array.size for name, array in instructions.shared.items() if _is_counted(name)]
    # A client's own model takes the place of the global one.
    per_client = (array for name, array in instructions.per_client.items() if name != SENT_MODELS)
    rows = [prod(array.shape[1:]) for array in per_client if array.ndim > 1]
    names = {DELTA, *(request.of for request in requests)} - {BUFFERS}
    if not sends_update:
        names.remove(DELTA)
    uploads = frozenset(name for name in names if not name.startswith((ROUNDING_ERROR_PREFIX, UNSENT_PREFIX)))
    return RoundMessages(tuple(VALUE_BYTES * size for size in shared + rows), uploads, paused)


def needs_update_upload(request: NodeRequest) -> bool:
    """Return whether a request needs the update, or a vector that travels in its place. A norm needs neither."""
    return request.uploaded_vector_name == DELTA or request.of.startswith(UNSENT_PREFIX)


def _is_counted(name: str) -> bool:
    return name != OWN_MODEL_OFFSET and not name.startswith(UNSENT_PREFIX)


@dataclass(frozen=True)
class MessageHistory:
    """What earlier rounds change about the size of a message. A field is None if the run does not need it.

    Attributes
    ----------
    has_uploaded : (N,) whether the server has accepted an update from each client.
    missed_rank : (N,) the total rank of the patches that each client has not downloaded yet.
    download_changes : rows (round, bytes): from that round on, the strategy's further arrays had this size. A buffered
        server needs them to replay its schedule.
    """

    has_uploaded: Mask | None = None
    missed_rank: Ids | None = None
    download_changes: Ids | None = None


def _describe_model_exchange(round: int, clients: Ids) -> RoundMessages:
    return RoundMessages()


@dataclass
class MessageAccount:
    """Computes the bytes that each client receives and sends, without training it.

    Attributes
    ----------
    layout : the tensors of the model that the server holds.
    codec : compresses the summed vectors.
    num_scalars : the length of an update that is a few scalars instead of a vector, for all clients or each.
    declared_uploads : the shapes of the further arrays that client hooks send.
    first_sent_whole : the vectors that a client does not compress in its first upload, as under EF21.
    find_masks : maps a round and C clients to the parameters (C, d) that they exchange. None if no hook has a mask.
    patch_sizes : functions from the ranks of the missed patches to their bytes.
    predict_messages : the strategy's messages for a round and its invited clients, before the round begins.
    """

    layout: Layout
    num_clients: int
    codec: Codec
    num_scalars: int | Ids | None = None
    declared_uploads: Mapping[str, Shape] = field(default_factory=dict)
    first_sent_whole: frozenset[str] = frozenset()
    find_masks: Callable[[int, Ids], Mask | None] | None = None
    patch_sizes: Sequence[Callable[[Ids], Ids]] = ()
    predict_messages: Callable[[int, Ids], RoundMessages | None] = _describe_model_exchange
    history: MessageHistory = field(default_factory=MessageHistory)

    def predict_bytes(self, round: int, clients: Ids) -> tuple[Ids, Ids]:
        """Return the bytes that each invited client would download and upload in a round."""
        messages = self.predict_messages(round, clients) if len(clients) else None
        if messages is None:
            return np.zeros(len(clients), np.int64), np.zeros(len(clients), np.int64)
        uploads = self.count_upload_bytes(round, clients, messages, self.find_first_uploads(clients))
        return self.count_download_bytes(round, clients, messages), uploads

    def count_download_bytes(self, round: int, clients: Ids, messages: RoundMessages) -> Ids:
        """Return the bytes that each client receives."""
        fixed = self.layout.buffers.nbytes + sum(messages.downloads)
        sizes = VALUE_BYTES * self._count_parameters(round, clients) + fixed
        if self.history.missed_rank is not None:
            sizes += sum(count(self.history.missed_rank[clients]) for count in self.patch_sizes)
        return sizes

    def count_upload_bytes(self, round: int, clients: Ids, messages: RoundMessages, is_first: Mask | bool) -> Ids:
        """Return the bytes that each client sends. `is_first` marks those of which the server holds no update yet."""
        if self.num_scalars is None:
            lengths = self._count_parameters(round, clients, messages.paused)
        else:
            lengths = np.broadcast_to(self.num_scalars, self.num_clients)[clients]
        compressed = self.count_compressed_bytes(lengths)
        vectors = messages.uploads.difference(self.declared_uploads)
        declared = VALUE_BYTES * sum(prod(shape) for name, shape in self.declared_uploads.items() if _is_counted(name))
        sizes = len(vectors) * compressed + (self.layout.buffers.nbytes + declared)
        if num_whole := len(vectors & self.first_sent_whole):
            sizes += num_whole * is_first * (VALUE_BYTES * lengths - compressed)
        return sizes

    def count_compressed_bytes(self, lengths: Ids) -> Ids:
        """Return the size of one compressed vector of each of these lengths."""
        listed = lengths.tolist()
        sizes = {length: self.codec.count_bytes(length) if length else 0 for length in set(listed)}
        if len(sizes) == 1:
            return np.full(len(listed), sizes[listed[0]], np.int64)
        return np.array([sizes[length] for length in listed], np.int64)

    def _count_parameters(self, round: int, clients: Ids, paused: Mask | None = None) -> Ids:
        masks = self.find_masks(round, clients) if self.find_masks and len(clients) else None
        if masks is None:
            return np.full(len(clients), self.layout.size - (0 if paused is None else int(paused.sum())))
        counts: Ids = (masks if paused is None else masks & ~paused).sum(axis=1)
        return counts

    def find_first_uploads(self, clients: Ids) -> Mask:
        """Mark the clients of which the server has not accepted an update yet."""
        has_uploaded = self.history.has_uploaded
        return np.ones(len(clients), bool) if has_uploaded is None else ~has_uploaded[clients]

    def record_round(self, receivers: Ids, accepted: Ids, patch_rank: int) -> None:
        """Record who received the model, whose update the server accepted, and the rank of the round's patch."""
        history = self.history
        count = self.num_clients
        has_uploaded = missed_rank = None
        if self.first_sent_whole:
            has_uploaded = np.zeros(count, bool) if history.has_uploaded is None else history.has_uploaded.copy()
            has_uploaded[accepted] = True
        if patch_rank or history.missed_rank is not None:
            missed_rank = np.zeros(count, np.int64) if history.missed_rank is None else history.missed_rank.copy()
            missed_rank[receivers] = 0
            missed_rank += patch_rank
        self.history = MessageHistory(has_uploaded, missed_rank, history.download_changes)

    def record_downloads(self, round: int, messages: RoundMessages) -> None:
        """Remember the size of the strategy's further arrays in a round, if it differs from that of the last one."""
        size = sum(messages.downloads)
        changes = self.history.download_changes
        if changes is None:
            self.history = replace(self.history, download_changes=np.array([[round, size]]))
        elif changes[-1, 1] != size:
            self.history = replace(self.history, download_changes=np.vstack([changes, [round, size]]))

    def look_up_downloads(self, round: int) -> int | None:
        """Return the latest size that `record_downloads` has for this round or an earlier one, or None."""
        changes = self.history.download_changes
        if changes is None or round < changes[0, 0]:
            return None
        return int(changes[changes[:, 0].searchsorted(round, "right") - 1, 1])
