"""Start the fork server early, so that it imports PyTorch while the driver does. This module must not import torch."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from fedsim.backends.processes import fork_server
from fedsim.core import PeerRule
from fedsim.scenario import Processes, Scenario


def prestart_fork_server(scenario: Scenario) -> AbstractContextManager[fork_server.ForkServer | None]:
    """Start the fork server without waiting for it, if the scenario's engine is `processes`."""
    if not isinstance(scenario.engine, Processes):  # `auto` chooses its engine later, once the data is loaded.
        return nullcontext()
    return (
        fork_server.ForkServer(fork_server.GOSSIP)
        if isinstance(scenario.strategy, PeerRule)
        else fork_server.ForkServer()
    )
