"""Check that update compression (`uplink:`) is compatible with the rest of a scenario."""

from __future__ import annotations

from fedsim.compression import Codec
from fedsim.data.traits import DataConfig
from fedsim.models.config import Model
from fedsim.scenario.checks.triggers import ProblemIterator, register_check

LINEAR_MODELS = ("linear", "linear-regression")


@register_check("uplink.weights")
def check_error_feedback_client_weights(uplink: Codec, data: DataConfig, model: Model) -> ProblemIterator:
    """Check that compression with weighted error feedback (EF21-W) has a weight for every client."""
    weights = uplink.weights
    if isinstance(weights, tuple) and data.num_clients not in (None, len(weights)):
        yield ("uplink", "weights"), f"has {len(weights)} entries for {data.num_clients} clients; give one per client"
    if weights == "smoothness" and data.dataset != "quadratic" and model.name not in LINEAR_MODELS:
        text = f"is computed for quadratic data and linear models, not for {model.name}; list a weight for each client"
        yield ("uplink", "weights"), text
