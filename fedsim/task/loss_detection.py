"""Learn what a custom loss does, from the PyTorch functions that it calls on one batch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.core.outputs import Outputs
from fedsim.task.loss import Loss
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.pytorch_losses import find_pytorch_loss
from fedsim.task.whole_output import takes_whole_output

_PLAIN_OPTIONS = {"ignore_index": -100, "reduction": "none", "label_smoothing": 0.0}
_USES = {
    **dict.fromkeys(("cross_entropy", "log_softmax", "softmax", "logsumexp"), Outputs("class", "logits")),
    **dict.fromkeys(("nll_loss", "kl_div"), Outputs("class", "log_probabilities")),
    **dict.fromkeys(("sigmoid", "log_sigmoid"), Outputs("labels", "logits")),
    "binary_cross_entropy": Outputs("labels", "probabilities"),
    "binary_cross_entropy_with_logits": Outputs("numbers", "logits"),
    "poisson_nll_loss": Outputs("numbers", "log"),
}
"""How a function reads its first argument. `numbers` marks those whose `to_prediction` estimates any target."""


class _CallRecorder(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self.calls: list[tuple[Callable[..., Any], Sequence[Any], dict[str, Any], Any]] = []
        self.attempts: list[tuple[Callable[..., Any], Sequence[Any], dict[str, Any]]] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        self.attempts.append((func, args, kwargs or {}))
        result = func(*args, **(kwargs or {}))
        self.calls.append((func, args, kwargs or {}, result))
        return result


def find_use(loss: Loss, output: Tensor, y: Tensor) -> Outputs | None:
    """Return how a custom loss reads the outputs, if it passes them unchanged to a function that tells."""
    given = output if takes_whole_output(loss) else output.clone()
    # A call that fails tells as much, and the evaluator reports the failure.
    with suppress(Exception), _CallRecorder() as recorder:
        loss.compute_per_example(given, y.clone())
    uses = []
    for function, arguments, options in recorder.attempts:
        use = _USES.get(getattr(function, "__name__", ""))
        if use is not None and arguments and _is_view_of(arguments[0], given):
            uses.append(use if options.get("log_input", True) else Outputs("numbers", "linear"))
    # A loss of logits may call `nll_loss` only to pick the label's entry.
    return min(uses, key=lambda use: use.scale != "logits", default=None)


def _is_view_of(argument: object, output: Tensor) -> bool:
    # A loss may treat some of the outputs otherwise than the rest.
    if not isinstance(argument, Tensor) or argument.numel() != output.numel():
        return False
    return argument.untyped_storage().data_ptr() == output.untyped_storage().data_ptr()


def takes_only_probabilities(loss: Loss, output: Tensor, y: Tensor) -> bool:
    """Return whether a loss of binary labels depends on outputs between 0 and 1, but clamps or fails below 0."""
    with suppress(Exception):
        low, high, negative, more_negative = (
            loss.compute_per_example(torch.full_like(output, value), torch.ones_like(y))
            for value in (0.25, 0.5, -0.25, -0.5)
        )
        ignores_negatives = torch.equal(negative, more_negative) or bool(negative.isnan().all())
        return bool((high < low).all()) and ignores_negatives
    return False


def weighs_classes(loss: Loss, output: Tensor, y: Tensor) -> bool:
    """Return whether a custom loss gives class weights to PyTorch's cross-entropy of labels, on one batch."""
    with _CallRecorder() as recorder:
        loss.compute_per_example(output, y)
    return any(
        function in (functional.cross_entropy, functional.nll_loss)
        and options.get("weight") is not None
        and not arguments[1].is_floating_point()
        for function, arguments, options, _ in recorder.calls
    )


def is_cross_entropy(loss: Loss, output: Tensor, y: Tensor, *, of_log_softmax: bool) -> bool:
    """Return whether a loss equals the cross-entropy of the model's logits, judging by its calls on one batch.

    If the model ends in a log-softmax, the negative log-likelihood qualifies too. So does the cross-entropy, because
    a second log-softmax changes nothing.
    """
    call = getattr(loss, "call", None)
    if call is None or loss.model_output_kind == "numbers":
        return type(loss) is CrossEntropy
    if y.ndim != 1 or y.is_floating_point() or takes_whole_output(loss):
        return False
    if (pytorch := find_pytorch_loss(loss)) is not None and pytorch.is_unreduced and pytorch.is_cross_entropy:
        call = pytorch.module
    with _CallRecorder() as recorder:
        losses = call(output, y)
    if len(recorder.calls) != 1:
        return False
    function, arguments, options, result = recorder.calls[0]
    return (
        (function is functional.cross_entropy or (of_log_softmax and function is functional.nll_loss))
        and [id(argument) for argument in arguments] == [id(output), id(y)]
        and result is losses
        and all(value is None or (name, value) in _PLAIN_OPTIONS.items() for name, value in options.items())
    )
