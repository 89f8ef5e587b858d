"""The virtual clock: how long a round would take, and which clients would miss the deadline (stragglers).

No real time passes. A client's completion time is bytes_down / down + steps / steps_per_s + bytes_up / up, multiplied
by exp(jitter z), where z is a new standard normal draw for each round and client.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask, digest, uniforms


@dataclass(frozen=True, eq=False)
class RoundArrivals:
    """The outcome for the clients selected in a round. Each client is in exactly one array; ids are ascending.

    Attributes
    ----------
    kept : the clients whose replies count.
    late : the clients that missed the deadline.
    surplus : the clients that met the deadline, but replied after the server had enough replies.
    seconds : the virtual duration of the round; 0 if no client was selected.
    """

    kept: Ids
    late: Ids
    surplus: Ids
    seconds: float


@dataclass(frozen=True, eq=False)
class VirtualClock:
    """The virtual clock of a population of devices. Speeds have shape (N,); results depend only on (seed, round).

    `size` is the number of replies that a round needs, if the process selects a fixed number of clients.
    """

    seed: int
    steps_per_s: Vector
    up_bytes_per_s: Vector
    down_bytes_per_s: Vector
    deadline_s: float | None = None
    invite: float = 1.0
    jitter: float = 0.0
    size: int | None = None

    @property
    def can_drop_clients(self) -> bool:
        """Whether a selected client can be dropped. If so, the process's p_i are not the run's actual probabilities."""
        return self.deadline_s is not None or self.invite > 1

    def compute_completion_seconds(
        self,
        round: int,
        clients: Ids,
        steps: npt.ArrayLike,
        bytes_down: npt.ArrayLike,
        bytes_up: npt.ArrayLike,
    ) -> Vector:
        """Return each client's seconds from selection to reply. Steps and bytes are per client, or one number."""
        seconds = (
            np.asarray(bytes_down, dtype=np.float64) / self.down_bytes_per_s[clients]
            + np.asarray(steps, dtype=np.float64) / self.steps_per_s[clients]
            + np.asarray(bytes_up, dtype=np.float64) / self.up_bytes_per_s[clients]
        )
        if self.jitter:
            seconds = seconds * self.draw_jitter(round, clients)
        return np.asarray(seconds, dtype=np.float64)

    def draw_jitter(self, round: int, clients: Ids) -> Vector:
        """Return the random factor exp(jitter z) of each client's time."""
        return np.exp(self.jitter * _draw_normals(self.seed, round, clients))

    def count_needed_replies(self, num_invited: int) -> int:
        """Return how many replies end a round: `size`, or else floor(invited / invite), and at least one.

        >>> VirtualClock(1, *[np.ones(20)] * 3, invite=1.3).count_needed_replies(13)
        10
        >>> VirtualClock(1, *[np.ones(20)] * 3, invite=1.3, size=10).count_needed_replies(11)  # two are absent
        10
        """
        if self.size is not None:
            return min(num_invited, self.size)
        # Round before truncating, because 33 / 1.1 is 29.999...
        return min(num_invited, max(1, int(round(num_invited / self.invite, 9))))

    def simulate_arrivals(
        self,
        round: int,
        invited: Ids,
        steps: npt.ArrayLike,
        bytes_down: npt.ArrayLike,
        bytes_up: npt.ArrayLike,
        silent: Mask | None = None,
    ) -> RoundArrivals:
        """Decide whose replies count. Ties go to the smaller id, and a reply exactly at the deadline counts.

        `silent` masks the invited clients whose reply never arrives. They are returned in `kept`, so that the engine
        counts their faults.
        """
        needed = self.compute_completion_seconds(round, invited, steps, bytes_down, bytes_up)
        in_time = needed <= (np.inf if self.deadline_s is None else self.deadline_s)
        order = np.lexsort((invited, needed))
        gone = np.zeros(len(invited), bool) if silent is None else silent & in_time
        order = order[(in_time & ~gone)[order]]
        first = order[: self.count_needed_replies(len(invited))]
        kept = gone.copy()
        kept[first] = True
        # The last reply that counts ends the round. With too few replies, the server waits until the deadline.
        if len(first) == self.count_needed_replies(len(invited)) or self.deadline_s is None:
            seconds = float(needed[first].max(initial=0.0))
        else:
            seconds = self.deadline_s
        return RoundArrivals(invited[kept], invited[~in_time], invited[in_time & ~kept], seconds)


def _draw_normals(seed: int, round: int, clients: Ids) -> Vector:
    """Return a standard normal draw per client (Box and Muller 1958), independent of the other clients given."""
    radius, angle = (uniforms(digest(seed, "devices.jitter", round), clients, part) for part in (0, 1))
    return np.asarray(np.sqrt(-2.0 * np.log1p(-radius)) * np.cos(2.0 * np.pi * angle), dtype=np.float64)
