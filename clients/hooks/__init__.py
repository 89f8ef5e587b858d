"""The hooks that stand for parts of the simulator, and the order of all hooks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fedsim.clients.hooks.compression import CompressUpdate, CompressVectors
from fedsim.clients.hooks.last_seen import KeepLastModel
from fedsim.clients.hooks.local_buffers import KeepBuffers
from fedsim.clients.hooks.paused_factors import FillPausedFactors
from fedsim.clients.hooks.reset_buffers import ResetBuffers
from fedsim.clients.hooks.round_counts import CountRounds
from fedsim.clients.uplink_compression import UplinkSettings
from fedsim.core import ClientHooks, Correction, Layout, LocalTrainingConfig, Rule
from fedsim.core.client_hooks import overrides
from fedsim.models import Model
from fedsim.models.lora import find_lora
from fedsim.models.lora.factors import find_tensors_frozen_in_round


def assemble_hooks(
    methods: Sequence[ClientHooks],
    layout: Layout,
    model: Model,
    work: LocalTrainingConfig,
    uplink: UplinkSettings | None = None,
    *,
    last_seen: bool = False,
    has_server: bool = True,
) -> Iterator[ClientHooks]:
    """Yield the hooks of `methods` and those of the simulator in the order in which they run.

    Without a server, nothing is uploaded, and a client's own model already holds its buffers.
    """
    uplink = uplink if has_server else None
    lora = find_lora(model)
    # A strategy that only follows the update needs it as the server decodes it.
    followers = [h for h in methods if isinstance(h, Rule | Correction) and not overrides(h, "before_upload")]
    others = [hook for hook in methods if not any(hook is follower for follower in followers)]
    yield from sorted(others, key=lambda hook: hook.hook_order)
    if uplink is not None:
        yield CompressUpdate(uplink, lora)
    yield from followers
    if uplink is not None and methods:
        yield CompressVectors(uplink, lora)
    if lora is not None and find_tensors_frozen_in_round(lora, layout, 1):
        yield FillPausedFactors(lora)
    if last_seen:
        yield KeepLastModel()
    if has_server and layout.buffers.local and layout.buffers.num_writable_elements:
        yield KeepBuffers()
    if model.buffer_mode == "reset" and layout.buffers.num_writable_elements:
        yield ResetBuffers()
    if work.carry_batches:
        yield CountRounds()
