"""Set up and check the compression of the clients' uploads."""

from __future__ import annotations

import numpy as np

from fedsim.clients.uplink import UplinkPlan
from fedsim.compression import Codec
from fedsim.compression.none import Nothing
from fedsim.core import ClientData, Cohort, Population, Rule, ScenarioError
from fedsim.core.codec import VALUE_BYTES
from fedsim.engine.experiment import smoothness
from fedsim.scenario import Scenario


def build_uplink_plan(scenario: Scenario, data: ClientData, population: Population) -> UplinkPlan | None:
    """Return the nodes' compression settings, or None if uploads are not compressed."""
    codec = scenario.uplink
    if scenario.client.work.restores:  # The client's code handles the codec itself, and the nodes only count bytes.
        return UplinkPlan(codec or Nothing(), scenario.seed)
    if codec is None:
        return None
    rescales = codec.feedback != "none" and scenario.rescales
    scales = smoothness.compute_compression_scales(codec.weights, data, population.weights, scenario.model)
    return UplinkPlan(codec, scenario.seed, scales, rescales)


def check(codec: Codec, size: int, *, changes: bool = False) -> None:
    """Reject a codec that cannot encode vectors of length `size`, or that must be contractive and cannot be made so.

    Error feedback needs a contractive codec. So do clients that send changes to their memories, which `changes`
    indicates.

    Raises
    ------
    ScenarioError : the codec is unsuitable. The message names the key and the reason.
    """
    wrong = codec.fits(size)
    if wrong is not None:
        raise ScenarioError(f"uplink.{wrong}")
    if codec.feedback != "none" and codec.unbiased and codec.variance(size) is None:
        text = "error feedback divides an unbiased codec by 1 + variance(size), but the codec defines no variance"
        raise ScenarioError(f"uplink.feedback: {text}")
    if changes and codec.unbiased and codec.variance(size) is None:
        text = "this strategy divides an unbiased codec by 1 + variance(size), but the codec defines no variance"
        raise ScenarioError(f"uplink.codec: {text}")


def sends_changes(rule: Rule, population: Population) -> bool:
    """Return whether clients upload changes to vectors that they also store, such as control variates."""
    empty, nobody = np.zeros(0, np.float32), Cohort(1, np.zeros(0, np.int64))
    for part in (rule, rule.corrected_by()):
        if part is not None and part.memories:
            asked = part.ask(part.start(empty, population), nobody).values()
            if any(one.vector in part.memories for one in asked):
                return True
    return False


def count_uploaded_numbers(scenario: Scenario, size: int) -> int:
    """Return how many numbers a client sends, for a model with `size` parameters."""
    known = scenario.client.work.scalars(scenario.client)
    return size if known is None else known


def count_upload_bytes(scenario: Scenario, size: int, nbytes: int) -> int:
    """Return the bytes of one client's upload. `nbytes` is the size of the model including its buffers."""
    sent, codec = count_uploaded_numbers(scenario, size), scenario.uplink or Nothing()
    return (codec.nbytes(sent) if sent else 0) + nbytes - VALUE_BYTES * size  # Buffers are not compressed.
