"""Check the options that save memory in local training."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.triggers import Found, about


@about("data.dataset=quadratic")
def check_quadratic_has_no_batches(client: Any) -> Found:
    """Reject mixed precision, accumulation and checkpointing for gradients that have a closed form."""
    if client.memory_option is not None:
        yield ("client", client.memory_option), "does not apply to the dataset quadratic; remove this key"
