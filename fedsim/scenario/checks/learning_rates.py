"""Check that learning rate schedules stay within the range of float32."""

from __future__ import annotations

from fedsim.core import LocalTrainingConfig, Rule
from fedsim.scenario.checks.consistency import FLOAT32_MAX
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


@register_check("client.lr_decay", "client.schedule")
def check_client_lr_schedule(client: LocalTrainingConfig, rounds: int) -> ProblemIterator:
    """Reject a growing client learning rate that overflows float32 by the last step."""
    try:
        last = client.get_lr(rounds, client.local_steps or 1)
    except OverflowError:
        last = float("inf")
    if client.lr <= FLOAT32_MAX < last:
        key = "lr_decay" if client.schedule is None else "schedule"
        text = f"the learning rate grows beyond {FLOAT32_MAX:.2g}, the float32 limit, in {rounds:,} rounds"
        yield ("client", key), f"{text}, starting from {client.lr:g}"


@register_check("strategy.server_schedule", for_each_strategy=True)
def check_server_lr_schedule(strategy: Rule, rounds: int) -> ProblemIterator:
    """Reject a server learning rate schedule that counts local steps or grows beyond the range of float32."""
    if strategy.server_schedule is not None and strategy.server_schedule.by == "step":
        text = "cannot count local steps, because the server takes one step per round; use `round`"
        yield ("strategy", "server_schedule", "by"), text
        return
    try:
        largest = max(abs(strategy.get_server_lr(round)) for round in (1, rounds))
    except OverflowError:
        largest = float("inf")
    if largest > FLOAT32_MAX:
        text = f"the learning rate grows beyond {FLOAT32_MAX:.2g}, the float32 limit, in {rounds:,} rounds"
        yield ("strategy", "server_schedule"), text
