"""What the step hooks of a lane read: the trainer's model and data, and the clients' arrays as tensors."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.device_arrays import get_gpu_tensor
from fedsim.clients.kernels.data_loading import ExampleSource, create_example_source, load_client_examples
from fedsim.clients.kernels.step_hooks.checks import HookMethod, PersonalizedHook, find_hook_methods, is_interruption
from fedsim.clients.kernels.step_hooks.models import ALIGNMENT, LayerRecorder
from fedsim.core import ClientData, Layout, LocalTrainingConfig
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.data import TargetSpec
from fedsim.core.outputs import Outputs
from fedsim.models.modules import torch_private
from fedsim.models.modules.quiet_vmap import quiet_vmap
from fedsim.plugins.randomness import get_random_generator_states
from fedsim.task import Loss
from fedsim.task.outputs import get_outputs

Positions = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class StepHookRunner:
    """What step hooks need of a trainer. Nothing is prepared until a lane has hooks.

    Attributes
    ----------
    seed : the seed of the batches, which differs between the phases of a personalization method.
    is_custom : whether the module or the loss is user code.
    can_vmap : whether `torch.func` can call the module.
    unused : the indices of the tensors on which the task's loss does not depend.
    """

    module: nn.Module
    loss: Loss
    layout: Layout
    data: ClientData
    work: LocalTrainingConfig
    seed: int
    device: torch.device
    is_custom: bool = False
    can_vmap: bool = False
    unused: frozenset[int] = frozenset()

    @cached_property
    def targets(self) -> TargetSpec:
        """What the data's targets are."""
        return TargetSpec.from_data(self.data)

    @cached_property
    def outputs(self) -> Outputs:
        """What the module's outputs stand for."""
        return get_outputs(self.loss, self.targets)

    @cached_property
    def recorder(self) -> LayerRecorder:
        """Records the features of the module's forward passes."""
        return LayerRecorder(self.module)

    @cached_property
    def source(self) -> ExampleSource:
        """The clients' examples."""
        return create_example_source(self.data, self.device)

    def read_examples(self, client: int, positions: Positions, round: int, number: int) -> tuple[Tensor, Tensor]:
        """Return a client's examples, augmented as in the local step `number`."""
        augment = TrainingImageAugmenter(self.work.augment, self.seed, round) if self.work.augment else None
        return load_client_examples(self.source, client, positions, round, number - 1, augment)


