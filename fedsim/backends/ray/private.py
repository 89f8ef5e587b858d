"""What fedsim asks a running cluster through Ray's private calls, because no public call tells it.

A release of Ray may change these calls, so each function has a fallback with which a run continues.
"""

from __future__ import annotations

import logging
from typing import Any

log = logging.getLogger(__name__)

Resources = dict[str, float]


def _get_cluster_state() -> Any:
    from ray._private import state

    return state.state


def list_draining_machines() -> set[str]:
    """Return Ray's ids of the machines that it will shut down. The fallback is none, so they are lost unannounced."""
    try:
        return set(_get_cluster_state().get_draining_nodes())
    except Exception:  # A changed call may raise anything.
        log.debug("Ray does not tell which machines it drains", exc_info=True)
    return set()


def read_free_resources() -> dict[str, Resources]:
    """Return what is free on each machine that accepts work, by Ray's id of the machine.

    The fallback deals out the cluster's free resources in order, up to what each machine has.
    """
    import ray

    api: Any = ray
    draining = list_draining_machines()
    totals = {node["NodeID"]: node["Resources"] for node in api.nodes() if node["Alive"]}
    machines = [machine for machine in totals if machine not in draining]
    try:
        reported = _get_cluster_state().available_resources_per_node()
        return {machine: dict(reported.get(machine, {})) for machine in machines}
    except Exception:  # A changed call may raise anything.
        log.debug("Ray does not tell what is free on each machine", exc_info=True)
    left = dict(api.available_resources())
    free = {}
    for machine in machines:
        free[machine] = {name: min(amount, left.get(name, 0.0)) for name, amount in totals[machine].items()}
        left |= {name: left.get(name, 0.0) - amount for name, amount in free[machine].items()}
    return free
