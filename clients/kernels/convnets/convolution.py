"""Two fast implementations (kernels) of local training for convolutional networks on a CPU.

- `convolution` trains a plain sequence of layers with hand-written backward passes. A network with few channels trains
  several clients at once, because the overhead of its many small operations matters. Others train one client at a time.
- `tuned_sequential` trains any other network with autograd. It uses the channels-last format if that is safe, and
  Winograd's algorithm for layers with many channels.

`choose_evaluation_forward_fn` gives evaluation the same speedups.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.base import MAX_EXAMPLES_PER_PASS
from fedsim.clients.kernels.convnets import winograd
from fedsim.clients.kernels.convnets.channels_last import ChannelsLastAdapter
from fedsim.clients.kernels.convnets.conv_layers import (
    BackwardFunction,
    ChannelsLastCrashDetector,
    ForwardBackwardState,
    aten,
    may_module_crash_in_channels_last,
    to_channels_last,
)
from fedsim.clients.kernels.convnets.convnet_tracing import TracedLayerSequence, trace_module_into_layer_sequence
from fedsim.clients.kernels.convnets.folded_module import fold_module
from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.sequential import SequentialKernel
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.restore_after_forward import restoring_module_tensors
from fedsim.system.memory_limit import is_allocation_error
from fedsim.task.losses.cross_entropy import CrossEntropy

EVALUATION_PASS_SIZE = 64
"""The number of images that a chain evaluates at once, so that the activations stay in the cache."""
_EVALUATION_PASS_ENTRIES = 1 << 21
"""A small chain takes up to four times as many images, as long as its largest tensor has at most this many entries."""
_SLOWER_WITH_CHANNELS_LAST = (nn.GroupNorm, nn.InstanceNorm2d, nn.LayerNorm)

# The codes of `reduction="mean"` and of the default `ignore_index` in PyTorch's loss operators.
_MEAN = 1
_IGNORED = -100

_ONE = torch.ones(())
_NO_BIAS = torch.zeros((1, 1))
_TRIAL_SEED = 1


class ConvnetTrainingStepper:
    """Takes one local step of a small convolutional network for several clients at once, with cross-entropy."""

    name = "convolution"

    def __init__(self, chain: TracedLayerSequence) -> None:
        self._chain = chain
        self._loss = CrossEntropy()

    def step(
        self, stacked: StackedClientParameters, batch: LocalStepMinibatches, update: OptimizerStepSettings
    ) -> Tensor:
        """Take one local training step of a convolutional network for several clients. Return their batch losses."""
        state = _create_forward_backward_state(stacked.weights, stacked, update, lane=batch.x.shape[:1])
        logits, passes = self._chain.forward(batch.x, state)
        losses, error = self._loss.compute_loss_and_gradient(logits, _NO_BIAS, batch.y, batch.example_weights)
        _run_layer_backward_passes(passes, error)
        _apply_stored_gradients(state, stacked, update)
        return losses


def _create_forward_backward_state(
    weights: Sequence[Tensor],
    stacked: StackedClientParameters,
    update: OptimizerStepSettings,
    lane: tuple[int, ...] = (),
) -> ForwardBackwardState:
    """Create the object that holds a convolutional network's weights and gradients during one local training step.

    With plain SGD, it tells linear layers to update their weights in place during the backward pass.
    """
    return ForwardBackwardState(
        weights, sgd_rate=update.rate if update.is_plain_sgd and not stacked.shift else None, lane_shape=lane
    )


def _run_layer_backward_passes(passes: list[BackwardFunction], error: Tensor) -> None:
    while passes:  # Each pass that is done frees its activations.
        error = passes.pop()(error)


def _apply_stored_gradients(
    state: ForwardBackwardState, stacked: StackedClientParameters, update: OptimizerStepSettings
) -> None:
    """Update the model's weights with the gradients that the hand-written backward pass has stored."""
    if state.sgd_rate is None:
        gradients = [state.gradients[index] for index in range(len(state.weights))]
        stacked.apply_gradients(
            update, gradients if state.lane_shape else [gradient.unsqueeze(0) for gradient in gradients]
        )
        return
    for index, gradient in state.gradients.items():
        state.weights[index].add_(gradient, alpha=-state.sgd_rate)


