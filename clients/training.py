"""Run the clients' local training: build the model, and train groups of clients with a kernel."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from fedsim.clients import batches
from fedsim.clients.augment import check_image_shape
from fedsim.clients.custom.flat_vector_module import FlatVectorModule
from fedsim.clients.custom.kernel import CustomTrainingFactory, CustomTrainingInputs, UserTrainingCodeKernel
from fedsim.clients.device_arrays import view_tensor_as_array
from fedsim.clients.fisher_by_layer import compute_fisher_by_layer
from fedsim.clients.gpu import get_gpu_memory_bytes
from fedsim.clients.kernels import Kernel, LaneResult
from fedsim.clients.kernels.data_loading import (
    ExampleSource,
    copy_to_tensor,
    create_example_source,
    may_apply_random_transforms,
)
from fedsim.clients.kernels.factory import KernelFactory
from fedsim.clients.kernels.graphs.kernel import GraphKernel
from fedsim.clients.kernels.kernel_selection import (
    LANE_BYTES,
    KernelChoice,
    count_clients_fitting_in_memory,
    has_convolutions,
)
from fedsim.clients.kernels.lanes.batching import ClientsToLanesSplitter
from fedsim.clients.kernels.lanes.kernel import LaneKernel
from fedsim.clients.kernels.quadratic import QuadraticKernel
from fedsim.clients.kernels.step_hooks.models import compute_features
from fedsim.clients.lane_orders import LaneOrder, TrainedLanes
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.core import (
    CapacityError,
    ClientData,
    ClientSetup,
    Layout,
    LocalTrainingConfig,
    ScenarioError,
    TargetSpec,
    rng,
)
from fedsim.core.aggregation_requests import Vector
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.group_lengths import count_by_group
from fedsim.core.model_input_fields import find_input_fields
from fedsim.core.parameter_roles import ParameterRoles
from fedsim.data import QuadraticData
from fedsim.models import Model
from fedsim.models.modules import random_generators
from fedsim.models.modules.buffers import ModuleBuffers, evaluation_mode
from fedsim.models.modules.building import build_model, build_parameter_layout, flatten_module_to_vector
from fedsim.models.modules.fisher_information import compute_fisher_information
from fedsim.models.modules.flops import Flops, count_flops, estimate_pretrained_flops
from fedsim.models.modules.frozen_weight_hash import compute_frozen_weights_sha256
from fedsim.models.modules.gradient_checkpointing import enable_gradient_checkpointing
from fedsim.models.modules.input_output_hooks import pass_on_whole_output
from fedsim.models.modules.shared_frozen_weights import share_frozen_parameters
from fedsim.models.modules.tied_weights import move_module_to_device
from fedsim.models.modules.trial_run import trial_run
from fedsim.models.modules.weight_files import load_client_weights
from fedsim.optimizers import create_optimizer
from fedsim.privacy.clipping import clip_update_norms
from fedsim.system.memory_limit import describe_allocation_error, is_allocation_error
from fedsim.task import Loss, choose_default_loss
from fedsim.task.class_options import read_class_options
from fedsim.task.default_loss import adapt_loss
from fedsim.task.outputs import get_outputs
from fedsim.task.whole_output import takes_whole_output

_GROUP_BYTES = 1 << 22
"""If clients train one at a time, the total size of the updates that are collected before they are summed."""
_GPU_PARTS = 16
_GPU_VECTORS_PER_CLIENT = 4
"""On a GPU, that group takes one part of the memory. A client has its update, a stored vector, and their copies."""


def check_update_clipping(bound: float | None, layout: Layout) -> None:
    """Raise ScenarioError if `client.clip_update` is set, but clients would send buffers, which are not clipped."""
    if bound is not None and layout.buffers.num_writable_elements and not layout.buffers.local:
        raise ScenarioError(
            "client.clip_update: the model's buffers would be sent to the server unclipped; set model.buffers: frozen"
        )


class Trainer:
    """Runs the clients' local training, and returns their updates.

    An update depends only on the seed, the round, the client and the starting model. To ensure this, creating a trainer
    limits PyTorch to one thread and Intel MKL to one instruction set in this process.

    Models are passed as flat vectors: the trainable parameters, followed by the buffers.

    Parameters
    ----------
    config : the scenario's `model` section.
    work : the scenario's `client` section.
    loss : the training loss. By default, it is chosen from the type of the targets.
    custom_work : the user's own training code. Without it, clients train with the configured optimizer.

    Raises
    ------
    ScenarioError : the model does not fit the data.
    """

    def __init__(
        self,
        config: Model,
        work: LocalTrainingConfig,
        data: ClientData,
        seed: int,
        device: str = "cpu",
        loss: Loss | None = None,
        custom_work: CustomTrainingFactory | None = None,
    ) -> None:
        if (config.training_kernel_name == "quadratic") != isinstance(data, QuadraticData):
            raise ScenarioError(
                "model.name: the model `point` and `dataset: quadratic` work only together; set both or neither"
            )
        check_image_shape(work.augment, data.input_shape)
        self.machine_fingerprint = set_reproducible_numerics(device)
        self._config = config
        self.work = work
        self._data = data
        self._seed = seed
        self._device = torch.device(device)
        self._counts = data.num_examples
        targets = TargetSpec.from_data(data)
        self._loss = choose_default_loss(targets) if loss is None else loss
        if read_class_options(self._loss):
            self._loss = adapt_loss(self._loss, targets)
        self._outputs = self._loss.count_output_units(targets)
        self._tokens = targets.has_integer_inputs
        self.module = module = self.create_module()
        self.layout: Layout = build_parameter_layout(module, config.buffer_mode)
        self.segments = ParameterRoles(self.layout)
        """Which tensors of the model are shared, private or frozen. Without personalization, all are shared."""
        self.personal_state_size = 0
        """The number of entries that a personalization method stores for each client."""
        check_update_clipping(work.clip_update, self.layout)
        self._initial_values = (
            flatten_module_to_vector(module, config.buffer_mode) if config.uses_module_initialization else None
        )
        self.frozen_sha256 = compute_frozen_weights_sha256(module, self.layout) if config.is_custom_module else None
        """The hash of the tensors that a custom module holds but does not train; None if there are none."""
        self.frozen_factors = config.read_frozen_factors(module)
        """The factors of adapted weights that never train, by name."""
        # Custom training may write into frozen parameters, which must not reach the other modules of this process.
        base = (
            share_frozen_parameters(module, self._device)
            if custom_work is None
            else share_frozen_parameters(module, writable=True)
        )
        if config.is_custom_module or self._loss.is_custom or custom_work is not None:
            move_module_to_device(module, self._device)
        if work.gradient_checkpointing:
            enable_gradient_checkpointing(module)
        elif self._device.type == "cuda":
            config.avoid_gpu_waits(module)
        self._loaded: FlatVectorModule | None = None
        self._module_buffers: ModuleBuffers | None = None
        if config.is_custom_module or custom_work is not None:
            self._loaded = FlatVectorModule(
                module,
                self.layout,
                config.buffer_mode,
                self._device,
                self._loss,
                is_exposed=custom_work is not None,
                shared_frozen=base,
            )
            self._module_buffers = self._loaded.module_buffers if any(True for _ in module.buffers()) else None
        self._factory = factory = KernelFactory(
            config, work, data, seed, self._device, module, self.layout, self._loss, self._module_buffers
        )
        if custom_work is not None and self._loaded is not None:
            self.kernel_choice = factory.choose_custom(custom_work.describe())
            runner = factory.create_hook_runner(data, work, self._device)
            self._kernel: Kernel = UserTrainingCodeKernel(custom_work.open(self._loaded, data, work, seed), runner)
        else:
            self.kernel_choice = factory.choose()
            self._kernel = factory.build(self.kernel_choice, data, work)
        self.features = factory.features
        """The features of a frozen backbone, if clients train on them."""
        self.library_problem = factory.library_problem
        """Why this process lacks the native library, if only that keeps it from training."""
        budget = _GROUP_BYTES
        if self._device.type == "cuda":
            # The groups decide how the sums round, so they are the same for any number of hosts or slots.
            vectors = _GPU_VECTORS_PER_CLIENT + create_optimizer(work).num_state_vectors
            budget = min(LANE_BYTES["cuda"], get_gpu_memory_bytes() // _GPU_PARTS) // vectors
        fitting = count_clients_fitting_in_memory(budget, 4 * (self.layout.size + self.layout.buffers.read_only))
        self.clients_per_call = fitting if self.kernel_choice.is_sequential else self.kernel_choice.lane_size
        plain = self._module_buffers is None and not config.find_paused_tensors(self.layout, 1)
        self.lane_splitter = (
            ClientsToLanesSplitter(self._kernel, self.clients_per_call, work.clip_update) if plain else None
        )
        """Splits clients into groups (lanes) that can be batched with the clients of other nodes.

        It is None if the model has buffers or tensors that pause in some rounds. Only `train_lanes` handles these.
        """

    def create_module(self, *numbers: int) -> torch.nn.Module:
        """Build a new `nn.Module`. `numbers` are mixed into the seed, so that gossip clients can start differently."""
        shape = self._data.input_shape
        fields = find_input_fields(self._data)
        module = build_model(
            self._config, shape, self._outputs, self._seed, *numbers, tokens=self._tokens, fields=fields
        )
        set_reproducible_numerics(str(self._device))  # A constructor may have set `cudnn.benchmark` or `allow_tf32`.
        return pass_on_whole_output(module) if takes_whole_output(self._loss) else module

    def create_client_setup(self) -> ClientSetup:
        """Return what client hooks know about the run."""
        outputs = get_outputs(self._loss, TargetSpec.from_data(self._data))
        return ClientSetup(
            self.layout, self._seed, self._data, self.create_initial_model, self.find_feature_shape, outputs
        )

    def find_feature_shape(self, layer: str | None) -> tuple[int, ...]:
        """Return the shape of one example's features. Raise ValueError if the model has none."""
        x = self._read_two_inputs(self.module)
        with random_generators.restoring_generators(self._device):
            return tuple(compute_features(self.module, x, layer).shape[1:])

    def _read_two_inputs(self, module: torch.nn.Module) -> torch.Tensor:
        rows = self._data.rows(np.array([self._counts.argmax()]), np.zeros((1, 2), np.int64))
        return torch.tensor(rows.x[0], device=next(module.parameters()).device)

    @property
    def kernel(self) -> Kernel:
        """The implementation of local training that this trainer has chosen for the model."""
        return self._kernel

    def with_training_settings(self, work: LocalTrainingConfig, seed: int) -> Trainer:
        """Return a trainer that shares this one's module, but has other training settings and another batch seed."""
        assert not isinstance(self._kernel, UserTrainingCodeKernel), "custom training takes its own steps"
        other = copy(self)
        other.work = work
        other._seed = seed
        other.lane_splitter = None
        other._kernel = replace(self._factory, seed=seed).build(self.kernel_choice, self._data, work)
        return other

    def describe(self) -> str:
        """Return how clients train, in one line for the log and the summary."""
        choice = self.kernel_choice
        if isinstance(kernel := self._kernel, GraphKernel):
            choice = replace(choice, lane_size=len(kernel.slots) or kernel.max_slots)
            if kernel.obstacle is not None:
                choice = KernelChoice("sequential", 1, f"no graphs, because {kernel.obstacle}")
        clients = "one client" if choice.lane_size == 1 else f"up to {choice.lane_size} clients"
        return f"{choice.kernel}, trains {clients} at a time on {self._device} ({choice.reason})"

    def create_initial_model(self, *numbers: int) -> Parameters:
        """Return the initial model as a flat vector. `numbers` are those of `create_module`."""
        if numbers and numbers[0] < len(self._client_models_from_file):
            return self._client_models_from_file[numbers[0]].copy()
        initial = None if self._initial_values is None else self._initial_values[: self.layout.size]
        drawn = self._config.create_initial_parameters(self.layout, self._seed, *numbers, module_values=initial)
        if self._initial_values is None:
            assert drawn is not None, "a model that keeps no values of its own has an initializer"
            return drawn
        buffers = self._initial_values[self.layout.size :]
        # A module that initializes itself is built again for each gossip client, so that they start differently.
        if drawn is None and numbers and self._config.initial_weights_source is None:
            drawn = flatten_module_to_vector(self.create_module(*numbers), self._config.buffer_mode)[: self.layout.size]
        return self._initial_values.copy() if drawn is None else np.concatenate([drawn, buffers])

    @cached_property
    def _client_models_from_file(self) -> list[Parameters]:
        if (weights := self._config.initial_weights_source) is None:
            return []
        modules = load_client_weights(self.create_module(), weights, len(self._counts))
        return [flatten_module_to_vector(module, self._config.buffer_mode) for module in modules]

    def build_full_model(self, params: Parameters) -> Parameters:
        """Expand the server's flat model with the layers that personalization keeps on the clients, if any."""
        return params

    def build_client_models(self, params: Parameters, clients: Ids) -> tuple[Parameters, npt.NDArray[np.bool_]]:
        """Return each client's model with its private layers, and a mask of the clients with personalization state.

        `params` is the server's model, or one row per client.
        """
        models = np.broadcast_to(params, (len(clients), self.layout.num_param_and_buffer_elements))
        return models, np.zeros(len(clients), bool)

    def personalize(self, models: Parameters, clients: Ids, round: int, states: Mapping[int, bytes]) -> Parameters:
        """Return each client's model after the `personalize` method of the user's training code, if it has one."""
        if isinstance(self._kernel, UserTrainingCodeKernel):
            return self._kernel.personalize(models, clients, round, states)
        return models

    @property
    def personal_tensor_names(self) -> tuple[str, ...]:
        """The names of the tensors in which a client's personalized model can differ from the server's model."""
        buffers = self.segments.full_layout.buffers
        if self.work.work.personalizes:  # Custom work may change any of them.
            return self.segments.full_layout.names + buffers.writable_names
        return buffers.writable_names if buffers.local else ()

    def split_into_named_tensors(self, rows: Parameters, names: Sequence[str]) -> dict[str, npt.NDArray[Any]]:
        """Split one flat vector per client into the model tensors called `names`, each with a leading client axis.

        A tensor that the module holds under several names is returned under each of them.
        """
        layout = self.segments.full_layout
        first = 0
        arrays = {}
        tensors: dict[str, torch.Tensor] = dict(self.module.named_parameters(remove_duplicate=False))
        tensors |= self.module.named_buffers(remove_duplicate=False)
        for name in names:
            part = torch.from_numpy(rows[:, first : first + tensors[name].numel()])
            first += part.shape[1]
            if name in layout.buffers.names and self._module_buffers is not None:
                part = self._module_buffers.decode(layout.buffers.names.index(name), part)
            values = (part.float() if part.dtype == torch.bfloat16 else part).reshape(-1, *tensors[name].shape)
            arrays[id(tensors[name])] = values.numpy()
        return {name: arrays[id(tensor)] for name, tensor in tensors.items() if id(tensor) in arrays}

    def to_state_dict(self, params: Parameters) -> dict[str, npt.NDArray[Any]]:
        """Convert a flat model to a `state_dict` of arrays. `model.save` decides whether it has frozen tensors."""
        if self._loaded is None:  # A built-in model has no other tensors.
            return dict(self.layout.split_into_views(params))
        self._loaded.load(params)
        return self._loaded.copy_state_dict(frozen=self._config.saves_frozen_tensors)

    @property
    def flops_per_example(self) -> float:
        """The FLOPs of the forward pass for one example."""
        return self.flops.forward

    @property
    def training_flops_per_example(self) -> float:
        """The FLOPs of the forward and the backward pass for one example, once its features are cached."""
        flops = self.flops if self.features is None else self.features.backbone.head_flops
        return flops.forward + flops.backward

    @cached_property
    def flops(self) -> Flops:
        """The operations for one example. They decide where work runs, and never affect a result."""
        config = self._config
        data = self._data
        if config.training_kernel_name == "sequential":
            fields = find_input_fields(data)
            shape = data.input_shape if fields is None else fields.fields[0].shape
            forward = estimate_pretrained_flops(self.module, shape[0] if len(shape) == 1 else None)
            return Flops(forward, 2 * forward)
        guess = Flops(2.0 * self.layout.size, 4.0 * self.layout.size)
        if config.training_kernel_name == "quadratic":
            return guess
        module = self.module if config.is_custom_module else self.create_module()
        # Custom training may call the module in a way of its own, or bring its own data.
        with suppress(Exception), trial_run(module, self._device):
            counted = count_flops(module, self._read_two_inputs(module))
            return counted if counted.forward else guess
        return guess

    def get_learning_rate(self, round: int) -> float:
        """Return the learning rate of a round's first local step."""
        return self.work.get_lr(round)

    def compute_full_gradients(self, params: Parameters, clients: Ids, round: int) -> npt.NDArray[np.float32]:
        """Return each client's gradient over all its examples. `round` seeds random draws, such as dropout masks."""
        return np.concatenate([-lane.deltas for lane in self._full_batch_trainer.train_lanes(params, clients, round)])

    def compute_losses(self, params: Parameters, clients: Ids, batch_round: int | None = None) -> Vector:
        """Return each client's mean loss in eval mode, over all its examples or a batch drawn for `batch_round`."""
        if not self._config.is_custom_module:  # Built-in models behave the same in train and eval mode.
            trainer = self._full_batch_trainer if batch_round is None else self._one_batch_trainer
            # Copy, because the next lane overwrites this lane's arrays.
            return np.concatenate(
                [np.array(lane.losses) for lane in trainer.train_lanes(params, clients, batch_round or 1)]
            )
        assert self._loaded is not None, "a custom module is always loaded"
        self._loaded.load(params)
        module = self._loaded.module
        losses = np.zeros(len(clients))
        with torch.no_grad(), random_generators.restoring_generators(self._device), evaluation_mode([module]):
            for row in np.flatnonzero(self._counts[clients]):
                positions = np.arange(self._counts[clients[row]])
                if batch_round is not None:
                    generator = rng.create_generator(self._seed, "loss batch", batch_round, int(clients[row]))
                    positions = generator.permutation(positions)[: self.work.batch_size]
                x, y = self._read_examples(clients[row], positions)
                random_generators.seed_global_generators(rng.derive_rng_key(self._seed, "draws"), self._device)
                losses[row] = self._loss.compute_batch_mean(module(x), y)
        return losses

    @cached_property
    def _examples(self) -> ExampleSource:
        return create_example_source(self._data, self._device)

    def _read_examples(self, client: int, positions: Ids) -> tuple[torch.Tensor, torch.Tensor]:
        x, y = self._examples.gather_examples(np.array([client]), positions[None])
        return x[0], y[0]

    @cached_property
    def _full_batch_trainer(self) -> Trainer:
        """Takes one full-batch step with learning rate 1, so that a client's update is its negative gradient."""
        examples = max(1, int(self._counts.max(initial=1)))
        decay = self.work.weight_decay
        work = LocalTrainingConfig(local_epochs=1, batch_size=examples, lr=1.0, weight_decay=decay)
        if self.work.memory_saving_option is not None:  # All examples at once would not fit.
            size = self.work.batch_size
            recompute = self.work.gradient_checkpointing
            work = replace(work, batch_size=size, accumulate=-(-examples // size), gradient_checkpointing=recompute)
        return self._create_plain_trainer(work)

    @cached_property
    def _one_batch_trainer(self) -> Trainer:
        return self._create_plain_trainer(LocalTrainingConfig(local_steps=1, batch_size=self.work.batch_size, lr=1.0))

    def _create_plain_trainer(self, work: LocalTrainingConfig) -> Trainer:
        is_untuned = self._device.type == "cpu" and self.kernel_choice.kernel in ("sequential", "vmap")
        if is_untuned and has_convolutions(self.module):
            # The convolutions must round as they do in training.
            work = replace(work, lane=1)
        work = replace(work, text_plan=self.kernel_choice.text)
        work = replace(work, kernel="torch" if self.kernel_choice.native is None else "native")
        if self._device.type == "cuda":  # these lanes must fit into the host's share of the GPU too
            work = replace(work, lane_bytes=self.work.lane_bytes)
        # The exact objective has no gradient noise.
        data = replace(self._data, noise=0.0) if isinstance(self._data, QuadraticData) else self._data
        return Trainer(self._config, work, data, self._seed, str(self._device), self._loss)

    @cached_property
    def _fisher_module(self) -> torch.nn.Module:
        module = self.create_module().eval()
        share_frozen_parameters(module, self._device)
        return module.to(self._device)

    def compute_fisher(
        self, params: Parameters, deltas: Parameters, clients: Ids, personal: Parameters | None = None
    ) -> npt.NDArray[np.float32]:
        """Return the diagonal Fisher information of each client's examples at its trained model, `params + delta`.

        Under personalization, `personal` holds the clients' new personal states.
        """
        if isinstance(self._data, QuadraticData):
            return np.repeat(self._data.curvature[clients, None], self.layout.size, axis=1).astype(np.float32)
        fisher = np.zeros(deltas.shape, np.float32, like=deltas)
        for row in np.flatnonzero(self._counts[clients]):
            x, _ = self._read_examples(clients[row], np.arange(self._counts[clients[row]]))
            local = copy_to_tensor(params[: self.layout.size] + deltas[row], self._device)
            parts = torch.split(local, list(self.layout.sizes))
            shapes = zip(self.layout.names, parts, self.layout.shapes, strict=True)
            weights = {name: part.view(shape) for name, part, shape in shapes}
            # User code might mix a batch's examples.
            is_built_in = not (self._config.is_custom_module or self._loss.is_custom)
            total = compute_fisher_by_layer(self._fisher_module, self._loss, weights, x) if is_built_in else None
            if total is None:
                total = compute_fisher_information(self._fisher_module, self._loss, weights, x)
            fisher[row] = view_tensor_as_array((total / len(x)).float())
        return fisher

    def compute_effective_step_size(self, round: int, steps: Ids) -> Vector:
        """Return, for each client, how far its `steps` local steps would move a parameter whose gradient is always 1.

        Without momentum, this is the sum of the learning rates. Momentum makes it larger, because each gradient also
        contributes to later steps.
        """
        work = self.work
        if not (work.has_per_step_lr or work.momentum):
            return steps * np.float64(work.get_lr(round))
        # ways[k] is the distance after k steps.
        distances = [0.0]
        velocity = 0.0
        for step in range(1, int(steps.max(initial=0)) + 1):
            velocity = work.momentum * velocity + 1.0
            moved = 1.0 + work.momentum * velocity if work.nesterov else velocity
            distances.append(distances[-1] + work.get_lr(round, step) * moved)
        step_sizes: Vector = np.array(distances)[steps]
        return step_sizes

    @property
    def can_batch_clients_across_rounds(self) -> bool:
        """Whether asynchronous clients that received the model in different rounds can train in one batch."""
        work = self.work
        kernel = self._kernel
        can_batch = isinstance(kernel, LaneKernel) or self.kernel_choice.is_small
        plain = can_batch and not work.augment and not may_apply_random_transforms(self._examples)
        return work.has_constant_lr and (plain or isinstance(kernel, QuadraticKernel))

    def predict_examples_per_client(self, clients: Ids) -> npt.NDArray[np.int64]:
        """Return the number of examples that each client will process in a round, to estimate its training time."""
        return count_by_group(batches.count_processed_examples, self.work, self._counts[clients], clients)

    def train_lanes(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        *,
        build_adjustments: Callable[[Ids], TrainingAdjustments] | None = None,
        custom_inputs: CustomTrainingInputs | None = None,
        trained_lanes: TrainedLanes | None = None,
    ) -> Iterator[LaneResult]:
        """Train clients in groups (lanes), and yield the result of each group in order of client ID.

        Each update is the trained model minus `params`, clipped to the norm `client.clip_update` if that option is set.
        Use or copy a result before you read the next one, which may overwrite its arrays.

        Parameters
        ----------
        params : the flat starting model of all clients, or one row per client.
        clients : the client IDs, in ascending order.
        optimizer_state : the clients' optimizer states from earlier rounds, one row per client.
        build_adjustments : returns the strategy's changes to local training, such as a drift correction, for some
            clients.
        custom_inputs : the stored states and server vectors that custom training code receives.
        trained_lanes : results of `train_order` from other hosts. Each is removed when it is used.

        Raises
        ------
        CapacityError : a group of clients does not fit in memory.
        """
        for first in range(0, len(clients), self.clients_per_call):
            lane = slice(first, first + self.clients_per_call)
            common = params if params.ndim == 1 else params[lane]
            state = None if optimizer_state is None else optimizer_state[lane]
            order = self.build_lane_order(common, clients[lane], round, state, build_adjustments, custom_inputs)
            result = trained_lanes.pop(order.key, None) if trained_lanes else None
            if result is None:
                result = self.train_order(order)
            if order.adjustments.start is not None and not order.adjustments.delta_from_start:
                # Add in place. `+=` would also assign to the field, which is frozen.
                result.deltas.__iadd__(order.adjustments.start - common[..., : self.layout.size])
            if self.work.clip_update is not None:
                clip_update_norms(result.deltas, self.work.clip_update)
            yield result

    def build_lane_order(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None,
        build_adjustments: Callable[[Ids], TrainingAdjustments] | None,
        custom_inputs: CustomTrainingInputs | None,
    ) -> LaneOrder:
        """Return what is needed to train one lane. The arguments are those of `train_lanes`."""
        adjustments = NO_ADJUSTMENTS if build_adjustments is None else build_adjustments(clients)
        starts = params
        if adjustments.start is not None:
            starts = self._join_parameters_and_buffers(adjustments.start, params[..., self.layout.size :])
        if adjustments.buffers is not None:
            starts = self._join_parameters_and_buffers(starts, adjustments.buffers)
        return LaneOrder(starts, clients, round, optimizer_state, adjustments, custom_inputs)

    def train_order(self, order: LaneOrder) -> LaneResult:
        """Like `train`, but raise CapacityError if the lane does not fit in memory."""
        try:
            return self.train(
                order.params, order.clients, order.round, order.optimizer_state, order.adjustments, order.custom_inputs
            )
        except torch.OutOfMemoryError as error:
            lane_size = min(self.kernel_choice.lane_size, len(order.clients))
            raise CapacityError(self._describe_out_of_memory(lane_size)) from error
        except (MemoryError, RuntimeError) as error:
            if is_allocation_error(error):  # This is not the client's fault, so `on_client_error` does not apply.
                raise CapacityError(describe_allocation_error()) from error
            raise

    def _join_parameters_and_buffers(self, starts: Parameters, buffers: npt.NDArray[np.float32]) -> Parameters:
        """Return one flat model per client. One of the two arguments may be a single vector for all clients."""
        params = starts[..., : self.layout.size]
        count = len(params) if params.ndim > 1 else len(buffers)
        parts = (params, self.layout.size), (buffers, buffers.shape[-1])
        return np.concatenate([np.broadcast_to(part, (count, width)) for part, width in parts], axis=1)

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
        custom_inputs: CustomTrainingInputs | None = None,
    ) -> LaneResult:
        """Train one lane, and return its updates before clipping. `params` is as in `train_lanes`."""
        if paused := self._config.find_paused_tensors(self.layout, round):
            adjustments = replace(adjustments, frozen=adjustments.frozen | paused)
        if isinstance(self._kernel, UserTrainingCodeKernel):
            return self._kernel.train(params, clients, round, optimizer_state, adjustments, custom_inputs)
        if self._module_buffers is None or self.kernel_choice.updates_buffers:
            return self._kernel.train(params, clients, round, optimizer_state, adjustments)
        rows = np.broadcast_to(params[..., self.layout.size :], (len(clients), self._module_buffers.size))
        # Constant buffers are the same for all clients.
        self._module_buffers.load(copy_to_tensor(rows[0], self._device))
        result = self._kernel.train(params[..., : self.layout.size], clients, round, optimizer_state, adjustments)
        return replace(result, buffers=rows)

    def _describe_out_of_memory(self, lane: int) -> str:
        if lane == 1:
            return f"out of memory on {self._device} with a single client: reduce client.batch_size or the model's size"
        return (
            f"out of memory on {self._device} while training {lane} clients at once: set `lane: {max(1, lane // 2)}` "
            "(or less) in the `client` section of the scenario"
        )
