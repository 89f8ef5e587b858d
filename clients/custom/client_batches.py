"""The data that a custom training loop receives: one client's batches, and its whole dataset."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.batches import draw_batches
from fedsim.clients.custom.flat_vector_module import FlatVectorModule
from fedsim.clients.custom.kernel import NO_LOOP_ADJUSTMENTS, Job, LoopAdjustments
from fedsim.clients.kernels import data_loading
from fedsim.clients.kernels.data_loading import ExampleSource, copy_to_tensor
from fedsim.core import LocalTrainingConfig
from fedsim.core.contracts import Parameters
from fedsim.data import QuadraticData
from fedsim.models.modules.input_output_hooks import keeping_all_outputs


class ClientBatches:
    """An iterable over one client's training batches (x, y) in one round. Every iteration yields the same batches.

    Attributes
    ----------
    lr : the learning rate of the round, from `client.lr` and its schedule.
    num_examples : the number of training examples that the client holds.
    dataset : all of these examples.
    """

    def __init__(
        self,
        source: ExampleSource,
        work: LocalTrainingConfig,
        seed: int,
        job: Job,
        model: FlatVectorModule,
        adjustments: LoopAdjustments = NO_LOOP_ADJUSTMENTS,
    ) -> None:
        client, round, draw_round = job
        ids = np.array([client], np.int64)
        self._model = model
        self._adjust_batch = adjustments.adjust_batch
        self.lr = work.get_lr(round) * adjustments.lr_factor
        self.dataset = ClientDataset(source, client, draw_round, adjustments)
        self.num_examples = int(source.example_counts[client])
        self._source = source
        self._ids = ids
        self._augment = TrainingImageAugmenter(work.augment, seed, draw_round) if work.augment else None
        self._batches = draw_batches(work, seed, draw_round, ids, source.example_counts[ids]).stop_after(
            adjustments.max_steps
        )

    @property
    def examples(self) -> int:
        """The total number of examples in the client's batches of this round, including repeats."""
        return int(self._batches.examples[0])

    def loss_at(self, params: Parameters, x: Tensor, y: Tensor) -> float:
        """Return the mean loss on the batch (x, y) of the model with the flat parameter vector `params`."""
        with torch.no_grad(), keeping_all_outputs(keeps=False):
            self._model.write_parameters(params)
            output = self._model.module(x)
            if isinstance(self._source, QuadraticExampleSource):
                # y holds the curvatures, and the output is the squared distance.
                return float((0.5 * y * output).mean())
            assert self._model.loss is not None, "a run has a loss"
            return float(self._model.loss.compute_batch_mean(output, y))

    def __len__(self) -> int:
        return int(self._batches.steps[0])

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        batches = data_loading.iterate_client_batches(self._source, self._ids, self._batches, 0, self._augment)
        for number, (batch, positions) in enumerate(zip(batches, self._batches.positions[0], strict=False), 1):
            yield self._adjust_batch(number, batch, positions)


class ClientDataset(torch.utils.data.Dataset[tuple[Tensor, Tensor]]):
    """One client's training examples, without `client.augment`.

    An integer index gives one example (x, y). A slice or a list of integers gives a batch.
    """

    def __init__(self, source: ExampleSource, client: int, round: int, adjustments: LoopAdjustments) -> None:
        self._source = source
        self._client = client
        self._round = round
        self._adjust_batch = adjustments.adjust_batch

    def __len__(self) -> int:
        return int(self._source.example_counts[self._client])

    def __getitem__(self, index: Any) -> tuple[Tensor, Tensor]:
        chosen = np.arange(len(self))[index.cpu().numpy() if isinstance(index, Tensor) else index]
        positions = np.atleast_1d(chosen)
        if not len(positions):
            raise IndexError(f"{index} selects none of the {len(self)} examples of client {self._client}")
        batch = data_loading.load_client_examples(self._source, self._client, positions, self._round, 0)
        x, y = self._adjust_batch(1, batch, positions)
        return (x, y) if np.ndim(chosen) else (x[0], y[0])


class QuadraticExampleSource:
    """Presents a quadratic problem as training examples: x is a client's optimum (its center), and y its curvature."""

    def __init__(self, data: QuadraticData, device: torch.device) -> None:
        self._data = data
        self._device = device
        self.normalized_black_pixel_value: Tensor | None = None
        self.example_counts = data.num_examples
        self.bytes_per_example = 4 * data.centers.shape[1]

    def gather_examples(
        self, clients: npt.NDArray[np.int64], positions: npt.NDArray[np.int64]
    ) -> tuple[Tensor, Tensor]:
        """Return each client's center and curvature."""
        x = self._data.rows(clients, positions).x
        curvature = np.broadcast_to(self._data.curvature[clients, None].astype(np.float32), positions.shape)
        return copy_to_tensor(x, self._device), copy_to_tensor(np.ascontiguousarray(curvature), self._device)
