"""The driver's part in a round whose clients train on any host. `fedsim.backends.lane_exchange` is the hosts' part.

The nodes begin their requests and list the pieces of their training. The pieces then run in waves, which bound the
memory for waiting updates. In each wave, the nodes hand out orders, all hosts train, and the nodes add the updates.
Orders and updates go from host to host, and the driver passes on only their locations.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from fedsim.backends.placement import Piece, RoundCosts, split_into_waves
from fedsim.backends.worker_pool import WorkerPoolInterface, WorkerRoundJob

Placement = dict[Piece, int]


class SharedRound:
    """Runs the jobs of one round, after the hosts have been sent `begin_requests`.

    Parameters
    ----------
    classes : groups of hosts. A client trains within the group of its node's host.
    limit_s : how long a host may take for one call.
    has_large_replies : whether to fetch one reply at a time. It is then valid only until the next one is read.
    """

    def __init__(
        self,
        pool: WorkerPoolInterface,
        jobs: Mapping[int, WorkerRoundJob],
        costs: RoundCosts,
        classes: Sequence[Sequence[int]],
        limit_s: float | None,
        *,
        has_large_replies: bool,
    ) -> None:
        self._pool = pool
        self._jobs = jobs
        self._costs = costs
        self._classes = classes
        self._limit_s = limit_s
        self._has_large_replies = has_large_replies
        self._doing = f"train in round {next(iter(jobs.values())).round}"
        by_node = sorted((call[0], host, k) for host, job in jobs.items() for k, call in enumerate(job.calls))
        self._requests = [(host, position) for _, host, position in by_node]
        self.host_seconds: dict[int, float] = defaultdict(float)
        self.published: list[tuple[int, Any]] = []
        self._train_s: dict[int, float] = defaultdict(float)
        self.moved_clients = 0
        self.awaited_host = 0
        """The host for which the driver waited last, which is the lost one after a LostError."""

    def iterate_replies(self) -> Iterator[tuple[str, Any]]:
        """Yield the key and the reply of each request, in node order. Raise LostError if a host is lost."""
        pieces = self._collect_pieces()
        waves = list(map(self._place, split_into_waves(pieces, self._costs.update_bytes, sum(map(len, self._classes)))))
        examples: Counter[int] = Counter()
        for wave in waves:
            for piece, host in wave.items():
                examples[host] += piece.examples
        if not self._has_large_replies and all(piece.home == host for wave in waves for piece, host in wave.items()):
            waves = [{}]  # The nodes then train as usual, and may join their lanes.
        last_wave = {piece.request: number for number, wave in enumerate(waves) for piece in wave}
        finished = 0
        for number, wave in enumerate(waves):
            results = self._train(wave)
            ready = len(self._requests) if number == len(waves) - 1 else finished
            while self._has_large_replies and ready < len(self._requests) and last_wave.get(ready, 0) <= number:
                ready += 1
            yield from self._finish(results, range(finished, ready))
            finished = ready
        seconds = self._train_s or self.host_seconds
        self._costs.measure(sum(seconds.values()), seconds, examples)

    def _wait(self, host: int, reference: Any) -> Any:
        self.awaited_host = host
        answer, seconds = self._pool.wait_for_result_copy(reference, host, self._doing, self._limit_s)
        self.host_seconds[host] += seconds
        return answer

    def _call(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        references = {host: self._pool.call(host, method, *values) for host, values in arguments.items()}
        return {host: self._wait(host, reference) for host, reference in references.items()}

    def _collect_pieces(self) -> list[Piece]:
        rank = {request: number for number, request in enumerate(self._requests)}
        return [
            Piece(host, number, rank[host, request], lane, clients, examples)
            for host, job in self._jobs.items()
            for number, (request, lane, clients, examples) in enumerate(self._wait(host, job.reference))
        ]

    def _place(self, wave: Sequence[Piece]) -> Placement:
        placement: Placement = {}
        for hosts in self._classes:
            if pieces := [piece for piece in wave if piece.home in hosts]:
                placement.update(zip(pieces, self._costs.place(pieces, hosts), strict=True))
        return placement

    def _train(self, wave: Placement) -> dict[int, dict[int, Any]]:
        """Train a wave. Return the parcels of the moved results by home and number."""
        shares_memory = self._pool.shares_memory
        own = _group((piece.home, piece.number) for piece, host in wave.items() if host == piece.home)
        moved = _group((piece.home, piece) for piece, host in wave.items() if host != piece.home)
        handed_out = self._call(
            "hand_out_pieces",
            {home: (own[home], [piece.number for piece in moved[home]], shares_memory) for home in {*own, *moved}},
        )
        taken = _group(
            (wave[piece], (piece, order))
            for home, orders in handed_out.items()
            for piece, order in zip(moved[home], orders, strict=True)
        )
        before = dict(self.host_seconds)
        trained = self._call(
            "train_pieces",
            {host: ([order for _, order in taken[host]], bool(own[host]), shares_memory) for host in {*wave.values()}},
        )
        results: dict[int, dict[int, Any]] = defaultdict(dict)
        for host, parcels in trained.items():
            self._train_s[host] += self.host_seconds[host] - before.get(host, 0.0)
            for (piece, _), parcel in zip(taken[host], parcels, strict=True):
                results[piece.home][piece.number] = parcel
                if parcel is not None:
                    self.moved_clients += piece.clients
        return results

    def _finish(self, results: Mapping[int, Mapping[int, Any]], ready: range) -> Iterator[tuple[str, Any]]:
        """Give the nodes the results of a wave, and yield the replies of the requests that are `ready`."""
        waiting = _group(self._requests[ready.start : ready.stop])
        later = _group(self._requests[ready.stop :])
        sent: dict[int, tuple[list[int], Any]] = {}

        def ask(host: int, *accepted: Any) -> None:
            count = 1 if self._has_large_replies else len(waiting[host])
            positions = waiting[host][:count]
            waiting[host] = waiting[host][count:]
            sent[host] = positions, self._pool.call(host, "finish_requests", positions, *accepted)

        def receive(host: int) -> dict[tuple[int, int], Any]:
            positions, reference = sent.pop(host)
            parcel, published = self._wait(host, reference)
            self.published += [(host, location) for location in published]
            replies = self._pool.read(host, parcel)
            return {(host, position): reply for position, reply in zip(positions, replies, strict=True)}

        for host in self._jobs:
            if waiting[host] or later[host]:
                ask(host, results.get(host, {}), later[host])
        replies: dict[tuple[int, int], Any] = {}
        for host, position in self._requests[ready.start : ready.stop]:
            if (host, position) not in replies:
                replies |= receive(host)
            yield self._jobs[host].keys[position], replies.pop((host, position))
            if self._has_large_replies:
                self._pool.release(host)
                if waiting[host]:
                    ask(host)
        for host in list(sent):
            receive(host)


def _group(pairs: Iterable[tuple[int, Any]]) -> defaultdict[int, list[Any]]:
    groups: defaultdict[int, list[Any]] = defaultdict(list)
    for host, value in pairs:
        groups[host].append(value)
    return groups
