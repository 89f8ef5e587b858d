"""Run and train the scenario's model on the server, for `ServerContext`. Nothing is built until it is used."""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from fedsim.clients.custom.flat_vector_module import FlatVectorModule
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels.data_loading import copy_to_tensor
from fedsim.clients.training import Trainer
from fedsim.core import ClientData, Examples, LocalTrainingConfig, TargetSpec, rng
from fedsim.core.contracts import Parameters
from fedsim.core.data import get_input_dtype
from fedsim.core.outputs import Outputs
from fedsim.data import Partitioned
from fedsim.data.label_scale import Conversion, LabelScale, get_label_scale
from fedsim.models import Model
from fedsim.models.modules.input_output_hooks import keep_requested_outputs, keeping_all_outputs
from fedsim.models.modules.trial_run import trial_run
from fedsim.task import LearningTask
from fedsim.task.outputs import get_outputs


class _AnyDataEvaluator(Evaluator):
    may_cache_features = False

    def with_test_set(self, test: Examples, conversion: Conversion | None) -> Evaluator:
        batch_size = self.batch_size
        other = copy(self)
        other._test = test
        other._test_conversion = conversion
        other._cached_batches = {}
        other._batch_size = batch_size
        return other

    def predict(self, params: Parameters, x: npt.NDArray[Any]) -> torch.Tensor:
        size = self.batch_size
        with self._load_model_for_evaluation(params):
            batches = (copy_to_tensor(x[first : first + size], self._device) for first in range(0, len(x), size))
            return torch.cat([self._forward(batch) for batch in batches])


class _LossOnly(dict[str, float]):
    def __missing__(self, name: str) -> float:
        raise KeyError(
            f"{name}: each client scales its own label, so only the test set and the server's examples have scores in "
            "its unit; use `loss`, or set `data.scale_scores: true`"
        )


