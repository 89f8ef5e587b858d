"""Create the kind of host that a plan asks for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fedsim.backends.host import Host, HostPlan
from fedsim.core import ClientData

if TYPE_CHECKING:
    from fedsim.backends.gossip_host import PeerHost


def create_host(plan: HostPlan, data: ClientData, nodes: Sequence[int]) -> Host | PeerHost:
    """Return a host for the given nodes: a `PeerHost` for gossip, otherwise a `Host`."""
    if plan.peers is None:
        return Host(plan, data, nodes)
    from fedsim.backends.gossip_host import PeerHost  # loads Flower, which other worker processes do not need

    return PeerHost(plan, data, nodes)
