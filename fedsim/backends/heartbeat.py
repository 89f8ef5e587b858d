"""Use heartbeats to distinguish a frozen worker process from a slow machine.

Health checks import this module, so it must not load PyTorch.
"""

from __future__ import annotations

import time

HEARTBEAT_S = 2.0
"""The interval between a host's heartbeats, which a background thread sends."""
WAIT_NOTICE_S = 10.0
"""After this long without a reply, the driver logs what it is waiting for."""


class HeartbeatTimer:
    """Measures the time since a worker process last sent a heartbeat to the main process, to detect frozen workers.

    The main process checks for heartbeats regularly. A long gap between two checks means that the main process itself
    was paused, for example by Ctrl-Z or by swapping. The worker may have been paused too, so the timer counts such a
    gap as only one heartbeat interval.
    """

    def __init__(self) -> None:
        self._checked = time.monotonic()
        self._silent_s = 0.0

    def record_heartbeat_check(self, *, heartbeat: bool) -> float:
        """Record whether a new heartbeat has arrived, and return the seconds since the last heartbeat."""
        before = self._checked
        self._checked = time.monotonic()
        self._silent_s = 0.0 if heartbeat else self._silent_s + min(self._checked - before, HEARTBEAT_S)
        return self._silent_s
