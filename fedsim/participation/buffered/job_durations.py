"""How long a job of a buffered server takes: its download, its local steps and its upload."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.participation.clock import VirtualClock
from fedsim.participation.message_account import MessageAccount, RoundMessages
from fedsim.participation.partial_work import PartialWork

JobSeconds = Callable[[int, int, bool], float]
"""A job's seconds without jitter, from its client, its model version and whether it is the client's first upload."""


def predict_job_messages(account: MessageAccount, round: int) -> RoundMessages:
    """Return the messages of a job that starts in this round. The strategy sends the same sizes to every client."""
    # The server rejects a round without communication when it comes.
    return account.predict_messages(round, np.zeros(1, np.int64)) or RoundMessages()


@dataclass
class JobDurations:
    """The `JobSeconds` of a run.

    Attributes
    ----------
    clock : the devices' speeds, without jitter.
    local_steps : (N,) each client's number of steps.
    messages : those of the first round. The account has the later changes of the downloads.
    """

    clock: VirtualClock
    local_steps: Ids
    account: MessageAccount
    messages: RoundMessages
    _tables: dict[tuple[int | None, bool], Vector] = field(default_factory=dict)

    def __call__(self, client: int, version: int, is_first: bool) -> float:
        """Return the seconds of one job."""
        downloads = self.account.look_up_downloads(version + 1)
        if self.account.find_masks:
            return self._compute_seconds(np.array([client]), version, downloads, is_first).item()
        key = downloads, is_first
        if key not in self._tables:
            if len(self._tables) > 3:  # The size may change in every round.
                self._tables.clear()
            self._tables[key] = self._compute_seconds(np.arange(len(self.local_steps)), version, downloads, is_first)
        return self._tables[key].item(client)

    def _compute_seconds(self, clients: Ids, version: int, downloads: int | None, is_first: bool) -> Vector:
        steps = self.local_steps[clients]
        sizes = self._count_bytes(clients, version, downloads, is_first)
        return self.clock.compute_completion_seconds(1, clients, steps, *sizes)

    def shorten(self, work: PartialWork, client: int, version: int, is_first: bool, factor: float) -> tuple[int, float]:
        """Return the steps and the seconds of a job that stops in time for the deadline. `factor` is its jitter."""
        clients = np.array([client])
        sizes = self._count_bytes(clients, version, self.account.look_up_downloads(version + 1), is_first)
        steps = work.fit_steps(self.clock, 1, clients, *sizes, factor)
        seconds = self.clock.compute_completion_seconds(1, clients, work.count_gradients(clients, steps), *sizes)
        return steps.item(), seconds.item() * factor

    def _count_bytes(self, clients: Ids, version: int, downloads: int | None, is_first: bool) -> tuple[Ids, Ids]:
        messages = self.messages if downloads is None else replace(self.messages, downloads=(downloads,))
        down = self.account.count_download_bytes(version + 1, clients, messages)
        up = self.account.count_upload_bytes(version + 1, clients, messages, is_first)
        return down, up
