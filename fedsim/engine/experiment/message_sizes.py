"""Set up the account of a run's messages."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

import numpy as np

from fedsim.compression.none import NoCompression
from fedsim.core import Layout, LocalTrainingConfig
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.client_hooks import combine_masks
from fedsim.core.contracts import Ids
from fedsim.core.group_lengths import count_by_group
from fedsim.participation.clock import VirtualClock
from fedsim.participation.message_account import MessageAccount
from fedsim.pipeline.hook_list import HookList
from fedsim.scenario import Scenario
from fedsim.server.steps import AggregationStep

log = logging.getLogger(__name__)


def build_message_account(
    scenario: Scenario,
    training: LocalTrainingConfig,
    hooks: HookList,
    steps: Sequence[AggregationStep],
    clock: VirtualClock | None,
) -> MessageAccount:
    """Return the account for a run's model, codec, client hooks and server steps."""
    if scenario.reference == "centralized":
        return MessageAccount(Layout((), ()), num_clients=1, codec=NoCompression())
    codec = scenario.uplink or NoCompression()
    work = scenario.client.work
    num_scalars: int | Ids | None = work.count_uploaded_scalars(scenario.client)
    if work.sends_scalars and num_scalars is None and clock is not None:
        log.warning(
            "client.work: the simulated clock charges an upload of %s as a whole model; "
            "add a method count_uploaded_scalars(client) that returns how many scalars a client sends",
            work.name,
        )
    if num_scalars is not None and training.group_lengths is not None:
        num_scalars = count_by_group(
            lambda own, sizes: np.full(len(sizes), own.work.count_uploaded_scalars(own)),
            training,
            hooks.setup.data.num_examples,
        )
    stored = (DELTA, *hooks.stored_vectors)
    masking = [entry.hook for entry in hooks.entries if "mask_parameters" in entry.methods]
    return MessageAccount(
        layout=hooks.setup.layout,
        num_clients=hooks.setup.data.num_clients,
        codec=codec,
        num_scalars=num_scalars,
        declared_uploads=hooks.uploads,
        first_sent_whole=frozenset(stored if codec.feedback == "ef21" else ()),
        find_masks=partial(combine_masks, masking, hooks.setup) if masking else None,
        patch_sizes=[step.count_patch_bytes for step in steps],
    )
