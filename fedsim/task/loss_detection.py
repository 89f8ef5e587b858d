"""Recognize a custom loss that is the plain cross-entropy, whose derivative is written by hand."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.task.loss import Loss
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.whole_output import takes_whole_output

_PLAIN_OPTIONS = {"ignore_index": -100, "reduction": "none", "label_smoothing": 0.0}


class _CallRecorder(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self.calls: list[tuple[Callable[..., Any], Sequence[Any], dict[str, Any], Any]] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        self.calls.append((func, args, kwargs or {}, result))
        return result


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
