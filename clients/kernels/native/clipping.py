"""Decide whether the library takes the SGD steps of a run with `client.clip_norm`."""

from __future__ import annotations

from ctypes import c_float
from functools import cache

import numpy as np
import torch
from torch import nn

from fedsim.clients.kernels.native.arrays import Floats
from fedsim.clients.kernels.native.lowering import lower
from fedsim.clients.kernels.native.network import Network, Sgd
from fedsim.clients.kernels.native.statistics import Statistics
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.clients.kernels.tracing.table import Dense, Layer, Table
from fedsim.core import LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments

_BLOCK = 64
"""PyTorch's vector loops take a divisor of so many entries at a time, and may round the rest differently."""
_TRIALS = 128


def can_clip(settings: OptimizerStepSettings, size: int) -> bool:
    """Whether the library's clipped step of `size` parameters has the bits of PyTorch's, which depend on its build."""
    work = settings.work
    # To the library, a norm that is 0 in float32 means no clipping.
    clips = c_float(work.clip_norm or 0.0).value > 0
    is_sgd = settings.optimizer.name == "sgd" and not work.nesterov
    return clips and is_sgd and _rounds_as_pytorch(shorten_for_trial(size))


def shorten_for_trial(size: int) -> int:
    """Return a small number of parameters that takes the same paths through PyTorch's loops."""
    return min(size, _BLOCK + size % _BLOCK)


def draw_trial_vectors(count: int, size: int) -> Floats:
    """Return an array (count, trials, size + 1). With that gap, PyTorch treats each row as it would a single one."""
    return np.random.default_rng(0).standard_normal((count, _TRIALS, size + 1), np.float32)


@cache
def _rounds_as_pytorch(size: int) -> bool:
    ours = draw_trial_vectors(5, size)
    # Let the last entries decide the norm in half of the trials.
    ours[:, ::2, -9:] *= 8
    theirs = ours.copy()

    work = LocalTrainingConfig(lr=0.7, momentum=0.9, weight_decay=0.1, proximal_mu=0.3, clip_norm=1.3)
    settings = OptimizerStepSettings.from_config(work).for_round(1, TrainingAdjustments(decay=0.2))
    weights, gradients, velocities, shifts, starts = torch.from_numpy(theirs)[..., :size]
    stacked = StackedClientParameters((weights,), (starts,), ((velocities,),), shift=(shifts,))
    stacked.apply_gradients(settings, [gradients])

    layer = Dense(weights[:1], None)
    table = Table((size,), (Layer(layer, (0,), (1,), "trial"),))
    network = Network(lower(table, [layer.weight], Statistics(nn.Module(), table)))
    for weight, gradient, velocity, shift, start in ours[..., :size].swapaxes(0, 1):
        network.load(weight, np.zeros(0, np.float32))
        network.use_optimizer(Sgd.from_settings(settings, velocity, shift, start))
        network.descend(gradient, settings.rate)
    return np.array_equal(ours[[0, 2]], theirs[[0, 2]])
