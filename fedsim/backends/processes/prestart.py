"""Driver and hosts start side by side: nothing here loads torch, so that it can be called before the driver does."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from fedsim.backends.processes import fork_server
from fedsim.core import PeerRule
from fedsim.scenario import Processes, Scenario


def started_ahead(scenario: Scenario) -> AbstractContextManager[fork_server.Zygote | None]:
    """Start the parent of a run's host processes, where it will have some, without waiting for it."""
    if not isinstance(scenario.engine, Processes):  # `auto` chooses later, when the data are known
        return nullcontext()
    return fork_server.Zygote(fork_server.GOSSIP) if isinstance(scenario.strategy, PeerRule) else fork_server.Zygote()
