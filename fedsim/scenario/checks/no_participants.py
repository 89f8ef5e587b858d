"""Detect settings under which no client can ever deliver an update to the server."""

from __future__ import annotations

import numpy as np

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.config import Participation
from fedsim.participation.devices import Devices
from fedsim.participation.named_groups import GroupsByName, apply_group_speeds, find_members


def explain_why_no_client_update_arrives(
    participation: Participation,
    devices: Devices | None,
    local_steps: int | None,
    world: EnvironmentInfo,
    rounds: int,
    groups: GroupsByName | None = None,
) -> tuple[str, str] | None:
    """Return (scenario section, reason) if no client can deliver an update in the first `rounds` rounds, else None."""
    try:
        reason = participation.explain_no_participants(world, rounds)
        if reason is not None:
            return "participation", reason
        return _explain_missed_deadline(devices, local_steps, world, groups)
    except ScenarioError:  # This separate error is reported by another check, or when the run is assembled.
        return None


def _explain_missed_deadline(
    devices: Devices | None, local_steps: int | None, world: EnvironmentInfo, groups: GroupsByName | None
) -> tuple[str, str] | None:
    # With jitter, a client can meet the deadline by chance.
    if devices is None or devices.deadline_s is None or devices.jitter or local_steps is None:
        return None
    clock = devices.build_clock(world)
    steps = np.full(world.num_clients, local_steps)
    if groups:
        membership = find_members(groups, world)
        clock = apply_group_speeds(clock, groups, membership)
        # An epoch has at least one step.
        steps = np.array([group.length[0] or group.length[1] or local_steps for group in groups.values()])
        steps = steps[membership.labels]
    if devices.late == "partial":
        steps = np.ones_like(steps)
    seconds = steps / clock.steps_per_s
    fastest = seconds.argmin()
    if seconds[fastest] <= devices.deadline_s:
        return None
    text = f"the fastest device needs {seconds[fastest]:g} s for {steps[fastest]} steps"
    return "devices", f"{text}, and deadline_s is {devices.deadline_s:g}: raise deadline_s, or steps_per_s"