class ConvolutionKernel(SequentialKernel):
    """Trains a convolutional network for one client at a time, with hand-written backward passes instead of autograd.

    `chain` holds the network's layers. The other arguments are those of `SequentialKernel`.
    """

    name = "convolution"

    def __init__(self, chain: TracedLayerSequence, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._chain = chain
        self._is_random = self._loss.is_custom or chain.has_dropout

    def _take_optimizer_step(
        self, stacked: StackedClientParameters, update: OptimizerStepSettings, x: Tensor, y: Tensor, key: int
    ) -> tuple[StackedClientParameters, Tensor]:
        # The gradients of the parts of a large batch must be stored and summed.
        if len(x) > MAX_EXAMPLES_PER_PASS or self._needs_module(x):
            return super()._take_optimizer_step(stacked, update, x, y, key)
        if self._is_random:
            random_generators.seed_global_generators(key)
        state = _create_forward_backward_state(self._weight_storage, stacked, update)
        with torch.inference_mode():
            loss = self._run_forward_and_backward(x, y, state)
            _apply_stored_gradients(state, stacked, update)
        return stacked, loss

    def _compute_gradients(
        self, x: Tensor, y: Tensor, share: Tensor | None = None
    ) -> tuple[Tensor, Sequence[Tensor | None]]:
        if self._needs_module(x):
            return super()._compute_gradients(x, y, share)
        state = ForwardBackwardState([weight.detach() for weight in self._weights])
        with torch.no_grad():
            loss = self._run_forward_and_backward(x, y, state, _ONE if share is None else share)
        return loss if share is None else loss * share, [state.gradients[k] for k in range(len(self._weights))]

    def _needs_module(self, x: Tensor) -> bool:
        """Return whether this is a batch of one, for which batch normalization may have to change its mode."""
        return len(x) == 1 and self._chain.uses_batch_statistics

    def _run_forward_and_backward(
        self, x: Tensor, y: Tensor, state: ForwardBackwardState, share: Tensor = _ONE
    ) -> Tensor:
        """Run a convolutional network's forward and backward pass on a batch, and return the mean loss.

        The gradients are multiplied by `share`, the batch's weight in gradient accumulation.
        """
        output, passes = self._chain.forward(x, state)
        if type(self._loss) is CrossEntropy:  # These are autograd's operations, without the cost of its engine.
            logs = output.log_softmax(1)
            loss, count = aten.nll_loss_forward.default(logs, y, None, _MEAN, _IGNORED)
            error = aten.nll_loss_backward.default(share.float(), logs, y, None, _MEAN, _IGNORED, count)
            error = torch_private.log_softmax_backward(error, logs, 1, logs.dtype)
        else:
            with torch.inference_mode(mode=False):
                leaf = output.clone(memory_format=torch.contiguous_format).requires_grad_()
                loss = self._loss.compute_batch_mean(leaf.clone(), y)  # A custom loss may modify its input.
                (error,) = torch.autograd.grad(loss * share, leaf)
        _run_layer_backward_passes(passes, error)
        return loss.detach().float()  # type: ignore[no-any-return]


@dataclass(frozen=True)
class ConvolutionSpeedups:
    """The speedups for a convolutional network on a CPU: the channels-last format and Winograd's algorithm.

    With `adapts_calls`, the module accepts channels-last images only through `ChannelsLastAdapter`.
    """

    channels_last: bool
    winograd: bool
    adapts_calls: bool = False

    def describe(self) -> str:
        """Return a log text that names the enabled convolution speedups, such as channels-last, if there are any."""
        techniques = []
        if self.channels_last:
            techniques.append("channels last")
        if self.winograd:
            techniques.append("Winograd convolutions")
        return " and ".join(techniques)

    def convert_memory_format(self, x: Tensor) -> Tensor:
        """Convert a batch of images to the channels-last memory format, if that speedup is enabled."""
        return to_channels_last(x) if self.channels_last else x

    def memory_format_context(self) -> AbstractContextManager[object]:
        """Return a context manager in which the module accepts the images of `convert_memory_format`."""
        return ChannelsLastAdapter() if self.adapts_calls else nullcontext()

    def winograd_context(self) -> AbstractContextManager[object]:
        """Return a context manager in which wide convolutions use Winograd's algorithm, if that speedup is enabled."""
        return winograd.WinogradMode(skips_small_batches=self.channels_last) if self.winograd else nullcontext()


class OptimizedConvSequentialKernel(SequentialKernel):
    """Trains a convolutional network one client at a time, with channels-last images or Winograd's algorithm."""

    name = "tuned_sequential"

    def __init__(self, tuning: ConvolutionSpeedups, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._tuning = tuning

    def _compute_gradients(
        self, x: Tensor, y: Tensor, share: Tensor | None = None
    ) -> tuple[Tensor, Sequence[Tensor | None]]:
        with self._tuning.winograd_context(), self._tuning.memory_format_context():
            return super()._compute_gradients(self._tuning.convert_memory_format(x), y, share)


def find_convolution_speedups(module: nn.Module, input_shape: tuple[int, ...]) -> ConvolutionSpeedups:
    """Return whether a module can use the channels-last format and Winograd's algorithm in its current mode."""
    parts = [*module.modules()]
    images = len(input_shape) == 3 and any(isinstance(part, nn.Conv2d) for part in parts)
    gains = images and not any(isinstance(part, _SLOWER_WITH_CHANNELS_LAST) for part in parts)
    plain = ConvolutionSpeedups(channels_last=False, winograd=winograd.has_winograd_layer(module))
    if gains and not may_module_crash_in_channels_last(module):
        for adapts_calls in (False, True):
            tuning = replace(plain, channels_last=True, adapts_calls=adapts_calls)
            if _accepts_channels_last(module, input_shape, tuning):
                return tuning
    return plain


def _accepts_channels_last(module: nn.Module, input_shape: tuple[int, ...], tuning: ConvolutionSpeedups) -> bool:
    """Return whether a module runs safely on channels-last images and gives the same output as on ordinary ones."""

    def compute_output(prepare: Callable[[Tensor], Tensor]) -> Tensor:
        with torch.no_grad(), random_generators.restoring_generators(), restoring_module_tensors(module):
            random_generators.seed_global_generators(_TRIAL_SEED)
            output: Tensor = module(prepare(torch.rand((4, *input_shape))))
            return output

    try:
        with ChannelsLastCrashDetector() as detector:
            expected = compute_output(torch.clone)
        if detector.has_unsafe_call:
            return False
        with tuning.memory_format_context():
            return bool((compute_output(to_channels_last) - expected).norm() <= 1e-3 * expected.norm())
    except Exception as error:
        if is_allocation_error(error):
            raise
        return False


def choose_evaluation_forward_fn(
    module: nn.Module, kernel: str, input_shape: tuple[int, ...]
) -> Callable[[Tensor], Tensor]:
    """Return the function that computes a module's output during evaluation, with the same speedups as in training.

    `kernel` is the name of the implementation of local training. Without speedups, the result is the module itself.
    The function reads the module's current parameters and buffers.
    """
    chain = None
    if kernel == ConvolutionKernel.name:
        chain = trace_module_into_layer_sequence(module, input_shape, evaluation=True)
    # Dropout that stays on in eval mode draws a mask for the whole batch.
    if chain is not None and not chain.has_dropout:
        factor = _EVALUATION_PASS_ENTRIES // (EVALUATION_PASS_SIZE * chain.largest_output)
        pass_size = EVALUATION_PASS_SIZE * min(max(factor, 1), 4)

        def run_chain(x: Tensor) -> Tensor:
            state = chain.prepare_evaluation(module)
            parts = [x] if chain.uses_batch_statistics else torch.split(x, pass_size)
            with torch.inference_mode():
                outputs = [chain.forward(part, state)[0] for part in parts]
            return torch.cat(outputs)

        return run_chain
    if kernel == OptimizedConvSequentialKernel.name:
        tuning = find_convolution_speedups(module, input_shape)
        forward = fold_module(module, input_shape)

        def run_tuned(x: Tensor) -> Tensor:
            with tuning.winograd_context(), tuning.memory_format_context():
                output = forward(tuning.convert_memory_format(x))
            return output.contiguous()

        return run_tuned
    return module
