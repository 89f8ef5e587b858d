"""Check that update compression (`uplink:`) is compatible with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.triggers import ProblemIterator, register_check

LINEAR_MODELS = ("linear", "linear-regression")
HUGE_VECTOR_SIZE = 1 << 40
"""A vector size larger than any model. A codec that keeps all entries of such a vector does not sparsify."""


@register_check("uplink", for_each_strategy=True)
def reject_compression_of_whole_models(uplink: Any, strategy: Any) -> ProblemIterator:
    """Reject compression with gossip and with Flower's built-in strategies, whose clients send whole models."""
    if strategy.name == "gossip":
        yield ("uplink",), "compresses updates sent to a server, but gossip has no server; remove this section"
    if strategy.name == "stock":
        text = "a built-in Flower strategy needs whole models, not compressed updates; remove this section"
        yield ("uplink",), text


@register_check("uplink", for_each_strategy=True)
def reject_lossy_codec_with_fisher_weights(uplink: Any, strategy: Any) -> ProblemIterator:
    """Reject lossy compression with a strategy that weights each parameter by its Fisher information.

    The server divides the weighted sum of the updates by the sum of the weights, entry by entry. Sparsification would
    keep different entries in the two sums.
    """
    if getattr(strategy, "needs_fisher", False) and not uplink.is_lossless(HUGE_VECTOR_SIZE):
        text = f"{strategy.name} divides two sums entry by entry, but {uplink.codec} compresses them separately"
        yield ("uplink", "codec"), f"{text}; remove the uplink section"


@register_check("uplink")
def reject_probe_with_compression(uplink: Any, probe: Any) -> ProblemIterator:
    """Reject the bias and variance probe with compression, because the probe needs operations that are linear."""
    if probe is not None:
        text = "cannot be combined with uplink, because codecs are not linear in the updates; remove one of them"
        yield ("probe",), text


@register_check("uplink.weights")
def check_error_feedback_client_weights(uplink: Any, data: Any, model: Any) -> ProblemIterator:
    """Check that compression with weighted error feedback (EF21-W) has a weight for every client."""
    weights = uplink.weights
    if isinstance(weights, tuple) and data.num_clients not in (None, len(weights)):
        yield ("uplink", "weights"), f"has {len(weights)} entries for {data.num_clients} clients; give one per client"
    if weights == "smoothness" and data.dataset != "quadratic" and model.name not in LINEAR_MODELS:
        text = f"is computed for quadratic data and linear models, not for {model.name}; list a weight for each client"
        yield ("uplink", "weights"), text
