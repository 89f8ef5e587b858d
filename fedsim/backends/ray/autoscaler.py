"""Request machines from Ray's autoscaler, and find out whether it is still adding any.

The request consists of one placement group per actor. `ray.autoscaler.sdk.request_resources` is not used because a
cluster has only one such request: two runs would overwrite each other's, and a killed driver would leave machines
running indefinitely.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from fedsim.backends.ray import private
from fedsim.backends.ray.reservations import Reservation, release, reserve_separately

TIMEOUT_S = 5
"""Time limit for reading the autoscaler's status."""
STATUS_TIMEOUT_S = 30.0
"""An autoscaler updates its status every five seconds. After this long without an update, it counts as stopped."""
IDLE_UPDATES = 2
"""The cluster has stopped growing after this many consecutive updates without a launch. One is not enough, because
the autoscaler may have computed the first one before it saw the request."""
UNMANAGED_NODE_TYPE = re.compile(r"node_[0-9a-f]+")
"""The node type under which autoscaler version 1 lists a machine that was started manually."""


class AutoscalerStatus(NamedTuple):
    """A status report of Ray's autoscaler, which adds machines to a cluster.

    `version` changes with every new report. `launching` is true while machines are starting.
    """

    version: float
    launching: bool


@contextmanager
def requesting_resources(bundles: Sequence[Mapping[str, float]]) -> Iterator[list[Reservation]]:
    """Request resources from the Ray cluster while this block runs, so that the autoscaler adds machines.

    Each item of `bundles` gives the resources of one actor. The request is withdrawn when the block ends.
    """
    reservations = reserve_separately(bundles)
    try:
        yield reservations
    finally:
        release(reservations)


def read_autoscaler_status() -> AutoscalerStatus | None:
    """Return the autoscaler's latest status, or None if no autoscaler manages the cluster."""
    try:
        version_1, version_2 = private.read_autoscaler_reports(TIMEOUT_S)
        return _read_autoscaler_v1_status(json.loads(version_1)) if version_1 else _read_autoscaler_v2_status(version_2)
    except Exception:  # These calls are private, and a changed one may raise anything.
        return None


def _read_autoscaler_v1_status(status: Mapping[str, Any]) -> AutoscalerStatus | None:
    report = status.get("autoscaler_report") or {}
    if all(UNMANAGED_NODE_TYPE.fullmatch(kind) for kind in report.get("active_nodes", ())):
        return None
    return AutoscalerStatus(status["time"], bool(report.get("pending_nodes") or report.get("pending_launches")))


def _read_autoscaler_v2_status(reply: Any) -> AutoscalerStatus | None:
    if not any(node.instance_id for node in reply.cluster_resource_state.node_states):
        return None
    state = reply.autoscaling_state
    launching = bool(state.pending_instance_requests or state.pending_instances)
    return AutoscalerStatus(state.last_seen_cluster_resource_state_version, launching)


class ClusterGrowthMonitor:
    """Follows the status of Ray's autoscaler after a request for machines, to detect when it stops adding them."""

    def __init__(self) -> None:
        self._last = read_autoscaler_status()
        self._updated = time.monotonic()
        self._idle_updates = 0

    def has_stopped_adding_machines(self) -> bool:
        """Return whether Ray's autoscaler has stopped adding machines to the cluster.

        Call this method often enough to see every status report that the autoscaler publishes.
        """
        current = read_autoscaler_status()
        if current is None:
            return True
        if current != self._last:
            self._last = current
            self._updated = time.monotonic()
            self._idle_updates = 0 if current.launching else self._idle_updates + 1
        return self._idle_updates >= IDLE_UPDATES or time.monotonic() - self._updated > STATUS_TIMEOUT_S
