"""How long a run keeps the clients' stored updates, and how many it then holds."""

from __future__ import annotations

from collections import deque

import numpy as np

from fedsim.clients.hooks.paused_factors import FillPausedFactors
from fedsim.core import ParticipationProcess
from fedsim.core.contracts import Ids
from fedsim.core.update_age import read_max_update_age
from fedsim.participation.selector import Selection, get_adaptive_selector
from fedsim.pipeline.hook_list import HookList
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario import Scenario
from fedsim.scenario.checks.features import has_ready_pace


def choose_max_update_age(scenario: Scenario, hooks: HookList) -> int | None:
    """Return the rule's limit on the age of stored updates, or None if something else may read older ones."""
    rule = scenario.strategy.rule
    age = read_max_update_age(scenario.strategy)
    has_other_reader = (
        scenario.probe is not None
        or (scenario.uplink is not None and scenario.uplink.feedback == "ef21")
        or any(isinstance(entry.hook, FillPausedFactors) for entry in hooks.entries)
        or (rule is not None and isinstance(rule.get_correction(), PluginConfig))
    )
    return None if has_other_reader else age


def count_recent_clients(scenario: Scenario, process: ParticipationProcess, window: int) -> int:
    """Return the most clients that are asked within `window` successive rounds, or a bound if training decides it."""
    limit = process.num_clients
    if (server := scenario.buffered_server) is not None and server.simulates_update_arrival_times:
        return min(limit, window * (server.buffer or 1))
    if (selector := get_adaptive_selector(scenario.participation)) is not None:
        return min(limit, window * (selector.size or limit))
    if has_ready_pace(scenario.effective_participation):
        select = scenario.effective_participation.select
        return min(limit, window * select.count_places(limit)) if isinstance(select, Selection) else limit
    cohorts: deque[Ids] = deque()
    counts = np.zeros(limit, np.int64)
    most = 0
    for round in range(1, scenario.rounds + 1):
        cohorts.append(process.cohort(round))
        counts[cohorts[-1]] += 1
        if len(cohorts) > window:
            counts[cohorts.popleft()] -= 1
        most = max(most, int(np.count_nonzero(counts)))
        if most == limit:
            break
    return most
