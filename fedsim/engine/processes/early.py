"""Driver and hosts start side by side: nothing here loads torch, so that it can be called before the driver does."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from fedsim.core import PeerRule
from fedsim.engine.processes import zygote
from fedsim.scenario import Processes, Scenario


def started_ahead(scenario: Scenario) -> AbstractContextManager[zygote.Zygote | None]:
    """Start the parent of a run's host processes, where it will have some, without waiting for it."""
    if not isinstance(scenario.engine, Processes):  # `auto` chooses later, when the data are known
        return nullcontext()
    return zygote.Zygote(zygote.GOSSIP) if isinstance(scenario.strategy, PeerRule) else zygote.Zygote()
