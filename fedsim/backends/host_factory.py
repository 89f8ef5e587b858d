"""Create the kind of host that a plan asks for."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from fedsim.backends.host import Host, HostPlan
from fedsim.clients import gpu, numerics
from fedsim.clients.kernels.choice import LANE_BYTES
from fedsim.core import ClientData

if TYPE_CHECKING:
    from fedsim.backends.gossip_host import PeerHost


def create_host(plan: HostPlan, data: ClientData, nodes: Sequence[int]) -> Host | PeerHost:
    """Return a host for the given nodes: a `PeerHost` for gossip, otherwise a `Host`.

    Raises
    ------
    CapacityError : the plan needs a GPU, and CUDA is not usable in this process or the model does not fit.
    """
    if plan.device == "cpu":
        return _create(plan, data, nodes)
    gpu.require()
    with gpu.explained("while loading the model and the data"):
        numerics.configure_gpu(deterministic=plan.deterministic)
        # The lane length changes the rounding, so it follows the GPU's total memory and never its free memory.
        lane_bytes = int(min(LANE_BYTES["cuda"], gpu.total_bytes() // 2) * plan.gpu_share)
        work = replace(plan.work, lane_bytes=plan.work.lane_bytes or lane_bytes)
        return _create(replace(plan, work=work), data, nodes)


def _create(plan: HostPlan, data: ClientData, nodes: Sequence[int]) -> Host | PeerHost:
    if plan.peers is None:
        return Host(plan, data, nodes)
    from fedsim.backends.gossip_host import PeerHost  # loads Flower, which other worker processes do not need

    return PeerHost(plan, data, nodes)
