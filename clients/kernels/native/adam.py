"""Adam's step in two passes of the library, where PyTorch takes nine."""

from __future__ import annotations

import ctypes
from functools import cache

import numpy as np
import torch

from fedsim.clients.kernels.native import structs
from fedsim.clients.kernels.native.arrays import Floats, get_address
from fedsim.clients.kernels.native.clipping import draw_trial_vectors, shorten_for_trial
from fedsim.clients.kernels.native.library import load_library
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.core import LocalTrainingConfig
from fedsim.optimizers.adam import Adam
from fedsim.optimizers.adamw import AdamW


class AdamStep:
    """Updates `weights` and the two moments in place. It uses up `gradient`."""

    def __init__(self, weights: Floats, gradient: Floats, first: Floats, second: Floats) -> None:
        self._arrays = weights, gradient, first, second
        self._second = torch.from_numpy(second)
        self._roots = torch.from_numpy(gradient)
        addresses = [get_address(array, len(weights)) for array in (*self._arrays, gradient)]
        self._struct = structs.Adam(*addresses, len(weights))

    def take(self, settings: OptimizerStepSettings) -> None:
        adam = settings.optimizer
        struct = self._struct
        count = settings.step_number
        assert isinstance(adam, Adam)
        beta1, beta2 = adam.betas
        struct.decay = 0.0 if adam.has_decoupled_decay else settings.work.weight_decay
        struct.shrinkage = 1 - settings.rate * adam.weight_decay if adam.has_decoupled_decay else 1.0
        struct.first_share = 1 - beta1
        struct.second_share = 1 - beta2
        struct.beta2 = beta2
        struct.step_size = settings.rate / (1 - beta1**count)
        struct.root_correction = (1 - beta2**count) ** 0.5
        struct.eps = adam.eps
        library = load_library()
        library.fedsim_update_moments(ctypes.byref(struct))
        torch.sqrt(self._second, out=self._roots)
        library.fedsim_take_adam_step(ctypes.byref(struct))


def can_take_adam_step(settings: OptimizerStepSettings, size: int) -> bool:
    """Whether `AdamStep` has the bits of PyTorch's step of `size` parameters, which depend on its build."""
    adam = settings.optimizer
    work = settings.work
    if not (isinstance(adam, Adam) and type(adam) in (Adam, AdamW)) or work.clip_norm is not None:
        return False
    # From a half on, PyTorch interpolates from the other end.
    is_short_move = ctypes.c_float(1 - adam.betas[0]).value < 0.5
    return is_short_move and _rounds_as_pytorch(shorten_for_trial(size), adam.name)


@cache
def _rounds_as_pytorch(size: int, name: str) -> bool:
    ours = draw_trial_vectors(4, size)
    np.abs(ours[3], out=ours[3])
    theirs = ours.copy()

    work = LocalTrainingConfig(lr=0.7, optimizer=name, betas=(0.6, 0.7), eps=0.3, weight_decay=0.1)
    settings = OptimizerStepSettings.from_config(work).for_local_step(2)
    weights, gradients, first, second = torch.from_numpy(theirs)[..., :size]
    StackedClientParameters((weights,), (weights,), ((first, second),)).apply_gradients(settings, [gradients])

    for vectors in ours[..., :size].swapaxes(0, 1):
        AdamStep(*vectors).take(settings)
    return np.array_equal(ours[[0, 2, 3]], theirs[[0, 2, 3]])
