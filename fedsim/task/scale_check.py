"""Notice a model whose last layer contradicts the scale on which the loss reads its outputs."""

from __future__ import annotations

from fedsim.core.outputs import Outputs
from fedsim.task.class_options import read_class_options
from fedsim.task.last_layer import LastLayer
from fedsim.task.loss import Loss
from fedsim.task.outputs import find_declared_scale

_TAKES = {
    "logits": "logits",
    "probabilities": "probabilities",
    "log_probabilities": "log-probabilities",
    "log": "logarithms",
}
_RETURNS: dict[LastLayer, str] = {
    "linear": "returns raw scores (logits)",
    "sigmoid": "ends in a sigmoid",
    "softmax": "ends in a softmax",
    "log_sigmoid": "ends in a log-sigmoid",
    "log_softmax": "ends in a log-softmax",
    "exp": "ends in an exponential",
    "softplus": "ends in a softplus",
}


def explain_contradiction(loss: Loss, outputs: Outputs, layer: LastLayer | None) -> str | None:
    """Return what is wrong and the remedy, or None if the last layer fits or is unknown."""
    if layer is None or layer not in _list_wrong_layers(outputs):
        return None
    # NLLLoss runs as a form of `cross_entropy`, which the remedy may name.
    name = "torch.nn:NLLLoss" if read_class_options(loss).get("reads_log_probabilities") else loss.kind
    problem = f"the loss {name} takes {_TAKES[outputs.scale]}, but the model {_RETURNS[layer]}"
    remedy = _advise_on_model(outputs, layer)
    if find_declared_scale(loss) is None:
        return f"{problem}; {remedy}, or let task.output_scale say what your loss takes"
    other = _find_fitting_loss(outputs, layer)
    return f"{problem}; {remedy}" if other is None else f"{problem}; {remedy}, or set `task.loss: {other}`"


def _list_wrong_layers(outputs: Outputs) -> tuple[LastLayer, ...]:
    if outputs.scale == "logits":
        # Log-probabilities of classes are logits too.
        return ("sigmoid", "softmax", "log_sigmoid", *(() if outputs.has_classes else ("log_softmax",)))
    if outputs.scale == "probabilities":
        return "linear", "log_sigmoid", "log_softmax"
    if outputs.scale == "log_probabilities":
        return ("linear", "sigmoid", "softmax", "exp", "softplus", *(("log_sigmoid",) if outputs.has_classes else ()))
    return ("exp", "softplus") if outputs.scale == "log" else ()


def _advise_on_model(outputs: Outputs, layer: LastLayer) -> str:
    if outputs.scale in ("logits", "log"):
        return "remove that layer"
    needed = "Softmax" if outputs.has_classes else "Sigmoid"
    if outputs.scale == "log_probabilities":
        needed = f"Log{needed}"
    return f"end the model in nn.{needed}" if layer == "linear" else f"replace that layer with nn.{needed}"


def _find_fitting_loss(outputs: Outputs, layer: LastLayer) -> str | None:
    if outputs.scale == "log":
        return "{kind: torch.nn:PoissonNLLLoss, log_input: false}"
    if layer == "linear":
        return {"class": "cross_entropy", "labels": "bce"}.get(outputs.meaning, "torch.nn:CrossEntropyLoss")
    return "torch.nn:BCELoss" if layer == "sigmoid" and outputs.meaning == "labels" else None
