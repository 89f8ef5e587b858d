"""Detect settings under which no client can ever deliver an update to the server."""

from __future__ import annotations

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.config import Participation
from fedsim.participation.devices import Devices


def explain_why_no_client_update_arrives(
    participation: Participation, devices: Devices | None, local_steps: int | None, world: EnvironmentInfo, rounds: int
) -> tuple[str, str] | None:
    """Return (scenario section, reason) if no client can deliver an update in the first `rounds` rounds, else None."""
    try:
        reason = participation.explain_no_participants(world, rounds)
        if reason is not None:
            return "participation", reason
        return _explain_missed_deadline(devices, local_steps, world)
    except ScenarioError:  # This separate error is reported by another check, or when the run is assembled.
        return None


def _explain_missed_deadline(
    devices: Devices | None, steps: int | None, world: EnvironmentInfo
) -> tuple[str, str] | None:
    # With jitter, a client can meet the deadline by chance.
    if devices is None or devices.deadline_s is None or devices.jitter or steps is None:
        return None
    fastest = steps / float(devices.build_clock(world).steps_per_s.max())
    if fastest <= devices.deadline_s:
        return None
    text = f"the fastest device needs {fastest:g} s for {steps} steps, and deadline_s is {devices.deadline_s:g}"
    return "devices", f"{text}: raise deadline_s, or steps_per_s"
