"""Tell a frozen Ray actor from a busy one, through the key-value store of Ray's control service.

While the driver waits for a host, it keeps setting that host's key, and a thread of the host keeps deleting it. Only
the driver creates keys, so a host that is being killed cannot leave one behind.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ray.exceptions import RayError
from ray.experimental import internal_kv

from fedsim.backends.heartbeat import HEARTBEAT_S, HeartbeatTimer

TIMEOUT_S = 2.0
"""Without a time limit, a dead control service would block a request until Ray kills the process."""

_get_client: Callable[[], Any] = internal_kv.internal_kv_get_gcs_client


def send_heartbeats(key: str) -> None:
    """Delete a host's key again and again. This stops if the process freezes."""
    while True:
        delete_heartbeat_key(key)
        time.sleep(HEARTBEAT_S)


def delete_heartbeat_key(key: str, *, is_prefix: bool = False) -> None:
    """Delete a key, or all that begin with it."""
    # The control service may only be busy. If it is gone, so are the keys.
    with suppress(Exception):
        _get_client().internal_kv_del(key.encode(), is_prefix, None, timeout=TIMEOUT_S)


class HeartbeatMonitor:
    """Measures the time since a host last deleted its key."""

    def __init__(self, key: str) -> None:
        self._key = key.encode()
        self._silence = HeartbeatTimer()

    def seconds_since_heartbeat(self) -> float:
        """Set the key again, and return for how long it has been there."""
        try:
            added = _get_client().internal_kv_put(self._key, b"1", False, None, timeout=TIMEOUT_S)
        except RayError:
            added = 0
        return self._silence.record_heartbeat_check(heartbeat=bool(added))
