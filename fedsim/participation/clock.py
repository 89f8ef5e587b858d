"""Simulated time: how long a round takes, and which clients miss the deadline (stragglers).

No real time passes. A client's completion time is bytes_down / down + steps / steps_per_s + bytes_up / up, multiplied
by exp(jitter z), where z is a new standard normal draw for each round and client.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import erfc, sqrt

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask, derive_rng_key, draw_uniforms


@dataclass(frozen=True, eq=False)
class RoundArrivals:
    """Which of a round's selected clients replied in time, and how long the round took in simulated time.

    Each selected client that has not dropped out is in exactly one of the three arrays, which are sorted.

    Attributes
    ----------
    accepted : the clients whose updates the server accepts.
    late : the clients that missed the deadline.
    surplus : the clients that met the deadline, but replied after the server had enough replies.
    seconds : the simulated duration of the round; 0 if no client was selected.
    """

    accepted: Ids
    late: Ids
    surplus: Ids
    seconds: float


@dataclass(frozen=True, eq=False)
class VirtualClock:
    """Simulates how long clients take to download, train and upload, and which of them miss the deadline.

    Each client has its own compute speed and bandwidth. Random variation of the times depends only on the seed and the
    round. If the server needs a fixed number of participants, the attribute `target_cohort_size` holds that number, and
    a round ends when that many clients have replied. `quotas` has the members and the number of each group that needs a
    fixed number of its own; `target_cohort_size` then applies to the other clients.
    """

    seed: int
    steps_per_s: Vector
    up_bytes_per_s: Vector
    down_bytes_per_s: Vector
    deadline_s: float | None = None
    over_selection: float = 1.0
    jitter: float = 0.0
    target_cohort_size: int | None = None
    quotas: tuple[tuple[Mask, int], ...] = ()

    @property
    def can_drop_clients(self) -> bool:
        """Whether a deadline or over-selection can discard replies, which lowers the participation probabilities."""
        return self.deadline_s is not None or self.over_selection > 1

    def compute_completion_seconds(
        self,
        round: int,
        clients: Ids,
        steps: npt.ArrayLike,
        bytes_down: npt.ArrayLike,
        bytes_up: npt.ArrayLike,
    ) -> Vector:
        """Return the simulated seconds that each client needs to download, train and upload in a round.

        The number of local steps and the downloaded and uploaded bytes can each be one number, or one number per
        client.
        """
        seconds = (
            np.asarray(bytes_down, dtype=np.float64) / self.down_bytes_per_s[clients]
            + np.asarray(steps, dtype=np.float64) / self.steps_per_s[clients]
            + np.asarray(bytes_up, dtype=np.float64) / self.up_bytes_per_s[clients]
        )
        if self.jitter:
            seconds = seconds * self.draw_jitter(round, clients)
        return np.asarray(seconds, dtype=np.float64)

    def compute_chances_in_time(self, clients: Ids, steps: Ids, bytes_down: Ids, bytes_up: Ids) -> Vector:
        """Return the probability that the jitter lets each client meet the deadline."""
        assert self.deadline_s is not None
        median_s = replace(self, jitter=0.0).compute_completion_seconds(0, clients, steps, bytes_down, bytes_up)
        with np.errstate(divide="ignore"):
            scores = np.log(median_s / self.deadline_s) / self.jitter
        return np.array([erfc(score / sqrt(2)) / 2 for score in scores.tolist()])

    def draw_jitter(self, round: int, clients: Ids) -> Vector:
        """Return the log-normal random factor that multiplies each client's completion time in a round."""
        return np.exp(self.jitter * _draw_standard_normal_per_client(self.seed, round, clients))

    def count_needed_replies(self, num_invited: int) -> int:
        """Return how many replies the server waits for, if it invited extra clients to avoid waiting for stragglers.

        If the server needs a fixed number of participants (`target_cohort_size`), it waits for that many. Otherwise,
        the number of invited clients is divided by the over-selection factor and rounded down, to at least one.

        >>> speeds = [np.ones(20)] * 3
        >>> VirtualClock(1, *speeds, over_selection=1.3).count_needed_replies(13)
        10
        >>> VirtualClock(1, *speeds, over_selection=1.3, target_cohort_size=10).count_needed_replies(11)
        10
        """
        if self.target_cohort_size is not None:
            return min(num_invited, self.target_cohort_size)
        # Round before truncating, because 33 / 1.1 is 29.999...
        return min(num_invited, max(1, int(round(num_invited / self.over_selection, 9))))

    def simulate_client_reply_times(
        self,
        round: int,
        invited: Ids,
        steps: npt.ArrayLike,
        bytes_down: npt.ArrayLike,
        bytes_up: npt.ArrayLike,
        silent: Mask | None = None,
    ) -> RoundArrivals:
        """Simulate when a round's invited clients reply, and classify each reply as accepted, late or surplus.

        A late reply arrives after the deadline. A surplus reply meets the deadline, but arrives after the server has
        enough replies. If two replies arrive at the same time, a lot decides which counts as first.

        `silent` is a boolean mask of the invited clients whose reply is lost in a simulated failure. Such a client is
        still classified as accepted unless it is late, because fedsim counts these failures in a later step.
        """
        completion_s = self.compute_completion_seconds(round, invited, steps, bytes_down, bytes_up)
        # A reply exactly at the deadline is in time.
        in_time = completion_s <= (np.inf if self.deadline_s is None else self.deadline_s)
        order = np.lexsort((self._draw_lots(round, invited), completion_s))
        lost = np.zeros(len(invited), bool) if silent is None else silent & in_time
        order = order[(in_time & ~lost)[order]]
        fastest, num_needed = self._take_fastest(invited, order)
        accepted = lost.copy()
        accepted[fastest] = True
        # The last accepted reply ends the round. With too few replies, the server waits until the deadline.
        if len(fastest) == num_needed or self.deadline_s is None:
            seconds = float(completion_s[fastest].max(initial=0.0))
        else:
            seconds = self.deadline_s
        return RoundArrivals(invited[accepted], invited[~in_time], invited[in_time & ~accepted], seconds)

    def _draw_lots(self, round: int, invited: Ids) -> Vector | Ids:
        if self.over_selection == 1:
            return invited
        return draw_uniforms(derive_rng_key(self.seed, "devices.ties", round), invited)

    def _take_fastest(self, invited: Ids, order: Ids) -> tuple[Ids, int]:
        """Return the positions that the server keeps of those that arrive in this `order`, and how many it needs."""
        kept = []
        num_needed = 0
        num_others = len(invited)
        for is_member, size in self.quotas:
            is_own = is_member[invited]
            kept.append(order[is_own[order]][:size])
            order = order[~is_own[order]]
            num_needed += min(size, int(is_own.sum()))
            num_others -= int(is_own.sum())
        others = self.count_needed_replies(num_others)
        return np.concatenate([*kept, order[:others]]), num_needed + others


def _draw_standard_normal_per_client(seed: int, round: int, clients: Ids) -> Vector:
    """Return one standard normal number per client, which depends only on the seed, the round and the client's ID.

    This uses the transform of Box and Muller (1958).
    """
    radius, angle = (draw_uniforms(derive_rng_key(seed, "devices.jitter", round), clients, part) for part in (0, 1))
    return np.asarray(np.sqrt(-2.0 * np.log1p(-radius)) * np.cos(2.0 * np.pi * angle), dtype=np.float64)