class LaneInputs:
    """The step hooks of one lane in one round, with their inputs as tensors."""

    def __init__(
        self,
        runner: StepHookRunner,
        adjustments: TrainingAdjustments,
        params: Parameters | Tensor,
        clients: Ids,
        round: int,
    ) -> None:
        self.runner = runner
        self.clients = clients
        self.adjustments = adjustments
        self._params = params
        self.rounds = adjustments.get_rounds_for_rng_seed(round)
        self.batch_hooks = find_hook_methods(adjustments.step_hooks, "adjust_batch")
        self.loss_hooks = find_hook_methods(adjustments.step_hooks, "adjust_loss")
        self.gradient_hooks = find_hook_methods(adjustments.step_hooks, "adjust_gradient")
        self.changes_gradients = bool(self.loss_hooks or self.gradient_hooks)
        self.replaces_gradient = bool(self.gradient_hooks and self.gradient_hooks[0].hook.replaces_gradient)
        """Whether the batch's gradient is skipped. Per-example gradients take its place, for one client at a time."""
        methods = self.batch_hooks + self.loss_hooks + self.gradient_hooks
        self.has_users_hooks = not all(method.is_built_in for method in methods)
        self.runs_user_code = runner.is_custom or self.has_users_hooks
        """Only user code needs seeded global generators, and checks of its results."""
        first = adjustments.step_hooks[0][0]
        self.roles = first.roles if isinstance(first, PersonalizedHook) else None
        self.feature_layers = [
            name for one in methods if (name := getattr(one.hook, "feature_layer", None)) is not None
        ]
        self.has_fixed_entries = adjustments.mask is not None or bool(adjustments.frozen)
        self.report_shapes: dict[str, torch.Size] = {}
        self._tensors: dict[int, tuple[Any, Tensor]] = {}
        self._rows: dict[int, tuple[Tensor, tuple[Tensor, ...]]] = {}
        self._unbatchable: set[str] = set()

    def try_vmap(self, over: str, function: Callable[..., Any], *arguments: Tensor) -> Any:
        """Return `vmap(function)(*arguments)`, or None if the hooks do not allow it in this lane.

        The outcome is not kept for later lanes, because a resumed run must make the same choices.
        """
        if over in self._unbatchable:
            return None
        states = get_random_generator_states()
        try:
            result = quiet_vmap(function)(*arguments)
        except Exception as error:
            if is_interruption(error):
                raise
            # A true error is raised again when the caller loops.
            result = None
        # A draw from NumPy or Python would be the same for all rows.
        if result is None or states != get_random_generator_states():
            self._unbatchable.add(over)
            return None
        return result

    def count_earlier_of_class(self, method: HookMethod) -> int:
        """Return how many hooks of the same class come before this one."""
        earlier = (hook for hook, _ in self.adjustments.step_hooks[: method.index])
        return sum(type(h.hook if isinstance(h, PersonalizedHook) else h) is type(method.hook) for h in earlier)

    def to_tensor(self, array: Any) -> Tensor:
        """Return a copy of an array on the training device. Each array is copied once."""
        if id(array) not in self._tensors:
            self._tensors[id(array)] = array, self._copy_to_device(array)
        return self._tensors[id(array)][1]

    def get_row(self, table: Tensor, row: int) -> Tensor:
        """Return a client's row of one of the lane's tensors. Indexing takes as long as a hook's own operations."""
        if id(table) not in self._rows:
            # What `torch.func` creates must not outlive its call.
            if torch_private.is_inside_func_transform():
                return table[row]
            self._rows[id(table)] = table, table.unbind()
        return self._rows[id(table)][1][row]

    def holds(self, tensor: Tensor) -> bool:
        """Whether a tensor is a part of the lane's inputs, which stay the same in all steps."""
        address = tensor.untyped_storage().data_ptr()
        inputs = [self.starts, *(own for _, own in self._tensors.values())]
        return any(own.untyped_storage().data_ptr() == address for own in inputs) and tensor.is_contiguous()

    def _copy_to_device(self, array: Any) -> Tensor:
        tensor = array if isinstance(array, Tensor) else get_gpu_tensor(array)
        if tensor is None and self._holds_models(array):
            # Each row is aligned like a new tensor, so that a model can use it as its weights without a copy.
            width = array.shape[1]
            rows = torch.empty((len(array), width + -width % (ALIGNMENT // 4)))[:, :width]
            return rows.copy_(torch.from_numpy(np.require(array, requirements="W")))
        source = torch.from_numpy(np.require(array, requirements=["C", "W"])) if tensor is None else tensor
        return source.to(self.runner.device, copy=True)

    def _holds_models(self, array: Any) -> bool:
        is_table = np.shape(array) == (len(self.clients), self.runner.layout.size) and array.dtype == np.float32
        return is_table and self.runner.device.type == "cpu"

    @cached_property
    def starts(self) -> Tensor:
        """(C, d) the parameters before the first step."""
        return self._copy_to_device(self._params[..., : self.runner.layout.size]).expand(len(self.clients), -1)

    @cached_property
    def label_counts(self) -> Tensor:
        """(C, classes) the number of examples of each class."""
        return self._copy_to_device(self.runner.data.label_counts(self.clients))

    @cached_property
    def shared_indices(self) -> Tensor | None:
        """The positions of the shared parameters in the whole model, or None if all are shared."""
        if self.roles is None or self.roles.is_fully_shared:
            return None
        return self._copy_to_device(self.roles.extract_params_by_role(np.arange(self.runner.layout.size), "shared"))

    @cached_property
    def fixed_entries(self) -> Tensor | None:
        """(C, d) which parameters do not train, or None if all do."""
        mask = self.adjustments.mask
        frozen = self.adjustments.frozen
        layout = self.runner.layout
        if not self.has_fixed_entries:
            return None
        fixed = self._copy_to_device(np.repeat([k in frozen for k in range(len(layout.sizes))], layout.sizes))
        return (fixed if mask is None else fixed | ~self._copy_to_device(mask)).expand(len(self.clients), -1)
