"""The kernel `tuned_sequential`: a PyTorch loop with faster convolutions on a CPU.

It uses the channels-last format if that is safe, and Winograd's algorithm for layers with many channels.
`choose_evaluation_forward_fn` gives evaluation the same speedups.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.convnets import winograd
from fedsim.clients.kernels.convnets.channels_last import (
    ChannelsLastAdapter,
    ChannelsLastCrashDetector,
    may_module_crash_in_channels_last,
    to_channels_last,
)
from fedsim.clients.kernels.convnets.folded_module import fold_module
from fedsim.clients.kernels.sequential import SequentialKernel
from fedsim.models.modules import random_generators
from fedsim.models.modules.restore_after_forward import restoring_module_tensors
from fedsim.system.memory_limit import is_allocation_error

_SLOWER_WITH_CHANNELS_LAST = (nn.GroupNorm, nn.InstanceNorm2d, nn.LayerNorm)
_TRIAL_SEED = 1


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
    if kernel != OptimizedConvSequentialKernel.name:
        return module
    tuning = find_convolution_speedups(module, input_shape)
    forward = fold_module(module, input_shape)

    def run_tuned(x: Tensor) -> Tensor:
        with tuning.winograd_context(), tuning.memory_format_context():
            output = forward(tuning.convert_memory_format(x))
        return output.contiguous()

    return run_tuned
