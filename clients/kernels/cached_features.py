"""Train only the head of a model with a frozen backbone, on features that are computed once for each client."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients.batches import count_processed_examples
from fedsim.clients.feature_cache import Entry, FeatureCache, compute_features, find_cacheable_backbone
from fedsim.clients.kernels.base import LaneResult
from fedsim.clients.kernels.client_group import ClientGroup
from fedsim.clients.kernels.data_loading import copy_to_tensor
from fedsim.clients.kernels.kernel_selection import KernelChoice
from fedsim.clients.kernels.sequential import SequentialKernel
from fedsim.clients.kernels.stacked_parameters import StackedClientParameters
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.core import ClientData, LocalTrainingConfig
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.data.fixed_examples import read_fixed_examples
from fedsim.models import Model
from fedsim.models.modules.frozen_backbone import FrozenBackbone

MAX_CHUNK = 64
"""The backbone runs on consecutive chunks of a client's examples: this many, or `client.batch_size` if that is less."""
MAX_ROUNDS_PER_PASS = 8
"""If clients need more rounds than this to see all their examples, most features may never be used twice."""
MIN_FLOPS_TO_LEAVE_LANES = {"cpu": 5e6, "cuda": 2e9}
"""If the backbone needs fewer operations for a batch, lanes save more than the cache does."""


class ClientFeatures:
    """An `ExampleSource` whose inputs are the features of a frozen backbone."""

    normalized_black_pixel_value = None

    def __init__(self, backbone: FrozenBackbone, data: ClientData, batch_size: int, device: torch.device) -> None:
        self.backbone = backbone
        self.data = data
        self.example_counts = data.num_examples
        self.bytes_per_example = 4 * prod(backbone.feature_shape)
        self.cache = FeatureCache(backbone.head.whole, data.nbytes)
        self._chunk = min(batch_size, MAX_CHUNK)
        self._device = device

    def has_features(self, client: int) -> bool:
        """Return whether the client can train on features, with the buffers that are loaded into the module."""
        return self.backbone.prepare() and bool(self._get_features(client))

    def gather_examples(self, clients: Ids, positions: Ids) -> tuple[Tensor, Tensor]:
        """Return the features and targets of one client's examples."""
        features, targets = self._get_features(clients.item())
        index = torch.from_numpy(np.minimum(positions[0], len(targets) - 1))
        return features[index][None].to(self._device), targets[index][None].to(self._device)

    def _get_features(self, client: int) -> Entry:
        return self.cache.get(client, partial(self._compute_features, client))

    def _compute_features(self, client: int) -> Entry:
        """Return the client's features and targets, or nothing if it has no examples or they are random."""
        count = int(self.example_counts[client])
        features = torch.empty((count, *self.backbone.feature_shape))
        targets = []
        for first in range(0, count, self._chunk):
            examples = read_fixed_examples(self.data, client, np.arange(first, min(first + self._chunk, count)))
            if examples is None:
                return ()
            x = copy_to_tensor(examples.x, self._device)
            features[first : first + self._chunk] = compute_features(self.backbone, x)
            targets.append(copy_to_tensor(examples.y, features.device))
        return (features, torch.cat(targets)) if count else ()


def find_client_features(
    config: Model,
    module: nn.Module,
    data: ClientData,
    work: LocalTrainingConfig,
    choice: KernelChoice,
    read_trial_batch: Callable[[], Tensor],
) -> ClientFeatures | None:
    """Return the source of the features of the module's frozen backbone, or None if training cannot gain from one."""
    if not work.caches_features or work.lane == 1:
        return None
    if work.augment or work.precision != "float32" or work.gradient_checkpointing:
        return None
    backbone = find_cacheable_backbone(config, module, read_trial_batch, tuned=choice.tuning is not None)
    if backbone is None:
        return None
    device = next(module.parameters()).device
    counts = data.num_examples
    if not choice.is_sequential and work.batch_size * backbone.saved_flops < MIN_FLOPS_TO_LEAVE_LANES[device.type]:
        return None
    rounds_per_pass = counts.sum() / max(1, count_processed_examples(work, counts).sum())
    if rounds_per_pass > MAX_ROUNDS_PER_PASS or read_fixed_examples(data, int(counts.argmax()), np.arange(1)) is None:
        return None
    features = ClientFeatures(backbone, data, work.batch_size, device)
    # Features that are not stored are computed in every round. That costs nothing extra if the round uses all of them.
    needed = counts.max() if work.epochs is not None or rounds_per_pass <= 1 else counts.sum()
    return features if needed * features.bytes_per_example <= features.cache.budget else None


class CachedFeaturesKernel(SequentialKernel):
    """Trains the head on `features`, one client at a time.

    `whole` trains the whole module for the clients that cannot use features. The other arguments are those that follow
    the module in `SequentialKernel`.
    """

    def __init__(self, features: ClientFeatures, whole: SequentialKernel, *arguments: Any, **options: Any) -> None:
        super().__init__(features.backbone.head, *arguments, **options)
        self._source = self._features = features
        self._whole = whole

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
    ) -> LaneResult:
        """Train the clients. Step hooks see the inputs and the whole module."""
        train = self._whole.train if adjustments.step_hooks else super().train
        return train(params, clients, round, optimizer_state, adjustments)

    def _train_client(
        self, stacked: StackedClientParameters, group: ClientGroup, row: int, hooks: LaneHooks | None
    ) -> Tensor:
        has_features = self._features.has_features(int(group.clients[row]))
        train = super()._train_client if has_features else self._whole._train_client
        return train(stacked, group, row, hooks)
