"""Evaluate a model on the test set, or by the exact objective of a quadratic problem.

An evaluation (`EvaluationJob`) consists of a fixed sequence of chunks, such as the batches of the test set. Any worker
process can run a chunk. The results are combined in order, so they do not depend on the number of workers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, partial, reduce
from math import prod
from time import perf_counter
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.clients import gpu
from fedsim.clients.device_arrays import TrainingDevice, download_tensors
from fedsim.clients.evaluation_batch_size import (
    CONVOLUTION_BATCH_SIZE,
    NATIVE_BATCH_SIZE,
    choose_batch_size,
    measure_memory_per_example,
    mixes_examples,
)
from fedsim.clients.feature_cache import CachedForward, find_cacheable_backbone
from fedsim.clients.kernels.convnets.tuned_sequential import choose_evaluation_forward_fn
from fedsim.clients.kernels.data_loading import as_readonly_tensor, copy_to_tensor
from fedsim.clients.kernels.factory import TRIAL_EXAMPLES
from fedsim.clients.kernels.kernel_selection import has_convolutions
from fedsim.clients.kernels.lanes.dense_tracing import predicts_as_plain_mlp
from fedsim.clients.kernels.native.evaluation import NativeForward
from fedsim.clients.kernels.native.examples import Batch, Dataset
from fedsim.clients.kernels.native.selection import is_small
from fedsim.clients.kernels.text.parts import TextParts
from fedsim.clients.kernels.text.token_scores import TokenScorer
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.clients.kernels.tracing.tracer import get_known_table
from fedsim.clients.personal.stacked_prediction import compute_stacked_logits
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.clients.training import Trainer
from fedsim.core import ClientData, Examples, FedsimError, LocalTrainingConfig, ScenarioError, TargetSpec, rng
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.model_input_fields import find_input_fields
from fedsim.core.text_plan import TextPlan
from fedsim.data import Partitioned, QuadraticData
from fedsim.data.label_scale import Conversion, get_label_scale
from fedsim.models import Model
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.activation_memory import estimate_activation_bytes_per_example
from fedsim.models.modules.buffers import ModuleBuffers
from fedsim.models.modules.building import build_model, build_parameter_layout, list_trainable_parameters
from fedsim.models.modules.input_output_hooks import pass_on_whole_output
from fedsim.models.modules.model_output_check import (
    call_model,
    check_model_output,
    format_model_name,
    reject_stateful_loss,
)
from fedsim.models.modules.shared_frozen_weights import share_frozen_parameters
from fedsim.models.normalized_network import NormalizedNetwork
from fedsim.plugins.errors import locate_error_in_user_code, wrap_user_error
from fedsim.plugins.randomness import rejecting_unseeded_generators
from fedsim.system.process_resources import release_freed_memory
from fedsim.task import LearningTask
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.metric import BatchStatistics, TaskMetric
from fedsim.task.metrics.accuracy import Accuracy
from fedsim.task.metrics.class_counts import MAX_CLASSES, ClassCounts
from fedsim.task.output_check import compute_checked_losses, require_fitting_metrics, require_independent_examples
from fedsim.task.scoring import Scorer, is_built_in
from fedsim.task.whole_output import has_whole_output, takes_whole_output

log = logging.getLogger(__name__)

LARGE_BATCH_BYTES = 16 << 20
"""After a batch of this size, evaluation returns the freed memory to the system."""
MAX_DOWNLOADED_OUTPUTS = 1 << 22
"""If the test set has at most this many outputs, they leave a GPU together, and the CPU computes their metrics."""
_TRIAL_SEED = 1
_JOINED_OUTPUTS = 1 << 16
"""The native library evaluates consecutive test batches until they have about so many outputs."""


@dataclass(frozen=True)
class EvaluationChunkResults:
    """The results of one part of an evaluation, such as some consecutive batches of the test set.

    `is_independent` is False if one batch could have affected the next, because the model drew random numbers or
    changed its buffers. Such an evaluation must not be split between worker processes. `seconds` is the time that a
    worker took.
    """

    results: list[Any]
    is_independent: bool = True
    seconds: float = 0.0


EvaluationJob = Callable[["Evaluator", range], EvaluationChunkResults]
"""A picklable function that computes some numbered parts (chunks) of an evaluation with the given evaluator."""
EvaluationRunner = Callable[[EvaluationJob, int], list[Any]]
"""A function that runs all parts of an evaluation, in this process or on workers, and returns the results in order."""


class Evaluator:
    """Computes the test loss and the metrics of a model from its flat parameter vector, without affecting training.

    With a test set, the results are the mean `loss` and the configured metrics, such as accuracy.

    On a synthetic quadratic problem, `loss` is the weighted sum of the clients' objectives. A second result,
    `distance`, is the model's Euclidean distance from the optimum.

    Parameters
    ----------
    weights : each client's weight in the objective. Only a quadratic problem uses them.
    device : a device name, or the worker's `TrainingDevice`, so that training and evaluation share one model.
    batch_size : the number of examples in a batch. By default, `choose_batch_size` decides.
    sized_for : the device for which the default batch size is chosen, if the workers use another device than `device`.
    kernel : the name of the implementation of local training. Evaluation computes convolutions in the same way.
    text : what a pretrained text model may skip.

    Raises
    ------
    ScenarioError : the data has no test set.
    """

    may_cache_features: ClassVar[bool] = True
    """Whether the features of a frozen backbone are kept. The test set must then stay the same."""

    def __init__(
        self,
        config: Model,
        data: ClientData,
        weights: Vector | None = None,
        device: str | TrainingDevice = "cpu",
        task: LearningTask | None = None,
        seed: int = 0,
        batch_size: int | None = None,
        sized_for: str | None = None,
        kernel: str = "sequential",
        *,
        text: TextPlan | None = None,
    ) -> None:
        self.array_device = TrainingDevice(device) if isinstance(device, str) else device
        self._device = self.array_device.device
        set_reproducible_numerics(str(self._device))
        self.data = data
        self._config = config
        self._seed = seed
        self._is_split = False
        self._batch_size = batch_size
        self._sized_for = sized_for or str(self._device)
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
        scale = get_label_scale(data)
        self._test_conversion = None if scale is None else scale.test
        targets = TargetSpec.from_data(data)
        filled = (task or LearningTask()).fill_defaults(targets)
        assert filled.loss is not None
        self._loss = filled.loss
        self.metrics = filled.metrics or ()
        self._scorer = Scorer(self._loss, targets, filled.class_axis)
        outputs = self._loss.count_output_units(targets)
        fields = find_input_fields(data)
        module = build_model(config, data.input_shape, outputs, seed, tokens=targets.has_integer_inputs, fields=fields)
        set_reproducible_numerics(str(self._device))  # A constructor may have set `cudnn.benchmark` or `allow_tf32`.
        if takes_whole_output(self._loss):
            pass_on_whole_output(module)
        share_frozen_parameters(module.eval(), self._device)  # A layer may merge its weights when it enters eval mode.
        self._module = module.to(self._device)
        self._name = format_model_name(config, module)
        self.use_training_kernel_speedups(kernel, text=text)
        self.layout = build_parameter_layout(self._module, config.buffer_mode)
        self._is_custom = (
            config.is_custom_module or self._loss.is_custom
        )  # Only user code can draw random numbers in eval mode.
        self._module_buffers = (
            ModuleBuffers.from_module(self._module, config.buffer_mode) if config.is_custom_module else None
        )
        self._key = rng.derive_rng_key(seed, "draws")
        self._from_features: CachedForward | None = None
        """How the loaded model runs, if its backbone is frozen."""
        self._cached_batches: dict[int, tuple[Tensor, Tensor]] = {}
        self._fine_tuning: tuple[LocalTrainingConfig, Trainer] | None = None

    def use_training_kernel_speedups(self, kernel: str, *, text: TextPlan | None = None) -> None:
        """Make evaluation use the same speedups as the local training implementation named `kernel`."""
        self._forward = choose_evaluation_forward_fn(self._module, kernel, self.data.input_shape)
        if kernel == "native":
            table = get_known_table(self._config, self._module, self.data.input_shape)
            # A module may use other layers in eval mode than in training.
            with suppress(UnsupportedError):
                self._forward = NativeForward(self._module, self.data.input_shape, table)
        self._kernel = kernel
        self._text_plan = text

    @cached_property
    def _text(self) -> TextParts | None:
        plan = self._text_plan
        if plan is None or plan.obstacle is not None or self._cached_forward is not None:
            return None
        return TextParts(self._module, find_input_fields(self.data), self._loss, plan, self.batch_size)

    @cached_property
    def _token_scorer(self) -> TokenScorer | None:
        # A user's metric may depend on what a batch holds.
        if self._text is None or not self._text.predicts_tokens or not all(map(is_built_in, self.metrics)):
            return None
        return TokenScorer(self._text, self._scorer)

    @cached_property
    def _class_counts(self) -> ClassCounts | None:
        """What counts the test examples by class, if each has one class or several binary labels."""
        if self._quadratic is not None or self._token_scorer is not None:
            return None
        targets = self._scorer.targets
        meaning = self._scorer.outputs.meaning
        has_one_class = not targets.shape and meaning in ("class", "labels")
        has_labels = len(targets.shape) == 1 and targets.size > 1 and meaning == "labels"
        count = targets.size if has_labels else targets.num_classes
        # A custom loss may train embeddings. Only a built-in metric shows that its outputs are scores.
        reads_classes = (is_built_in(one) and "classes" in one.supported_output_kinds for one in self.metrics)
        has_scores = self._loss.model_output_kind != "any" or any(reads_classes)
        if targets.is_regression or not (has_one_class or has_labels) or not has_scores or count > MAX_CLASSES:
            return None
        return ClassCounts(kind="classes", num_classes=count)

    @property
    def _test_batch_size(self) -> int:
        return self.batch_size if self._token_scorer is None else self._token_scorer.widen_batch(self.batch_size)

    @cached_property
    def _cached_forward(self) -> CachedForward | None:
        if not self.may_cache_features or takes_whole_output(self._loss):
            return None
        tuned = self._kernel == "tuned_sequential"
        backbone = find_cacheable_backbone(self._config, self._module, self._read_trial_batch, tuned=tuned)
        if backbone is None:
            return None
        forward = CachedForward(backbone, self._test.x.nbytes, self._device)
        batch_bytes = 4 * prod(backbone.feature_shape) * min(self.batch_size, len(self._test))
        return forward if batch_bytes <= forward.cache.budget else None

    def _compute_output(self, x: Tensor) -> Tensor:
        if self._text is not None and not self._text.predicts_tokens:
            return self._text.classify(x)
        return (self._from_features or self._forward)(x)

    @cached_property
    def batch_size(self) -> int:
        """The number of examples in an evaluation batch.

        The batch size affects rounding, so all processes of a run use the same value.
        """
        if self._batch_size is not None:
            return self._batch_size
        x = copy_to_tensor(self._test.x[:2], self._device)
        if self._config.training_kernel_name == "sequential":
            # A pretrained model is slow, and one full-length row is enough. BART needs the row's own end token.
            row = torch.ones_like(x[:1])
            fields = find_input_fields(self.data)
            if fields is not None and "input_ids" in fields.columns:
                row[:, fields.columns["input_ids"]] = x[:1, fields.columns["input_ids"]]
            return choose_batch_size(estimate_activation_bytes_per_example(self._module, row), self._sized_for)
        example_bytes = measure_memory_per_example(self._module, x)
        size = choose_batch_size(example_bytes, self._sized_for)
        if self._uses_batch_statistics():
            log.warning(
                "model: %s uses the statistics of the batch in evaluation, so the test metrics depend on the order of "
                "the test set and on evaluate.batch_size, which is %d; set that key to choose the size yourself",
                self._name,
                size,
            )
            return size
        is_native = self._kernel == "native"
        is_convolutional = self._kernel == "tuned_sequential" or (is_native and has_convolutions(self._module))
        if is_native and not is_convolutional and NATIVE_BATCH_SIZE * example_bytes <= 2 * LARGE_BATCH_BYTES:
            return NATIVE_BATCH_SIZE
        is_tuned = is_convolutional and self._sized_for == "cpu"
        return min(size, CONVOLUTION_BATCH_SIZE) if is_tuned else size

    def _uses_batch_statistics(self) -> bool:
        is_tried = self._config.is_custom_module and not isinstance(self._config, NormalizedNetwork)
        return is_tried and mixes_examples(self._module, self._read_trial_batch())

    def check_model_and_loss(self) -> None:
        """Check on two test examples that the loss and the metrics can compare the model's outputs with the targets.

        Raises
        ------
        ScenarioError : the outputs do not fit the targets, or the loss of one example depends on the other example.
        """
        # The targets must differ, or a loss that mixes up the examples would go unnoticed.
        first = self._test.y if isinstance(self._test.y, np.ndarray) else self._test.y[:8]  # Masks may be on disk.
        others = (first != first[0]).reshape(len(first), -1).any(1)
        pair = [0, int(others.argmax()) or min(1, len(self._test) - 1)]
        if self._loss.is_custom and self._scorer.targets.shape == (2,):
            # A survival loss shows that it couples examples only if they have events.
            pair += np.flatnonzero(self._test.y[:, 0] == 1)[:2].tolist()
        x, y = (copy_to_tensor(array[pair], self._device) for array in (self._test.x, self._test.y))
        with torch.no_grad(), random_generators.restoring_generators(self._device):
            with rejecting_unseeded_generators():
                output = check_model_output(call_model(self._module, x, self._name), self._name)
            random_generators.seed_global_generators(_TRIAL_SEED, self._device)
            loss_state = self._loss.hash_internal_state()
            losses = compute_checked_losses(self._scorer, output, y, self._name)
            is_random = random_generators.has_used_randomness_since_seeding(_TRIAL_SEED, self._device)
            reject_stateful_loss(self._loss, loss_state)
            # A whole output cannot be cut into its examples.
            if not is_random and not self._loss.couples_examples and not has_whole_output(output):
                require_independent_examples(self._loss, losses, output, y)
            require_fitting_metrics(self._scorer, self.metrics, output, y)

    def evaluate(self, params: Parameters, run: EvaluationRunner | None = None) -> dict[str, float]:
        """Return the test loss and the metrics of the model with the flat parameter vector `params`, in eval mode.

        `run` can spread the test batches over worker processes. By default, they run in this process.
        """
        if self._quadratic is not None:
            return self._quadratic.evaluate(params)
        count = -(-len(self._test) // self._test_batch_size)
        batches = (run or self.run)(partial(Evaluator._evaluate_test_batches, params=params), count)
        results = {"loss": self._combine_losses([part for part, _ in batches])}
        for index, metric in enumerate(self.metrics):
            results[metric.name] = metric.value(metric.add_all([measured[index] for _, measured in batches]))
        return results

    def _combine_losses(self, parts: Sequence[Any]) -> float:
        if self._loss.couples_examples:
            output = torch.cat([copy_to_tensor(part, self._device) for part in parts])
            with self._evaluating():
                if self._is_custom:
                    random_generators.seed_global_generators(self._key, self._device)
                return float(self._loss.compute_batch_mean(output, copy_to_tensor(self._test.y[:], self._device)))
        total = weight = 0.0
        # The built-in `sum` rounds differently in different versions of Python.
        for loss, counted in parts:
            total += loss
            weight += counted
        return total / weight if weight else float("nan")

    def run(self, job: EvaluationJob, count: int) -> list[Any]:
        """Run all `count` parts of an evaluation in this process, and return their results in order."""
        return job(self, range(count)).results

    def evaluate_chunks_on_worker(self, job: EvaluationJob, chunks: range, count: int) -> EvaluationChunkResults:
        """Run some of the `count` parts of an evaluation in a worker, and give its exceptions a clear message.

        Raises
        ------
        CapacityError : the GPU is out of memory.
        ScenarioError : an operation has no deterministic GPU implementation.
        PluginError : user code raised an error.
        """
        self._is_split = len(chunks) < count
        try:
            with gpu.translate_gpu_errors("while evaluating"):
                began = perf_counter()
                return replace(job(self, chunks), seconds=perf_counter() - began)
        except FedsimError:
            raise
        except Exception as error:
            if not locate_error_in_user_code(error):
                raise
            raise wrap_user_error("evaluation", error) from error

    def with_client_weights(self, weights: Vector) -> Evaluator:
        """Return an evaluator that weights the clients by `weights`, for example to evaluate one cluster of clients.

        Only a quadratic objective depends on the weights. For any other problem, this returns the same evaluator.
        """
        if self._quadratic is None:
            return self
        other = copy(self)  # A shallow copy shares the data.
        other._quadratic = QuadraticObjective(self._quadratic.data, weights)
        return other

    def evaluate_per_client(
        self, params: Parameters, batches: Iterable[tuple[Examples | Batch, Ids, Conversion | None]]
    ) -> EvaluationChunkResults:
        """Measure the first metric of one model, and return (client, measurement) for each client in each batch.

        Each item of `batches` holds some examples, the client ID of each example, and their conversion.
        """
        measurements: list[tuple[int, BatchStatistics]] = []
        with self._load_model_for_evaluation(params) as is_independent:
            for examples, owners, conversion in batches:
                ends = np.append(np.flatnonzero(owners[1:] != owners[:-1]), len(owners) - 1)
                clients = owners[ends]
                sizes = ends - np.append(-1, ends[:-1])
                if self._token_scorer is not None and isinstance(examples, Examples):
                    measurements += zip(clients.tolist(), self._measure_texts(examples, sizes), strict=True)
                    continue
                output, y = self._run_examples(examples)
                outputs = [output] if self._counts_hits else output.split_with_sizes(sizes.tolist())
                measurements += zip(clients.tolist(), self._measure_parts(outputs, y, sizes, conversion), strict=True)
            return EvaluationChunkResults(measurements, is_independent())

    def _measure_texts(self, examples: Examples, sizes: Ids) -> Iterator[BatchStatistics]:
        """Measure a language model's first metric on consecutive examples, with the model that is loaded by then."""
        assert self._token_scorer is not None
        x = copy_to_tensor(examples.x, self._device).split_with_sizes(sizes.tolist())
        y = copy_to_tensor(examples.y, self._device).split_with_sizes(sizes.tolist())
        for texts, targets in zip(x, y, strict=True):
            _, (measured,) = self._token_scorer.score(self.metrics[:1], texts, targets)
            yield measured

    def open_in_place(self, data: ClientData) -> Dataset | None:
        """Return the data as the native library reads it, if that library runs the whole loaded model."""
        is_native = isinstance(self._forward, NativeForward) and self._from_features is None
        return Dataset.open(data, ()) if is_native and type(data) is Partitioned else None

    def _run_examples(self, examples: Examples | Batch) -> tuple[Tensor, Tensor]:
        if isinstance(examples, Batch):
            assert isinstance(self._forward, NativeForward)
            return self._forward.predict(examples), examples.read_targets()
        return self._compute_output(copy_to_tensor(examples.x, self._device)), copy_to_tensor(examples.y, self._device)

    def evaluate_own_models(
        self,
        models: Parameters,
        blocks: Iterable[tuple[Examples, Ids, Ids, Conversion | None]],
        predict: Callable[[nn.Module, Tensor], Tensor] | None = None,
    ) -> list[tuple[int, BatchStatistics]]:
        """Measure the first metric of many models, and return (row of the model, measurement) for each batch.

        A block holds the examples of some batches, the row of `models` for each batch, the batch sizes, and the
        examples' conversion. `predict` replaces the forward pass.
        """
        weights = list_trainable_parameters(self._module)
        flat = as_readonly_tensor(self.array_device.move_array(models), self._device)
        *parts, buffers = torch.split(flat, [*self.layout.sizes, flat.shape[1] - self.layout.size], dim=1)
        stacks = [part.view(len(flat), *weight.shape) for part, weight in zip(parts, weights, strict=True)]
        is_stacked = predict is None and self._can_stack_own_models
        forward = self._compute_output if predict is None else partial(predict, self._module)
        loaded = None

        def load(row: int) -> None:
            nonlocal loaded
            if row != loaded:
                self._load_model(weights, [stack[row] for stack in stacks], buffers[row])
                loaded = row

        def compute_output(row: int, x: Tensor) -> Tensor:
            load(row)
            # Inputs with another memory alignment would round differently.
            return forward(x.clone())

        measurements: list[tuple[int, BatchStatistics]] = []
        with self._evaluating():
            for examples, rows, sizes, conversion in blocks:
                if self._token_scorer is not None and predict is None:
                    scores = self._measure_texts(examples, sizes)
                    for row in rows.tolist():
                        load(row)
                        measurements.append((row, next(scores)))
                    continue
                x = copy_to_tensor(examples.x, self._device)
                outputs: Iterable[Tensor]
                if is_stacked:
                    outputs = [compute_stacked_logits(stacks, x, rows, sizes)]
                else:
                    outputs = map(compute_output, rows.tolist(), x.split_with_sizes(sizes.tolist()))
                measured = self._measure_parts(outputs, copy_to_tensor(examples.y, self._device), sizes, conversion)
                measurements += zip(rows.tolist(), measured, strict=True)
        return measurements

    @cached_property
    def _counts_hits(self) -> bool:
        return type(self.metrics[0]) is Accuracy and type(self._loss) is CrossEntropy

    @cached_property
    def _can_stack_own_models(self) -> bool:
        """Whether batched products can serve. Their rounding changes an accuracy only if two logits almost tie."""
        if not self._counts_hits or self._module_buffers:
            return False
        is_native = self._kernel == "native" and is_small(self._module)
        if not is_native and self._kernel != "dense":
            return False
        is_known = self._config.training_kernel_name == "dense" and not self._config.is_custom_module
        return is_known or predicts_as_plain_mlp(self._module, self._read_trial_batch())

    def _read_trial_batch(self) -> Tensor:
        return copy_to_tensor(self._test.x[np.arange(TRIAL_EXAMPLES) % len(self._test)], self._device)

    def _measure_parts(
        self, outputs: Iterable[Tensor], y: Tensor, sizes: Ids, conversion: Conversion | None
    ) -> Iterable[BatchStatistics]:
        """Measure the first metric on consecutive parts of the targets `y`, given each part's outputs and size.

        For counting hits, the outputs may be divided in any other way.
        """
        if self._counts_hits:
            # Counts are exact, so they can be taken for all parts at once.
            hits = np.concatenate([_predict_classes(output) for output in outputs]) == y.cpu().numpy()
            counts = np.add.reduceat(hits, np.cumsum(sizes) - sizes, dtype=np.float64)
            return zip(counts, sizes.astype(np.float64), strict=True)
        parts = zip(outputs, y.split_with_sizes(sizes.tolist()), (np.cumsum(sizes) - sizes).tolist(), strict=True)
        return [
            self._measure(self.metrics[:1], output, targets, conversion, first)[0] for output, targets, first in parts
        ]

    def _measure(
        self, metrics: Sequence[TaskMetric], output: Tensor, y: Tensor, conversion: Conversion | None, first: int
    ) -> list[BatchStatistics]:
        """Measure a batch that begins at row `first` of the conversion."""
        own = None if conversion is None else torch.tensor(conversion[first : first + len(y)], device=y.device)
        return self._scorer.measure(metrics, output, y, own)

    def get_fine_tuning_trainer(self, work: LocalTrainingConfig) -> Trainer:
        """Return the cached trainer that fine-tunes the model on each client before evaluation, with its own seed."""
        if self._fine_tuning is None or self._fine_tuning[0] != work:
            seed = rng.derive_rng_key(self._seed, "evaluate.personal") >> 65  # A scenario's seed also has 63 bits.
            cached = replace(work, caches_features=True, kernel="native" if self._kernel == "native" else "torch")
            cached = replace(cached, text_plan=self._text_plan)
            # Frozen weights may be random, so the module needs the run's seed.
            trainer = Trainer(self._config, cached, self.data, self._seed, str(self._device), self._loss)
            self._fine_tuning = work, trainer.with_training_settings(work, seed)
        return self._fine_tuning[1]

    def _evaluate_test_batches(
        self, chunks: range, params: Parameters, further: Sequence[TaskMetric] = ()
    ) -> EvaluationChunkResults:
        """Evaluate a model on some test batches.

        For each batch, return the summed loss, the total weight of its examples, and the measurements of the metrics
        and the `further` ones. If the loss couples its examples, the outputs take the place of the first two.
        """
        metrics = (*self.metrics, *further)
        parts = []
        measured = []
        waiting: list[Tensor] = []
        # `zip` would keep the previous outputs alive.
        firsts = (number * self.batch_size for number in chunks)
        with self._load_model_for_evaluation(params) as is_independent:
            if self._token_scorer is not None:
                scores = [self._token_scorer.score(self.metrics, *self._get_test_batch(number)) for number in chunks]
                return EvaluationChunkResults(scores, is_independent())
            for output, y, is_large in self._run_test_batches(chunks):
                if self._loss.couples_examples:
                    parts.append(output.to(torch.float32, copy=True))
                else:
                    counted = self._loss.compute_example_weights(y).double()
                    total = (self._loss.compute_per_example(output, y).double() * counted).sum()
                    parts.append(torch.stack([total, counted.sum()]))
                if self._is_measured_on_host(y):
                    # A model may return a view of a tensor that it writes again.
                    waiting += output.clone(), y
                else:
                    measured.append(self._measure(metrics, output, y, self._test_conversion, next(firsts)))
                del output  # Free large logits before the next batch is computed.
                if is_large:  # The small results can fragment the heap, which then grows with the test set.
                    release_freed_memory()
            downloaded = download_tensors([*parts, *waiting])
            for output, y in zip(downloaded[len(parts) :: 2], downloaded[len(parts) + 1 :: 2], strict=True):
                measured.append(self._measure(metrics, output, y, self._test_conversion, next(firsts)))
            convert = Tensor.numpy if self._loss.couples_examples else Tensor.tolist
            results = zip(map(convert, downloaded[: len(parts)]), measured, strict=True)
            return EvaluationChunkResults([*results], is_independent())

    def _is_measured_on_host(self, y: Tensor) -> bool:
        """Whether batches are measured at the end. A metric would wait for each one, but a user's expects the GPU."""
        if not y.is_cuda or not all(map(is_built_in, self.metrics)):
            return False
        width = prod(y.shape[1:]) * max(1, self._scorer.targets.num_classes)
        return len(self._test) * width <= MAX_DOWNLOADED_OUTPUTS

    def _run_test_batches(self, chunks: range) -> Iterator[tuple[Tensor, Tensor, bool]]:
        """Yield `_run_test_batch` of each batch. The native library runs many in a row, which spares the caches."""
        forward = self._forward
        size = self.batch_size
        test = self._test
        needs_no_copy = isinstance(test.x, np.ndarray) and test.x.dtype == np.float32 and test.x.flags.c_contiguous
        if not (isinstance(forward, NativeForward) and needs_no_copy and chunks.step == 1) or self._from_features:
            yield from map(self._run_test_batch, chunks)
            return
        count = max(1, _JOINED_OUTPUTS // (size * forward.num_outputs))
        for first in chunks[::count]:
            rows = slice(first * size, min(first + count, chunks.stop) * size)
            outputs = forward.run_batches(as_readonly_tensor(test.x[rows], self._device), size)
            targets = torch.split(copy_to_tensor(test.y[rows], self._device), size)
            for output, y in zip(outputs, targets, strict=True):
                yield output, y.clone(), False

    def _run_test_batch(self, number: int) -> tuple[Tensor, Tensor, bool]:
        """Return a test batch's outputs and targets, and whether large inputs were read for it."""
        if self._from_features is None:
            x, y = self._get_test_batch(number)
            return self._compute_output(x), y, x.is_cpu and x.nbytes >= LARGE_BATCH_BYTES
        rows = slice(number * self.batch_size, (number + 1) * self.batch_size)
        sizes = [0]

        def read() -> Tensor:
            x = copy_to_tensor(self._test.x[rows], self._device)
            sizes.append(x.nbytes)
            return x

        output = self._from_features.run(number, read)
        return output, copy_to_tensor(self._test.y[rows], self._device), sizes[-1] >= LARGE_BATCH_BYTES

    def _get_test_batch(self, number: int) -> tuple[Tensor, Tensor]:
        """Return a copy of one test batch. The batch is cached on the GPU for later evaluations if memory allows."""
        if number not in self._cached_batches:
            rows = slice(number * self._test_batch_size, (number + 1) * self._test_batch_size)
            x = self._test.x[rows]
            y = self._test.y[rows]
            read = as_readonly_tensor if isinstance(self._forward, NativeForward) else copy_to_tensor
            batch = read(x, self._device), copy_to_tensor(y, self._device)
            if not self.array_device.has_free_memory(0):  # The batch is already allocated.
                return batch
            self._cached_batches[number] = batch
        features, targets = self._cached_batches[number]
        return features.clone(), targets.clone()  # A custom model may modify its input.

    @contextmanager
    def _load_model_for_evaluation(self, params: Parameters) -> Iterator[Callable[[], bool]]:
        """Load a model, and yield a function that says whether it has drawn no numbers and changed no buffer since."""
        with self._evaluating():
            flat = as_readonly_tensor(self.array_device.move_array_or_reuse_copy("model", params), self._device)
            *parts, buffers = torch.split(flat, [*self.layout.sizes, len(flat) - self.layout.size])
            values = [part.view(shape) for part, shape in zip(parts, self.layout.shapes, strict=True)]
            self._load_model(list_trainable_parameters(self._module), values, buffers)

            def is_unchanged() -> bool:
                if not self._is_split:  # Nobody asks, and a GPU would have to answer.
                    return True
                if self._is_custom and random_generators.has_used_randomness_since_seeding(self._key, self._device):
                    return False
                return self._module_buffers is None or not self._module_buffers.find_changed_buffers(buffers)

            yield is_unchanged

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        with (
            torch.no_grad(),
            random_generators.restoring_generators(self._device) if self._is_custom else nullcontext(),
        ):
            yield

    def _load_model(self, weights: Sequence[Tensor], values: Sequence[Tensor], buffers: Tensor) -> None:
        # The first access tries the module, which must still have its initial values.
        cached = self._cached_forward
        if self._is_custom:
            random_generators.seed_global_generators(self._key, self._device)
        if self._module_buffers is not None:
            self._module_buffers.load(buffers)
        if weights:
            torch_private.foreach_copy_(list(weights), list(values))
        self._from_features = cached if cached is not None and cached.backbone.prepare() else None


def evaluate_by_class(
    evaluator: Evaluator, params: Parameters, run: EvaluationRunner | None = None
) -> tuple[dict[str, float], Vector | None]:
    """Return the result of `evaluate`, and from the same pass the `ClassCounts` (3, classes) if there are classes."""
    counter = evaluator._class_counts
    if counter is None:
        return evaluator.evaluate(params, run), None
    counts: list[Vector] = []

    def run_and_count(job: Callable[..., EvaluationChunkResults], count: int) -> list[Any]:
        batches = (run or evaluator.run)(partial(job, further=[counter]), count)
        counts[:] = [measured[-1][0] for _, measured in batches]
        return batches

    results = evaluator.evaluate(params, run_and_count)
    return results, reduce(np.add, counts) if counts else None


def _predict_classes(logits: Tensor) -> Ids:
    # Over few classes, NumPy is ten times as fast.
    if logits.is_cpu and logits.dtype == torch.float32:
        return np.asarray(logits.detach().numpy().argmax(-1))
    return np.asarray(logits.argmax(dim=-1).cpu())


def convert_to_reported_metric_names(results: Mapping[str, float]) -> dict[str, float]:
    """Rename the results of an evaluation to the metric names that a run reports.

    >>> convert_to_reported_metric_names({"loss": 0.5, "r2": 0.9, "distance": 2.0})
    {'test_loss': 0.5, 'test_r2': 0.9, 'distance': 2.0}
    """
    return {name if name == "distance" else f"test_{name}": float(value) for name, value in results.items()}


class QuadraticObjective:
    """The global objective of a quadratic problem, and its exact optimum.

    It is the sum over the clients of weight * curvature / 2 * ||params - center||^2.
    """

    def __init__(self, data: QuadraticData, weights: Vector) -> None:
        self.data = data
        self._centers = data.centers
        self._coefficients: Vector = weights * data.curvature
        self.optimum: Vector = self._coefficients @ self._centers / self._coefficients.sum()

    def evaluate(self, params: Parameters) -> dict[str, float]:
        """Return the value of the quadratic objective at `params` as `loss`, and the `distance` to its optimum."""
        w = params.astype(np.float64)
        squares = ((w - self._centers) ** 2).sum(axis=1)
        return {"loss": float(0.5 * self._coefficients @ squares), "distance": float(np.linalg.norm(w - self.optimum))}
