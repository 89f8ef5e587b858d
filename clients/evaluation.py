"""Evaluation of a model: on the test set, or by the exact objective of a quadratic problem.

An evaluation is a `Job` that consists of a fixed sequence of chunks, such as the batches of the test set. Chunks can
run on any host. Their results are combined in order, so the outcome does not depend on the number of hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from copy import copy
from dataclasses import dataclass
from functools import cached_property, partial, reduce
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.clients import gpu
from fedsim.clients.device import ArrayDevice
from fedsim.clients.evaluation_batch import choose_batch_size, measure_example_bytes
from fedsim.clients.kernels.convolution import choose_forward
from fedsim.clients.kernels.feed import as_readonly_tensor, copy_to_tensor
from fedsim.clients.numerics import pin_numerics
from fedsim.clients.training import Trainer
from fedsim.core import ClientData, Examples, FedsimError, LocalWork, ScenarioError, Targets, rng
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.input_fields import find_fields
from fedsim.data import QuadraticData
from fedsim.models import Model
from fedsim.models.modules import generators
from fedsim.models.modules.activations import measure_forward_bytes
from fedsim.models.modules.buffers import ModuleBuffers
from fedsim.models.modules.building import build, build_layout, list_trainable
from fedsim.models.modules.frozen_memory import share_frozen
from fedsim.models.modules.output_check import check_output, describe_model, reject_stateful_loss
from fedsim.plugins.errors import place_of_error, wrap_user_error
from fedsim.plugins.randomness import rejecting_unseeded_generators
from fedsim.system.portable import release_freed_memory
from fedsim.task import LearningTask
from fedsim.task.metric import Measured

LARGE_BATCH_BYTES = 16 << 20
"""After a batch of this size, evaluation returns the freed memory to the system."""
_KEY = 1


@dataclass(frozen=True)
class ChunkResults:
    """The results of some consecutive chunks of an evaluation, such as batches of the test set.

    `independent` is False if a chunk could have affected the next: the model drew random numbers or changed its
    buffers. Such a job gives its proper result only if all chunks run in one call.
    """

    results: list[Any]
    independent: bool = True


Job = Callable[["Evaluator", range], ChunkResults]
"""Computes some chunks of an evaluation with the evaluator of the process that runs it. It must be picklable."""
Runner = Callable[[Job, int], list[Any]]
"""Runs a job with a given number of chunks, here or on hosts, and returns the results in order."""


class Evaluator:
    """Evaluates parameters of one model, without side effects on training.

    With a test set it reports `loss`, the mean over the examples, and the task's metrics. On a quadratic problem it
    reports `loss` = sum_i a_i f_i(w) and `distance` = ||w - w*||, where w* is the optimum for the `weights` a_i.

    Parameters
    ----------
    device : the device's name, or the host's `ArrayDevice`, so that training and evaluation share the model's upload.
    batch_size : the number of examples in a batch. By default, `choose_batch_size` decides.
    sized_for : the device for which the default batch size is chosen, if the run's hosts use another than `device`.
    kernel : the name of the kernel that trains the model. Convolutions are evaluated as that kernel computes them.

    Raises
    ------
    ScenarioError : the data has no test set.
    """

    def __init__(
        self,
        config: Model,
        data: ClientData,
        weights: Vector | None = None,
        device: str | ArrayDevice = "cpu",
        task: LearningTask | None = None,
        seed: int = 0,
        batch_size: int | None = None,
        sized_for: str | None = None,
        kernel: str = "sequential",
    ) -> None:
        self.arrays = ArrayDevice(device) if isinstance(device, str) else device
        self._device = self.arrays.device
        pin_numerics(str(self._device))
        self.data, self._config, self._seed = data, config, seed
        self._batch_size, self._sized_for = batch_size, sized_for or str(self._device)
        self._quadratic = None
        if isinstance(data, QuadraticData):
            assert weights is not None, "the objective of a quadratic problem depends on the clients' weights"
            self._quadratic = QuadraticObjective(data, weights)
            return
        if data.test is None or not len(data.test):
            raise ScenarioError(
                "data: there is no test set, so the global model cannot be evaluated; provide test examples"
            )
        self._test = data.test
        targets = Targets.of(data)
        filled = (task or LearningTask()).filled(targets)
        assert filled.loss is not None
        self._loss, self.metrics = filled.loss, filled.metrics or ()
        outputs, fields = self._loss.outputs(targets), find_fields(data)
        module = build(config, data.input_shape, outputs, seed, tokens=targets.integers, fields=fields)
        share_frozen(module.eval(), self._device)  # A layer may merge its weights when it enters eval mode.
        self._module, self._name = module.to(self._device), describe_model(config, module)
        self.use_kernel(kernel)
        self.layout = build_layout(self._module, config.buffer_mode)
        self._custom = config.brought or self._loss.brought  # Only user code can draw random numbers in eval mode.
        self._held = ModuleBuffers.from_module(self._module, config.buffer_mode) if config.brought else None
        self._resident: dict[int, tuple[Tensor, Tensor]] = {}
        self._personal: tuple[LocalWork, Trainer] | None = None

    def use_kernel(self, kernel: str) -> None:
        """Evaluate convolutions as the training kernel with this name computes them."""
        self._forward = choose_forward(self._module, kernel, self.data.input_shape)

    @cached_property
    def batch_size(self) -> int:
        """The number of examples in a batch. It affects the last bits of the loss, so all hosts use the driver's."""
        if self._batch_size is not None:
            return self._batch_size
        x = copy_to_tensor(self._test.x[:2], self._device)
        if self._config.trained_by == "sequential":  # A pretrained model is slow, and one full-length row is enough.
            return choose_batch_size(measure_forward_bytes(self._module, torch.ones_like(x[:1])), self._sized_for)
        return choose_batch_size(measure_example_bytes(self._module, x), self._sized_for)

    def try_out(self) -> None:
        """Check on two test examples that the loss can compare the model's outputs with the targets.

        Raises
        ------
        ScenarioError : it cannot, or the loss of one example depends on the other.
        """
        # The targets must differ, or a loss that mixes up the examples would go unnoticed.
        others = (self._test.y != self._test.y[0]).reshape(len(self._test), -1).any(1)
        two = [0, int(others.argmax()) or min(1, len(self._test) - 1)]
        x, y = (copy_to_tensor(array[two], self._device) for array in (self._test.x, self._test.y))
        with torch.no_grad(), generators.restoring_generators(self._device):
            with rejecting_unseeded_generators():
                output = check_output(self._module(x), self._name)
            generators.seed_from_key(_KEY, self._device)
            kept = self._loss.remembered()
            try:
                each = self._loss.of(output, y)
                drew = generators.has_drawn_since_seeding(_KEY, self._device)
                reject_stateful_loss(self._loss, kept)
                fits = each.shape == (len(y),)
                alone = (
                    torch.cat([self._loss.of(output[k : k + 1], y[k : k + 1]) for k in range(len(y))]) if fits else each
                )
            except (ValueError, RuntimeError, IndexError) as error:
                raise ScenarioError(f"model.name: {self._name}: {error}") from error
        if not fits:
            raise ScenarioError(
                f"model.name: {self._name}: the loss {self._loss.kind} cannot compare outputs of shape "
                f"{tuple(output.shape)} with targets of shape {tuple(y.shape)}; change the model's output or task.loss"
            )
        if not drew and not torch.allclose(each, alone, rtol=1e-4, atol=1e-6, equal_nan=True):
            raise ScenarioError(
                f"task.loss: {self._loss.kind}: an example's loss depends on the other examples in its batch; check "
                f"whether outputs of shape {tuple(output.shape)} are broadcast over targets of shape {tuple(y.shape)}"
            )

    def evaluate(self, params: Parameters, run: Runner | None = None) -> dict[str, float]:
        """Return the metrics of a model (d + b,) in eval mode. `run` computes the batches; by default `self.run`."""
        if self._quadratic is not None:
            return self._quadratic.evaluate(params)
        count = -(-len(self._test) // self.batch_size)
        batches = (run or self.run)(partial(Evaluator._test_batches, params=params), count)
        total = weight = 0.0
        for (loss, counted), _ in batches:  # The built-in `sum` rounds differently in different versions of Python.
            total, weight = total + loss, weight + counted
        found = {"loss": total / weight if weight else float("nan")}
        for place, metric in enumerate(self.metrics):
            found[metric.name] = metric.value(reduce(metric.add, (measured[place] for _, measured in batches)))
        return found

    def run(self, job: Job, count: int) -> list[Any]:
        """Compute all chunks of an evaluation in this process, and return their results in order."""
        return job(self, range(count)).results

    def run_on_host(self, job: Job, chunks: range) -> ChunkResults:
        """Run some chunks of a job, and convert errors to those that the driver can report.

        Raises
        ------
        CapacityError, ScenarioError : the GPU is out of memory, or an operation has no deterministic kernel.
        PluginError : user code raised an error.
        """
        try:
            with gpu.explaining_gpu_errors("while evaluating"):
                return job(self, chunks)
        except FedsimError:
            raise
        except Exception as error:
            if not place_of_error(error):
                raise
            raise wrap_user_error("evaluation", error) from error

    def for_cluster(self, weights: Vector) -> Evaluator:
        """Return the evaluator for a cluster with the client `weights` (N,). Only quadratic objectives use them."""
        if self._quadratic is None:
            return self
        other = copy(self)  # A shallow copy shares the data.
        other._quadratic = QuadraticObjective(self._quadratic.data, weights)
        return other

    def evaluate_per_client(
        self, params: Parameters, batches: Iterable[tuple[Examples, Ids]], *, check: bool = True
    ) -> ChunkResults:
        """Measure the task's first metric separately for each client, on batches that mix several clients' examples.

        Each batch of examples (B,) comes with the id of the client that owns each example (B,).

        The results are pairs of a client and its measurement; a client that spans batches appears more than once.
        `check=False` skips the test of whether the batches were independent.
        """
        found: list[tuple[int, Measured]] = []
        with self._loaded_model(params) as independent:
            for examples, owners in batches:
                y = copy_to_tensor(examples.y, self._device)
                output = self._forward(copy_to_tensor(examples.x, self._device))
                cuts = [0, *(np.flatnonzero(np.diff(owners)) + 1).tolist(), len(owners)]
                for first, last in pairwise(cuts):
                    read = self._loss.read(output[first:last], y[first:last])
                    found.append((int(owners[first]), self.metrics[0].measure(*read)))
            return ChunkResults(found, check and independent())

    def get_fine_tuning_trainer(self, work: LocalWork) -> Trainer:
        """Return the trainer that fine-tunes the model for personal evaluation. Its batches have their own seed."""
        if self._personal is None or self._personal[0] != work:
            seed = rng.digest(self._seed, "evaluate.personal") >> 65  # A scenario's seed also has 63 bits.
            # Frozen weights may be random, so the module needs the run's seed. Release 0.2 used the other one.
            built = seed if work.began_in_old_release else self._seed
            trainer = Trainer(self._config, work, self.data, built, str(self._device), self._loss)
            self._personal = work, trainer.with_work(work, seed)
        return self._personal[1]

    def _test_batches(self, chunks: range, params: Parameters) -> ChunkResults:
        """Evaluate some test batches. Return the summed loss, its total weight, and the measurements of the metrics."""
        losses, measured = [], []
        with self._loaded_model(params) as independent:
            for number in chunks:
                x, y = self._test_batch(number)
                output = self._forward(x)
                counted = self._loss.counted(y).double()
                losses.append(torch.stack([(self._loss.of(output, y).double() * counted).sum(), counted.sum()]))
                read = self._loss.read(output, y)
                measured.append([metric.measure(*read) for metric in self.metrics])
                is_large = x.is_cpu and x.nbytes >= LARGE_BATCH_BYTES
                del x, output, read  # Free large images and logits before the next batch is computed.
                if is_large:  # The small results can fragment the heap, which then grows with the test set.
                    release_freed_memory()
            return ChunkResults([*zip(torch.stack(losses).tolist(), measured, strict=True)], independent())

    def _test_batch(self, number: int) -> tuple[Tensor, Tensor]:
        """Return a batch of the test set in new tensors. It stays on a GPU for later evaluations if there is room."""
        if number not in self._resident:
            rows = slice(number * self.batch_size, (number + 1) * self.batch_size)
            x, y = self._test.x[rows], self._test.y[rows]
            batch = copy_to_tensor(x, self._device), copy_to_tensor(y, self._device)
            if not self.arrays.has_free_memory(0):  # The batch is already allocated.
                return batch
            self._resident[number] = batch
        features, targets = self._resident[number]
        return features.clone(), targets.clone()  # A custom model may modify its input.

    @contextmanager
    def _loaded_model(self, params: Parameters) -> Iterator[Callable[[], bool]]:
        """Load a model (d + b,) into the module, turn off gradients, and seed the global random generators.

        Yields a function that returns whether generators and buffers are still as they were at the start.
        """
        key = rng.digest(self._seed, "draws")
        with torch.no_grad(), generators.restoring_generators(self._device) if self._custom else nullcontext():
            if self._custom:
                generators.seed_from_key(key, self._device)
            flat = as_readonly_tensor(self.arrays.put_cached("model", params), self._device)
            *parts, buffers = torch.split(flat, [*self.layout.sizes, len(flat) - self.layout.size])
            if self._held is not None:
                self._held.load(buffers)
            for weight, part in zip(list_trainable(self._module), parts, strict=True):
                weight.copy_(part.view(weight.shape))

            def unchanged() -> bool:
                if self._custom and generators.has_drawn_since_seeding(key, self._device):
                    return False
                return self._held is None or not self._held.find_changed(buffers)

            yield unchanged


def rename_to_metrics(found: Mapping[str, float]) -> dict[str, float]:
    """Rename the results of an evaluation to the metric names that a run reports.

    >>> rename_to_metrics({"loss": 0.5, "r2": 0.9}), rename_to_metrics({"loss": 0.5, "distance": 2.0})
    ({'test_loss': 0.5, 'test_r2': 0.9}, {'test_loss': 0.5, 'distance': 2.0})
    """
    return {name if name == "distance" else f"test_{name}": float(value) for name, value in found.items()}


class QuadraticObjective:
    """The exact objective sum_i a_i curvature_i / 2 ||w - c_i||^2 and its optimum."""

    def __init__(self, data: QuadraticData, weights: Vector) -> None:
        self.data = data
        self._centers = data.centers
        self._pull: Vector = weights * data.curvature
        self.optimum: Vector = self._pull @ self._centers / self._pull.sum()

    def evaluate(self, params: Parameters) -> dict[str, float]:
        """Return the objective at parameters (d,) and their distance to the optimum."""
        w = params.astype(np.float64)
        squares = ((w - self._centers) ** 2).sum(axis=1)
        return {"loss": float(0.5 * self._pull @ squares), "distance": float(np.linalg.norm(w - self.optimum))}
