"""Whether rates that change stay within what float32 holds."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.consistency import LARGEST
from fedsim.scenario.checks.triggers import Found, about


@about("client.lr_decay", "client.schedule")
def rates_do_not_grow_beyond_float32(client: Any, rounds: Any) -> Found:
    """A rate that grows from round to round, or from step to step, still fits in the last one."""
    try:
        last = client.rate(rounds, client.local_steps or 1)
    except OverflowError:
        last = float("inf")
    if client.lr <= LARGEST < last:
        key = "lr_decay" if client.schedule is None else "schedule"
        text = f"from {client.lr:g} the rate grows beyond {LARGEST:.2g}, what float32 holds, in {rounds:,} rounds"
        yield ("client", key), text


@about("strategy.server_schedule", each=True)
def server_rate_is_of_rounds(strategy: Any, rounds: Any) -> Found:
    """The server takes one step a round, and its rate stays within what float32 holds."""
    if strategy.server_schedule.by == "step":
        text = "counts local steps, and the server takes one step a round; use round"
        yield ("strategy", "server_schedule", "by"), text
        return
    try:
        largest = max(abs(strategy.server_rate(round)) for round in (1, rounds))
    except OverflowError:
        largest = float("inf")
    if largest > LARGEST:
        text = f"the rate grows beyond {LARGEST:.2g}, what float32 holds, in {rounds:,} rounds"
        yield ("strategy", "server_schedule"), text
