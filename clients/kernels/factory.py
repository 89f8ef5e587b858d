"""Try a model, choose the kernel that trains it, and build that kernel."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import prod
from typing import Any

import numpy as np
import torch

from fedsim.clients.custom.kernel import UserTrainingCodeKernel
from fedsim.clients.kernels import Kernel
from fedsim.clients.kernels.cached_features import CachedFeaturesKernel, ClientFeatures, find_client_features
from fedsim.clients.kernels.convnets.tuned_sequential import OptimizedConvSequentialKernel
from fedsim.clients.kernels.custom_model_check import CustomModelCheckResult, check_custom_model
from fedsim.clients.kernels.data_loading import create_example_source
from fedsim.clients.kernels.fast_dropout import gains_from_fast_dropout
from fedsim.clients.kernels.graphs.kernel import MAX_SLOTS, GraphKernel
from fedsim.clients.kernels.kernel_selection import KernelChoice, choose_kernel, tune_convolutions
from fedsim.clients.kernels.lanes.dense_layers import build_mlp_stepper
from fedsim.clients.kernels.lanes.kernel import LaneKernel
from fedsim.clients.kernels.lanes.vmap import VmapTrainingStepper
from fedsim.clients.kernels.native import library, selection
from fedsim.clients.kernels.native.kernel import NativeKernel
from fedsim.clients.kernels.quadratic import QuadraticHookRunner, QuadraticKernel, QuadraticLoss
from fedsim.clients.kernels.reference_check import KernelCorrectnessCheck
from fedsim.clients.kernels.sequential import SequentialKernel
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.text.parts import TextParts
from fedsim.clients.kernels.text.planning import plan_text
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.clients.kernels.tracing.tracer import get_known_table
from fedsim.core import ClientData, Layout, LocalTrainingConfig, TargetSpec
from fedsim.core.model_input_fields import find_input_fields
from fedsim.data import QuadraticData
from fedsim.models import Model
from fedsim.models.modules import random_generators
from fedsim.models.modules.buffers import ModuleBuffers
from fedsim.models.modules.model_output_check import format_model_name
from fedsim.models.normalized_network import NormalizedNetwork
from fedsim.task import Loss
from fedsim.task.whole_output import takes_whole_output

log = logging.getLogger(__name__)

TRIAL_EXAMPLES = 4
"""The number of examples on which a custom model or loss is tested before training."""
_BUILT_IN = CustomModelCheckResult("vmap")
"""What holds without a test for a built-in model and loss."""


@dataclass
class KernelFactory:
    """Chooses and builds the kernels of one module. `choose` sets the last three fields, and must precede `build`."""

    config: Model
    work: LocalTrainingConfig
    data: ClientData
    seed: int
    device: torch.device
    module: torch.nn.Module
    layout: Layout
    loss: Loss
    module_buffers: ModuleBuffers | None
    module_check: CustomModelCheckResult | None = None
    features: ClientFeatures | None = None
    library_problem: str | None = None

    def choose_custom(self, description: str) -> KernelChoice:
        """Return the choice for a user's own training code."""
        key = "work" if self.work.app is None else "app"
        selection.refuse_if_required(self.work, f"client.{key} trains with its own code")
        return KernelChoice(UserTrainingCodeKernel.name, 1, description)

    def choose(self) -> KernelChoice:
        """Choose the kernel. A custom model or loss is first tested on a few examples."""
        choice = self._choose_for_whole_model()
        if not takes_whole_output(self.loss):
            self.features = find_client_features(
                self.config, self.module, self.data, self.work, choice, lambda: self._read_trial_batch()[0]
            )
        if self.features is None:
            return self._add_graphs(self._add_fast_dropout(self._add_text_plan(choice)))
        kernel = "sequential" if choice.tuning is None else choice.kernel
        reason = f"{prod(self.features.backbone.feature_shape)} cached features of a frozen backbone per example"
        return KernelChoice(kernel, 1, reason, choice.uses_backward, tuning=choice.tuning)

    def _add_graphs(self, choice: KernelChoice) -> KernelChoice:
        if self.device.type != "cuda" or choice.kernel != "sequential" or self.work.kernel != "graphs":
            return choice
        if choice.text is not None and choice.text.obstacle is None:
            return replace(choice, reason=f"no graphs, because the texts decide the shapes; {choice.reason}")
        return replace(choice, kernel="graphs")

    def _add_text_plan(self, choice: KernelChoice) -> KernelChoice:
        plan = plan_text(self.config, self.work, self.module, self.data, self.loss)
        if plan is None or choice.kernel != "sequential":
            return choice
        uses_backward = choice.uses_backward or plan.uses_backward
        return replace(choice, reason=plan.describe(), text=plan, uses_backward=uses_backward)

    def _add_fast_dropout(self, choice: KernelChoice) -> KernelChoice:
        runs_module = choice.kernel in ("sequential", "tuned_sequential") and choice.text is None
        may_draw = self.module_check is not None and self.module_check.kernel == "sequential"
        # A trial would cost training steps of a pretrained model.
        is_tried = self.config.training_kernel_name != "sequential"
        if not (self.device.type == "cpu" and runs_module and may_draw and is_tried):
            return choice
        x, y = self._read_trial_batch()
        size = self.work.batch_size
        if not gains_from_fast_dropout(self.module, self.loss, x, y, size, uses_backward=choice.uses_backward):
            return choice
        return replace(choice, reason=f"{choice.reason}; fast dropout", has_fast_dropout=True)

    def _choose_for_whole_model(self) -> KernelChoice:
        targets = TargetSpec.from_data(self.data)
        tokens = targets.has_integer_inputs
        config = self.config
        module = self.module
        loss = self.loss
        shape = self.data.input_shape
        sample = None
        if config.training_kernel_name == "sequential" and not loss.is_custom:
            # The tests would cost several training steps of a large model, on every host.
            self.module_check = CustomModelCheckResult("sequential", "the model is pretrained")
        elif config.is_custom_module or loss.is_custom:
            sample = self._read_trial_batch()
            outputs = loss.count_output_units(targets)
            self.module_check = check_custom_model(config, module, *sample, loss, outputs)
        device = str(self.device)
        check = self.module_check
        choice = choose_kernel(config, self.work, module, shape, device, loss, tokens=tokens, module_check=check)
        if selection.prefers_native(self.work, module, to_lanes=not choice.is_sequential):
            try:
                return self._choose_native(sample, tokens=tokens)
            except UnsupportedError as error:
                selection.refuse_if_required(self.work, f"{format_model_name(config, module)}: {error}")
                if self.device.type == "cpu" and selection.is_sequence_model(module):
                    log.info("PyTorch trains this model instead of the native kernel: %s", error)
        elif selection.may_skip_python(self.work, loss):
            with suppress(UnsupportedError):
                return self._choose_native(sample, tokens=tokens, allows_python=False)
        if self.device.type == "cpu" and not tokens and not takes_whole_output(loss):
            choice = tune_convolutions(choice, self.work, module, shape)
        if choice.kernel == "quadratic" or (sample is None and choice.is_sequential):
            return choice
        if sample is None:
            self.module.to(self.device)
            sample = self._read_trial_batch()
        if self.device.type == "cuda" and check is not None and check.is_stateful and self.work.kernel != "graphs":
            from fedsim.clients.kernels.lanes.stateful_check import choose_stateful_lanes

            choice = choose_stateful_lanes(choice, config, self.work, module, loss, *sample)
        return self._create_check(*sample).verify_kernel_or_choose_slower(choice)

    def _choose_native(
        self, sample: tuple[torch.Tensor, torch.Tensor] | None, *, tokens: bool, allows_python: bool = True
    ) -> KernelChoice:
        module = self.module
        loss = self.loss
        if self.device.type != "cpu":
            raise UnsupportedError(f"it runs on a CPU, and the device is {self.device}")
        if self.config.training_kernel_name in ("quadratic", "sequential"):
            raise UnsupportedError(f"the library has no layers for the model {self.config.name}")
        if takes_whole_output(loss):
            raise UnsupportedError("it computes only the logits, and the loss takes the whole output")
        selection.check_input_type(module, tokens=tokens)
        y = None if sample is None else sample[1]
        needs_two = bool((self.module_check or _BUILT_IN).running_stats_layers)
        shape = self.data.input_shape
        table = get_known_table(self.config, module, shape)
        plan = selection.plan_training(self.work, module, shape, loss, y, needs_two_examples=needs_two, table=table)
        needs_python = plan.program.dropouts or self.module_buffers or not plan.has_cross_entropy
        if needs_python and not allows_python:
            raise UnsupportedError("its steps need Python")
        self.library_problem = library.find_library_problem()
        if self.library_problem is not None:
            raise UnsupportedError(self.library_problem)
        is_small = not (needs_python or self.work.runs_hooks_in_turn) and selection.is_small(module)
        choice = KernelChoice(
            "native", 1, f"version {library.VERSION} of the C library", native=plan, is_small=is_small
        )
        if sample is None or isinstance(self.config, NormalizedNetwork):
            return choice
        if mismatch := self._create_check(*sample).find_mismatch_with_pytorch(choice):
            raise UnsupportedError(mismatch)
        return choice

    def _create_check(self, x: torch.Tensor, y: torch.Tensor) -> KernelCorrectnessCheck:
        is_users = self.config.is_custom_module and not isinstance(self.config, NormalizedNetwork)
        is_built_in = not (is_users or self.loss.is_custom)
        return KernelCorrectnessCheck(
            self.module, self.loss, self.module_buffers, x, y, self.seed, self.build, is_built_in
        )

    def _read_trial_batch(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a few examples of the client with the most data, on which a custom model or loss can be tested."""
        client = int(np.argmax(self.data.num_examples))
        # Repeat examples if the client has too few.
        positions = np.arange(TRIAL_EXAMPLES) % max(1, int(self.data.num_examples[client]))
        examples = create_example_source(self.data, self.device).gather_examples(np.array([client]), positions[None])
        return examples[0][0], examples[1][0]

    def build(self, choice: KernelChoice, data: ClientData, work: LocalTrainingConfig) -> Kernel:
        """Build a kernel for some data and training settings."""
        if isinstance(data, QuadraticData):
            return QuadraticKernel(data, work, self.seed, self.create_hook_runner(data, work, random_generators.CPU))
        runner = self.create_hook_runner(data, work, self.device)
        if choice.native is not None:
            return NativeKernel(choice.native, runner, self.module_buffers)
        module = self.module
        check = self.module_check or _BUILT_IN
        common = (self.layout, data, work, self.seed, self.device)
        norm_layers = check.running_stats_layers
        if choice.layers is not None:
            from fedsim.clients.kernels.lanes.stateful import StatefulLaneKernel, StatefulLaneModel, StatefulStepper

            model = StatefulLaneModel(module, self.loss, choice.layers, needs_two_examples=bool(norm_layers))
            lanes = LaneKernel(StatefulStepper(model), *common)
            sequential = self.build(KernelChoice("sequential", 1, choice.reason), data, work)
            return StatefulLaneKernel(model, lanes, sequential, self.module_buffers, choice.min_batched_clients)
        options: dict[str, Any] = {"module_buffers": self.module_buffers, "running_stats_layers": norm_layers}
        options["is_custom"] = check is not _BUILT_IN
        if choice.is_sequential:
            kind: Callable[..., SequentialKernel] = SequentialKernel
            if choice.tuning is not None:
                kind = partial(OptimizedConvSequentialKernel, choice.tuning)
            elif choice.kernel == "graphs":
                kind = partial(GraphKernel, MAX_SLOTS if work.lane == "auto" else work.lane)
            options["uses_backward"] = choice.uses_backward
            if choice.has_fast_dropout:
                options["has_fast_dropout"] = True
            if choice.text is not None and choice.text.obstacle is None:
                options["text"] = TextParts(module, find_input_fields(data), self.loss, choice.text)
            whole = kind(module, self.loss, *common, **options, hook_runner=runner)
            if self.features is None:
                return whole
            return CachedFeaturesKernel(self.features, whole, self.loss, *common, **options)
        if choice.kernel == "dense":
            return LaneKernel(check.dense_stepper or build_mlp_stepper(self.layout, self.loss), *common, runner)
        stepper = VmapTrainingStepper(
            module.to(self.device), self.loss, check.unused_parameters, choice.min_batched_clients
        )
        return LaneKernel(stepper, *common, runner)

    def create_hook_runner(self, data: ClientData, work: LocalTrainingConfig, device: torch.device) -> StepHookRunner:
        """Return what a kernel needs to run step hooks."""
        if isinstance(data, QuadraticData):
            return QuadraticHookRunner(self.module, QuadraticLoss(), self.layout, data, work, self.seed, device)
        check = self.module_check or _BUILT_IN
        return StepHookRunner(
            *(self.module, self.loss, self.layout, data, work, self.seed, device),
            is_custom=check is not _BUILT_IN,
            can_vmap=work.memory_saving_option is None and check.kernel != "sequential",
            unused=check.unused_parameters,
        )
