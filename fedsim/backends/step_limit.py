"""Partial work under Flower's strategies: the steps for which a client has time travel in its message's config."""

from __future__ import annotations

import numpy as np
from flwr.app import ConfigRecord, RecordDict

from fedsim.core.client_hooks import MAX_STEPS, NO_INSTRUCTIONS, ClientInstructions


def add_step_limit(content: RecordDict, steps: int) -> RecordDict:
    """Return a copy of a message's content with one client's limit. Flower's messages share their content."""
    ((name, config),) = content.config_records.items()
    return RecordDict({**content, name: ConfigRecord({**config, MAX_STEPS: steps})})


def read_step_limit(content: RecordDict) -> ClientInstructions:
    """Return the instructions that make the client stop at its limit, if it has one."""
    (config,) = content.config_records.values()
    if MAX_STEPS not in config:
        return NO_INSTRUCTIONS
    return ClientInstructions(per_client={MAX_STEPS: np.array([config[MAX_STEPS]])})
