"""Check that learning rate schedules stay within the range of float32."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalWork
from fedsim.scenario.checks.consistency import LARGEST
from fedsim.scenario.checks.triggers import Found, about


@about("client.lr_decay", "client.schedule")
def check_client_schedule(client: LocalWork, rounds: int) -> Found:
    """Reject a growing client learning rate that overflows float32 by the last step."""
    try:
        last = client.rate(rounds, client.local_steps or 1)
    except OverflowError:
        last = float("inf")
    if client.lr <= LARGEST < last:
        key = "lr_decay" if client.schedule is None else "schedule"
        text = f"the learning rate grows beyond {LARGEST:.2g}, the float32 limit, in {rounds:,} rounds"
        yield ("client", key), f"{text}, starting from {client.lr:g}"


@about("strategy.server_schedule", each=True)
def check_server_schedule(strategy: Any, rounds: int) -> Found:
    """Reject a server learning rate schedule that counts local steps or grows beyond the range of float32."""
    if strategy.server_schedule.by == "step":
        text = "cannot count local steps, because the server takes one step per round; use `round`"
        yield ("strategy", "server_schedule", "by"), text
        return
    try:
        largest = max(abs(strategy.server_rate(round)) for round in (1, rounds))
    except OverflowError:
        largest = float("inf")
    if largest > LARGEST:
        text = f"the learning rate grows beyond {LARGEST:.2g}, the float32 limit, in {rounds:,} rounds"
        yield ("strategy", "server_schedule"), text