@dataclass(eq=False)
class ServerModel:
    """The `ModelRunner` of a run.

    Attributes
    ----------
    work : the scenario's `client:` section.
    examples : the examples that the server holds, if any.
    trainer : the run's trainer, which knows the shared and the private parameters.
    batch_size : the number of examples that are evaluated at once, or None for the default.
    private_source : a full model that supplies the private tensors, or None for their initial values.
    """

    config: Model
    work: LocalTrainingConfig
    data: ClientData
    examples: Examples | None
    seed: int
    task: LearningTask | None
    trainer: Trainer
    batch_size: int | None
    private_source: Parameters | None = None
    _trainers: dict[bool, Trainer] = field(default_factory=dict)

    def get_examples(self) -> Examples:
        """Return the server's examples."""
        if self.examples is None:
            raise ValueError("the server holds no examples; give it some with `server: {examples: N}`")
        return self.examples

    def create_module(self, model: Parameters) -> torch.nn.Module:
        """Return a new module with these values."""
        module = self.trainer.create_module()
        layout = self.trainer.segments.full_layout
        loader = FlatVectorModule(module, layout, self.config.buffer_mode, torch.device("cpu"), is_exposed=False)
        loader.load(self._build_full_model(model))
        if self.config.is_custom_module and self._returns_only_logits:
            keep_requested_outputs(module)
        return module.eval()

    @cached_property
    def _returns_only_logits(self) -> bool:
        """Whether a plain call gives one tensor in both modes. Any further output is then one that the user wants."""
        module = self.trainer.create_module()
        x = self.data.rows(np.array([self.data.num_examples.argmax()]), np.zeros((1, 2), np.int64)).x[0]
        with torch.no_grad(), trial_run(module, torch.device("cpu")), keeping_all_outputs():
            outputs = []
            # A module for a custom training loop may need further arguments in training mode.
            with suppress(Exception):
                outputs.append(module(torch.tensor(x)))
            module.eval()
            outputs.append(module(torch.tensor(x)))
        return all(isinstance(output, torch.Tensor) for output in outputs)

    def read_parameters(self, module: torch.nn.Module) -> Parameters:
        """Return a module's shared parameters, including those that the caller froze."""
        tensors = dict(module.named_parameters())
        layout = self.trainer.layout
        return layout.flatten({name: tensors[name].detach().float().cpu().numpy() for name in layout.names})

    def predict(self, model: Parameters, x: npt.ArrayLike) -> torch.Tensor:
        """Return the model's outputs."""
        return self._evaluator.predict(self._build_full_model(model), self._convert_inputs(x))

    @property
    def outputs(self) -> Outputs | None:
        """What the outputs stand for, or None if the task has no loss."""
        if self.task is None or self.task.loss is None:
            return None
        return get_outputs(self.task.loss, TargetSpec.from_data(self.data))

    def score(self, model: Parameters, examples: Examples) -> dict[str, float]:
        """Return the task's loss and metrics."""
        x, y = (examples.x, examples.y) if isinstance(examples, Examples) else examples
        x = self._convert_inputs(x)
        y = np.ascontiguousarray(y, np.int64) if self.data.num_classes else np.ascontiguousarray(y, np.float32)
        if len(x) != len(y):
            raise ValueError(f"there are {len(x)} inputs and {len(y)} targets")
        scale = get_label_scale(self.data)
        conversion = None if scale is None else self._find_conversion(scale, y)
        scores = self._evaluator.with_test_set(Examples(x, y), conversion).evaluate(self._build_full_model(model))
        if scale is not None and conversion is None:
            return _LossOnly(loss=scores["loss"])
        return scores

    def _find_conversion(self, scale: LabelScale, y: npt.NDArray[Any]) -> Conversion | None:
        for known, conversion in ((self.data.test, scale.test), (self.examples, scale.server)):
            if known is not None and np.array_equal(known.y, y):
                return conversion
        return scale.build_conversion(y)

    def train(self, model: Parameters, round: int, client: int | None, settings: dict[str, Any]) -> Parameters:
        """Return the delta of one local training."""
        if client is not None and not 0 <= client < self.data.num_clients:
            raise ValueError(f"client must be between 0 and {self.data.num_clients - 1}, got {client}")
        trainer = self._get_trainer(on_server=client is None)
        if settings:
            # `epochs` and `local_steps` exclude each other.
            unset = dict.fromkeys(("epochs", "local_steps")) if {"epochs", "local_steps"} & settings.keys() else {}
            changes: dict[str, Any] = unset | settings
            trainer = trainer.with_training_settings(replace(trainer.work, **changes), self._batch_seed)
        start = self._build_full_model(model)
        result = trainer.train(start, np.array([client or 0]), round)
        delta = self.trainer.segments.full_layout.split_into_views(np.asarray(result.deltas[0]))
        return self.trainer.layout.flatten(delta)

    def _build_full_model(self, model: Parameters) -> Parameters:
        if self.private_source is None:
            return self.trainer.build_full_model(model)
        whole = self.private_source.copy()
        self.trainer.segments.insert_params_by_role(whole, "shared", model)
        return whole

    @cached_property
    def _evaluator(self) -> _AnyDataEvaluator:
        # The run's own evaluator may be busy in another thread.
        if self.task is None:
            raise ValueError("the dataset quadratic has no examples on which to run the model")
        return _AnyDataEvaluator(self.config, self.data, task=self.task, seed=self.seed, batch_size=self.batch_size)

    @property
    def _batch_seed(self) -> int:
        # A scenario's seed also has 63 bits.
        return rng.derive_rng_key(self.seed, "server training") >> 65

    def _get_trainer(self, *, on_server: bool) -> Trainer:
        if on_server not in self._trainers:
            plain = LocalTrainingConfig()
            work = replace(self.work, work=plain.work, app=None, hooks=(), clip_update=None, carry_batches=False)
            data = self._make_one_client() if on_server else self.data
            # Frozen weights may be random, so the module needs the run's seed.
            trainer = Trainer(self.config, work, data, self.seed, "cpu", None if self.task is None else self.task.loss)
            self._trainers[on_server] = trainer.with_training_settings(work, self._batch_seed)
        return self._trainers[on_server]

    def _make_one_client(self) -> Partitioned:
        examples = self.get_examples()
        assert isinstance(self.data, Partitioned), "taking the server's examples gives a Partitioned"
        return Partitioned(
            examples.x,
            examples.y,
            np.arange(len(examples)),
            np.array([0, len(examples)]),
            self.data.num_classes,
            None,
            input_fields=self.data.input_fields,
            has_masked_targets=self.data.has_masked_targets,
        )

    def _convert_inputs(self, x: npt.ArrayLike) -> npt.NDArray[Any]:
        inputs = np.ascontiguousarray(x, get_input_dtype(self.data))
        if not len(inputs):
            raise ValueError("there are no examples")
        return inputs
