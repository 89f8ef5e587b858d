"""How the clients of a scenario send, and what cannot be sent so."""

from __future__ import annotations

import numpy as np

from fedsim.clients.uplink import UplinkPlan
from fedsim.compression import Codec
from fedsim.compression.none import Nothing
from fedsim.core import ClientData, Cohort, Population, Rule, ScenarioError
from fedsim.core.codec import VALUE_BYTES
from fedsim.engine.experiment import smoothness
from fedsim.scenario import Scenario


def uplink_plan(scenario: Scenario, data: ClientData, population: Population) -> UplinkPlan | None:
    """Return what nodes must know of the uplink; None where vectors travel as they are."""
    codec = scenario.uplink
    if scenario.client.work.restores:  # the work itself reads them, and nodes only count
        return UplinkPlan(codec or Nothing(), scenario.seed)
    if codec is None:
        return None
    rescales = codec.feedback != "none" and scenario.rescales
    scales = smoothness.scales(codec.weights, data, population.weights, scenario.model)
    return UplinkPlan(codec, scenario.seed, scales, rescales)


def check(codec: Codec, size: int, *, changes: bool = False) -> None:
    """Refuse a codec that cannot take vectors of this length, or that has no contraction where it needs one.

    `changes` says that clients send how something changed that they remember, which needs one whatever the feedback.

    Raises
    ------
    ScenarioError : with the key and the reason.
    """
    wrong = codec.fits(size)
    if wrong is not None:
        raise ScenarioError(f"uplink.{wrong}")
    if codec.feedback != "none" and codec.unbiased and codec.variance(size) is None:
        raise ScenarioError("uplink.feedback: divides an unbiased codec by 1 + variance(size), and this one has none")
    if changes and codec.unbiased and codec.variance(size) is None:
        text = "changes of what clients remember divide an unbiased codec by 1 + variance(size), and this one has none"
        raise ScenarioError(f"uplink.codec: {text}")


def changes(rule: Rule, population: Population) -> bool:
    """Return whether clients send vectors that they remember, for a rule or its correction."""
    empty, nobody = np.zeros(0, np.float32), Cohort(1, np.zeros(0, np.int64))
    for part in (rule, rule.corrected_by()):
        if part is not None and part.memories:
            asked = part.ask(part.start(empty, population), nobody).values()
            if any(one.vector in part.memories for one in asked):
                return True
    return False


def length(scenario: Scenario, size: int) -> int:
    """Return how many numbers a client sends, of a model with `size` parameters."""
    known = scenario.client.work.scalars(scenario.client)
    return size if known is None else known


def up_bytes(scenario: Scenario, size: int, nbytes: int) -> int:
    """Return the bytes that one client sends, where the model takes `nbytes` with its buffers."""
    sent, codec = length(scenario, size), scenario.uplink or Nothing()
    return codec.nbytes(sent) + nbytes - VALUE_BYTES * size  # buffers are not coded: they travel as they are
