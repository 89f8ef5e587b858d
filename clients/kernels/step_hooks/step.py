"""One local step of one client, passed through the step hooks: the batch, then the loss, then the gradient.

`Step` implements `fedsim.core.training_step.TrainingStep`. Each hook gets its own copy. Inside `torch.func.vmap`, the
step's row is a tensor. Whatever needs a particular client then raises an error, and the clients run one at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.data_loading import as_readonly_tensor
from fedsim.clients.kernels.stacked_parameters import make_gradients_writable
from fedsim.clients.kernels.step_hooks.checks import HookMethod, is_finite
from fedsim.clients.kernels.step_hooks.clipped_gradients import (
    Layer,
    find_plain_layers,
    split_into_chunks,
    sum_clipped_by_layer,
    sum_clipped_rows,
)
from fedsim.clients.kernels.step_hooks.lane import LaneInputs, Positions
from fedsim.clients.kernels.step_hooks.models import (
    ForwardPass,
    FunctionalModel,
    LibraryModel,
    ModuleModel,
    StepModel,
    split_into_named_tensors,
)
from fedsim.core import Layout, ScenarioError, rng
from fedsim.plugins.errors import PluginNonFiniteError
from fedsim.task.pytorch_losses import WEIGHTED_MEAN_COUPLES, has_weighted_mean
from fedsim.task.whole_output import has_whole_output

Reports = dict[str, Tensor]


class NotBatchableError(Exception):
    """A hook needs something that exists only for a single client."""


@dataclass
class Step:
    """One client's local step. `TrainingStep` describes what hooks use.

    Attributes
    ----------
    row : the client's position in the lane.
    get_model : returns the client's model, which may have to be loaded first.
    reports : the sums that hooks have reported in this pass.
    method : the hook that holds this copy.
    losses : the task's loss, if a hook's own pass has computed it.
    """

    lane: LaneInputs
    row: int | Tensor
    number: int
    lr: float
    x: Tensor
    y: Tensor
    known_positions: Positions | None
    get_model: Callable[[], StepModel]
    reports: Reports = field(default_factory=dict)
    method: HookMethod | None = None
    prediction: ForwardPass | None = None
    is_vmapped: bool = False
    losses: list[Tensor] = field(default_factory=list)
    task_loss: Tensor | None = None
    known_is_last: bool | None = None

    def copy_with(self, **changes: Any) -> Step:
        """Like `dataclasses.replace`, which is too slow for several calls in every step."""
        step = object.__new__(type(self))
        step.__dict__ = vars(self) | changes
        return step

    def run_batch_hooks(self, methods: list[HookMethod]) -> None:
        """Replace the batch by what the hooks make of it."""
        runner = self.lane.runner
        for method in methods:
            step = self.copy_with(method=method)
            returned = method.call(step, self.x, self.y)
            # DP-SGD only selects examples, and a check of their values would wait for a GPU.
            if not (method.is_built_in and method.hook.replaces_gradient):
                returned = method.check_batch(
                    returned,
                    self.x,
                    self.y,
                    runner.targets,
                    must_be_finite=not runner.work.tolerates_nonfinite,
                )
            self.x, self.y = returned
            self.known_positions = step.known_positions

    def compute_gradient(self, methods: list[HookMethod]) -> tuple[Tensor, Tensor]:
        """Return the task's loss, and the gradient of the adjusted loss after the gradient hooks `methods`."""
        if methods and self.lane.replaces_gradient:
            return self._compute_replaced_gradient(methods)
        loss, gradient = self._differentiate_batch()
        return loss, self._run_gradient_hooks(methods, gradient, loss)

    def compute_gradient_tensors(self) -> tuple[Tensor, list[Tensor]]:
        """Like `compute_gradient` with all hooks, but return one gradient for each parameter tensor."""
        model = self.get_model()
        runner = self.lane.runner
        hooks = self.lane.gradient_hooks
        if hooks or runner.work.accumulate > 1 or not self.x.shape[0] or not isinstance(model, ModuleModel):
            loss, flat = self.compute_gradient(hooks)
            # A hook may return a tensor that it needs again, and the optimizer overwrites the gradients.
            return loss, list(split_into_named_tensors(runner.layout, flat.clone() if hooks else flat).values())
        gradients, (loss, _, reports) = model.differentiate_tensors(self._compute_objective)
        self._finish_pass(loss, gradients, reports)
        gradients = [gradient.contiguous() for gradient in gradients]
        return loss, make_gradients_writable(gradients) if runner.is_custom else gradients

    def _compute_replaced_gradient(self, methods: list[HookMethod]) -> tuple[Tensor, Tensor]:
        step = self.copy_with(losses=[])
        model = self.get_model()
        zeros = torch.zeros_like(model.read_params().detach())
        gradient = step._run_gradient_hooks(methods, zeros, None)
        # What loss hooks report describes the whole batch.
        if self.lane.loss_hooks and (self.lane.report_shapes or not step.losses):
            return self._differentiate_batch()[0], gradient
        if step.losses or not len(self.x):
            return (*step.losses, zeros.new_zeros(()))[0], gradient
        with torch.no_grad():
            return self.compute_loss(model.predict(self.x).output, self.y), gradient

    def _run_gradient_hooks(self, methods: list[HookMethod], gradient: Tensor, loss: Tensor | None) -> Tensor:
        for method in methods:
            given = self._zero_fixed_entries(gradient)
            returned = method.call(self.copy_with(method=method), given)
            gradient = method.check_tensor("the gradient", returned, given.shape, given.device).detach().to(given.dtype)
            if self._checks_values(method) and self._may_be_invalid([gradient]):
                method.check_finite("a gradient", gradient, loss)
        return gradient

    def _differentiate_batch(self) -> tuple[Tensor, Tensor]:
        model = self.get_model()
        work = self.lane.runner.work
        size = self.x.shape[0]
        if not size:
            params = model.read_params().detach()
            return params.new_zeros(()), torch.zeros_like(params)
        if work.accumulate == 1 or size <= work.batch_size:
            return self._differentiate(model)
        shares = self._compute_example_shares()
        loss = gradient = shares.new_zeros(())
        for first in range(0, size, work.batch_size):
            part = slice(first, first + work.batch_size)
            part_loss, part_gradient = self._select(part)._differentiate(model)
            loss = loss + shares[part].sum() * part_loss
            gradient = gradient + shares[part].sum() * part_gradient
        return loss, gradient

    def _compute_example_shares(self) -> Tensor:
        # As in `accumulate_gradients`, an example has its share of the unmasked targets.
        weights = self.lane.runner.loss.compute_example_weights(self.y)
        return weights / weights.sum().clamp(min=torch.finfo(weights.dtype).tiny)

    def _select(self, part: slice) -> Step:
        positions = None if self.known_positions is None else self.known_positions[part]
        return self.copy_with(x=self.x[part], y=self.y[part], known_positions=positions)

    def _differentiate(self, model: StepModel) -> tuple[Tensor, Tensor]:
        if not self.lane.loss_hooks and isinstance(model, LibraryModel):
            found = model.differentiate_task(self.x, self.y)
            if found is not None:
                return found
        gradient, (loss, adjusted, reports) = model.differentiate(self._compute_objective)
        self._finish_pass(loss, [gradient], reports)
        # Inside vmap, NaN in the adjusted loss must reach the caller, which then loops to find the hook at fault.
        return loss + 0.0 * adjusted if self.is_vmapped else loss, gradient

    def _finish_pass(self, loss: Tensor, gradients: list[Tensor], reports: Reports) -> None:
        for name, value in reports.items():
            add_report(self.reports, name, value)
        if self._checks_values(*self.lane.loss_hooks) and self._may_be_invalid(gradients) and is_finite(loss):
            raise self.lane.loss_hooks[-1].reject("returned a loss whose gradient is not finite", PluginNonFiniteError)

    def _compute_objective(self, model: StepModel) -> tuple[Tensor, tuple[Tensor, Tensor, Reports]]:
        prediction = model.predict(self.x)
        loss = task_loss = self.compute_loss(prediction.output, self.y)
        reports: Reports = {}
        for method in self.lane.loss_hooks:
            step = self.copy_with(method=method, prediction=prediction, reports=reports, get_model=lambda: model)
            step.task_loss = task_loss
            returned = method.check_tensor("the loss", method.call(step, loss), (), loss.device)
            if not returned.requires_grad:
                raise method.reject("returned a loss without a gradient; remove `detach()`, `item()` or `no_grad()`")
            if self._checks_values(method) and self._may_be_invalid([returned]):
                method.check_finite("a loss", returned, loss)
            loss = returned
        return loss, (task_loss.detach(), loss.detach(), reports)

    def _checks_values(self, *methods: HookMethod) -> bool:
        if not self.lane.runs_user_code or self.is_vmapped or self.lane.runner.work.tolerates_nonfinite:
            return False
        # A check waits for a GPU. If a built-in hook diverges, the check of the update reports it.
        return not all(method.is_built_in for method in methods)

    def _may_be_invalid(self, tensors: Sequence[Tensor]) -> bool:
        return not all(map(is_finite, tensors))

    def _zero_fixed_entries(self, gradient: Tensor) -> Tensor:
        fixed = self.lane.fixed_entries
        return gradient if fixed is None else gradient.masked_fill(self._take_row(fixed), 0.0)

    def _take_row(self, table: Tensor) -> Tensor:
        return (
            self.lane.get_row(table, self.row)
            if isinstance(self.row, int)
            else table.index_select(0, self.row[None])[0]
        )

    def _get_single_row(self) -> int:
        if not isinstance(self.row, int):
            raise NotBatchableError
        return self.row

    @property
    def _method(self) -> HookMethod:
        assert self.method is not None, "only a hook reads the step"
        return self.method

    def _list_earlier(self, methods: list[HookMethod]) -> list[HookMethod]:
        return methods[: methods.index(self._method)] if self._method in methods else methods

    def _complete(self, params: Any) -> Tensor:
        """Return flat parameters of the whole model, given these or the shared ones."""
        layout = self.lane.runner.layout
        shared = self.lane.shared_indices
        device = self.x.device
        flat = params if type(params) is Tensor and params.device == device else torch.as_tensor(params, device=device)
        if shared is not None and flat.shape == shared.shape:
            return self.start.index_copy(0, shared, flat.to(self.start.dtype))
        if flat.shape != (layout.size,):
            raise ValueError(f"the parameters must have shape ({layout.size},), got {tuple(flat.shape)}")
        return flat

    def _name_features(self, prediction: ForwardPass) -> ForwardPass:
        layer = getattr(self._method.hook, "feature_layer", None)
        return prediction if layer is None else replace(prediction, feature_layer=layer)

    def _get_prediction(self) -> ForwardPass:
        if self.prediction is None:
            raise ValueError("the step's output exists only in adjust_loss; call step.forward_at(step.params) here")
        return self._name_features(self.prediction)

    # The rest is the interface `TrainingStep`.

    @property
    def client(self) -> int:
        return int(self.lane.clients[self._get_single_row()])

    @property
    def num_examples(self) -> int:
        return int(self.lane.runner.data.num_examples[self.client])

    @property
    def label_counts(self) -> Tensor:
        return self._take_row(self.lane.label_counts)

    @property
    def round(self) -> int:
        rounds = self.lane.rounds
        return rounds if isinstance(rounds, int) else int(rounds[self._get_single_row()])

    @property
    def is_last(self) -> bool:
        if self.known_is_last is None:
            # The clients inside vmap differ in this, or a user's loop takes the steps.
            self._get_single_row()
            raise ValueError("step.is_last is unknown, because client.work decides when training ends")
        return self.known_is_last

    @property
    def batch_size(self) -> int:
        return self.lane.runner.work.examples_per_step

    @property
    def positions(self) -> Positions:
        if self.known_positions is None or len(self.known_positions) != len(self.x):
            raise ValueError("the positions of this batch are unknown; choose examples with step.select_examples")
        return self.known_positions

    @property
    def params(self) -> Tensor:
        params = self.get_model().read_params()
        return params.detach() if self.prediction is None else params

    @property
    def start(self) -> Tensor:
        return self._take_row(self.lane.starts)

    @property
    def global_params(self) -> Tensor:
        params = self.lane.to_tensor(self._method.inputs.params)
        return params if params.ndim == 1 else self._take_row(params)

    @property
    def stored(self) -> Mapping[str, Tensor]:
        return LazyTensors(self._method.inputs.stored, lambda rows: self._take_row(self.lane.to_tensor(rows)))

    @property
    def has_stored(self) -> Tensor:
        return self._take_row(self.lane.to_tensor(self._method.inputs.has_stored))

    @property
    def shared(self) -> Mapping[str, Tensor]:
        return LazyTensors(self._method.inputs.shared, self.lane.to_tensor)

    @property
    def per_client(self) -> Mapping[str, Tensor]:
        return LazyTensors(self._method.inputs.per_client, lambda rows: self._take_row(self.lane.to_tensor(rows)))

    @property
    def output(self) -> Tensor:
        return self._get_prediction().output

    @property
    def features(self) -> Tensor:
        return self._get_prediction().features

    @property
    def example_losses(self) -> Tensor:
        return self.compute_example_losses(self.output, self.y)

    def compute_example_losses(self, output: Tensor, y: Tensor) -> Tensor:
        return self.lane.runner.loss.compute_per_example(output, y)

    def compute_loss(self, output: Tensor, y: Tensor) -> Tensor:
        return self.lane.runner.loss.compute_batch_mean(output, y)

    def replace_output(self, loss: Tensor, output: Tensor) -> Tensor:
        if has_whole_output(self.output):
            cause = "takes the model's whole output, but a method such as fedlc or fedrs replaces only its logits"
            raise ScenarioError(f"task.loss: {cause}; adjust the logits in your loss, and remove that method")
        new = self.compute_loss(output, self.y)
        assert self.task_loss is not None, "only adjust_loss has an output"
        return new if loss is self.task_loss else loss - self.task_loss + new

    def to_logits(self, output: Tensor) -> Tensor:
        logits: Tensor = self.lane.runner.outputs.to_logits(output)
        return logits

    def from_logits(self, logits: Tensor) -> Tensor:
        output: Tensor = self.lane.runner.outputs.from_logits(logits)
        return output

    def complete(self, shared: Tensor, own: Tensor) -> Tensor:
        indices = self.lane.shared_indices
        return shared.to(own.dtype) if indices is None else own.index_copy(0, indices, shared.to(own.dtype))

    def split(self, vector: Tensor) -> dict[str, Tensor]:
        layout = self.lane.runner.layout
        roles = self.lane.roles
        if roles is not None and vector.shape[-1] == roles.shared.size:
            layout = roles.shared
        return split_into_named_tensors(layout, vector)

    def forward(self, x: Tensor) -> ForwardPass:
        return self._name_features(self.get_model().predict(x))

    def forward_at(self, params: Tensor, x: Tensor | None = None, buffers: Tensor | None = None) -> ForwardPass:
        named = {} if buffers is None else self._split_buffers(buffers)
        prediction = self.get_model().predict_frozen(self._complete(params), self.x if x is None else x, named)
        return self._name_features(prediction)

    def _split_buffers(self, vector: Tensor) -> dict[str, Tensor]:
        layout = self._method.inputs.setup.layout.buffers
        names = layout.writable_names
        return split_into_named_tensors(Layout(names, layout.shapes[: len(names)]), vector)

    def gradient(self, params: Tensor | None = None, batch: tuple[Tensor, Tensor] | None = None) -> Tensor:
        self._reject_in_loss_hook("gradient")
        methods = self._list_earlier(self.lane.gradient_hooks) if self._method.name == "adjust_gradient" else []
        with self.get_model().at(None if params is None else self._complete(params)) as model:
            step = self.copy_with(reports={}, get_model=lambda: model)
            if batch is not None:
                step = step.copy_with(x=batch[0], y=batch[1], known_positions=None)
            return self._zero_fixed_entries(step.compute_gradient(methods)[1])

    def per_example_gradients(self) -> Tensor:
        self._reject_in_loss_hook("per_example_gradients")
        self._reject_weighted_mean("per_example_gradients")
        # For all clients of a lane at once, they would not fit in memory.
        self._get_single_row()
        if not len(self.x):
            return self.params.new_zeros((0, len(self.params)))
        with self.get_model().at(None) as alone:
            return self._differentiate_examples(alone)[1]

    def sum_clipped_gradients(self, bound: float) -> Tensor:
        self._reject_in_loss_hook("sum_clipped_gradients")
        self._reject_weighted_mean("sum_clipped_gradients")
        self._get_single_row()
        if not len(self.x):
            return torch.zeros_like(self.params)
        model = self.get_model()
        if isinstance(model, LibraryModel) and (found := model.sum_clipped_gradients(self.x, self.y, bound)):
            self.losses.append(found[0])
            return found[1]
        total = self._sum_clipped_by_layer(bound)
        return self._sum_clipped_by_example(bound) if total is None else total

    def _sum_clipped_by_layer(self, bound: float) -> Tensor | None:
        lane = self.lane
        model = self.get_model()
        is_plain = not lane.loss_hooks and not lane.has_fixed_entries and isinstance(model, ModuleModel)
        # User code might mix a batch's examples, so only built-in models take the single pass.
        is_built_in = not lane.runner.is_custom and lane.runner.can_vmap
        if not is_plain or not is_built_in or not (layers := find_plain_layers(lane.runner.module)):
            return None

        def compute_losses(chunk: Step) -> Tensor:
            return self.compute_example_losses(model.predict(chunk.x).output, chunk.y)

        total = layers[0].weight.new_zeros(lane.runner.layout.size)
        losses = []
        for chunk in self._split_batch(layers):
            chunk_losses = sum_clipped_by_layer(layers, partial(compute_losses, chunk), bound, total)
            if chunk_losses is None:
                return None
            losses.append(chunk_losses)
        self.losses.append(torch.cat(losses).mean())
        return total

    def _sum_clipped_by_example(self, bound: float) -> Tensor:
        runner = self.lane.runner
        total = torch.zeros_like(self.params)
        losses = []
        # One block serves all chunks, so that they do not repeat each other's dropout masks.
        with self.get_model().at(None) as alone:
            for chunk in self._split_batch([]):
                chunk_losses, rows = chunk._differentiate_examples(alone)
                total += sum_clipped_rows(rows, bound)
                losses.append(chunk_losses)
                del rows
        # Buffers follow the data only in a pass over the whole batch, which then also gives the loss.
        if not runner.layout.buffers.num_writable_elements:
            self.losses.append((torch.cat(losses) * self._compute_example_shares()).sum())
        return total

    def _split_batch(self, layers: list[Layer]) -> list[Step]:
        parts = split_into_chunks(len(self.x), layers, self.lane.runner.layout.size, self.x.device)
        return [self._select(part) for part in parts]

    def _differentiate_examples(self, alone: StepModel) -> tuple[Tensor, Tensor]:
        """Return each example's loss and gradient."""
        runner = self.lane.runner
        result = None
        if runner.can_vmap and len(self.x) > 1:
            model = FunctionalModel(runner.module, runner.recorder, runner.layout, self.params, is_vmapped=True)
            result = self.lane.try_vmap("examples", partial(self._differentiate_example, model), self.x, self.y)
        # Only the loop can name the hook that has returned NaN.
        must_be_finite = self._checks_values(*self.lane.loss_hooks)
        if result is None or (must_be_finite and self._may_be_invalid([result[1]])):
            step = self.copy_with(reports={})
            pairs = [step._select(slice(k, k + 1))._differentiate(alone) for k in range(len(self.x))]
            result = [torch.stack(tensors) for tensors in zip(*pairs, strict=True)]
        return result[0], self._zero_fixed_entries(result[1])

    def _differentiate_example(self, model: StepModel, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        step = self.copy_with(x=x[None], y=y[None], known_positions=None, reports={}, is_vmapped=True)
        return step._differentiate(model)

    def _reject_weighted_mean(self, name: str) -> None:
        if has_weighted_mean(self.lane.runner.loss):
            raise ValueError(f"step.{name} needs independent examples, but {WEIGHTED_MEAN_COUPLES}")

    def _reject_in_loss_hook(self, name: str) -> None:
        if self.prediction is not None:
            raise ValueError(f"step.{name} differentiates the loss, so call it in adjust_gradient, not in adjust_loss")

    def read_examples(self, positions: Any) -> tuple[Tensor, Tensor]:
        step = self._read_batch(positions)
        return step.x, step.y

    def select_examples(self, positions: Any) -> tuple[Tensor, Tensor]:
        step = self._read_batch(positions)
        self.known_positions = step.known_positions
        return step.x, step.y

    def _read_batch(self, positions: Any) -> Step:
        count = self.num_examples
        chosen = np.asarray(positions.cpu() if isinstance(positions, Tensor) else positions)
        are_integers = chosen.ndim == 1 and (chosen.dtype.kind in "iu" or not len(chosen))
        if not are_integers or ((chosen < 0) | (chosen >= count)).any():
            raise ValueError(f"the positions must be a list of integers from 0 to {count - 1}, got {chosen}")
        chosen = chosen.astype(np.int64)
        x = self.x[:0]
        y = self.y[:0]
        if len(chosen):
            x, y = self.lane.runner.read_examples(self.client, chosen, self.round, self.number)
        step = self.copy_with(x=x.to(self.x), y=y.to(self.y), known_positions=chosen, reports={}, prediction=None)
        step.run_batch_hooks(self._list_earlier(self.lane.batch_hooks))
        return step

    def normalize(self, x: Tensor) -> Tensor:
        mean, std = (getattr(self.lane.runner.data, name, None) for name in ("mean", "std"))
        return x if mean is None or std is None else (x - self.lane.to_tensor(mean)) / self.lane.to_tensor(std)

    def generator(self, purpose: str = "", *, per_step: bool = True, per_round: bool = True) -> np.random.Generator:
        # Hooks of one class are told apart by their order, so that adding another class changes no draws.
        hook = self._method.hook
        name = f"step hook {type(hook).__name__} {self.lane.count_earlier_of_class(self._method)} {purpose}"
        if not per_round:
            return rng.create_generator(self._method.inputs.setup.seed, name, self.client)
        return rng.create_generator(self.lane.runner.seed, name, self.client, self.round, self.number * per_step)

    def draw_normal(self, size: int, purpose: str = "") -> Tensor:
        generator = self.generator(purpose)
        device = self.x.device
        if device.type == "cpu":
            return as_readonly_tensor(generator.standard_normal(size, np.float32), device)
        seeded = torch.Generator(device).manual_seed(int(generator.integers(2**63)))
        return torch.randn(size, generator=seeded, dtype=torch.float32, device=device)

    def report(self, name: str, value: Any) -> None:
        tensor = torch.as_tensor(value, device=self.x.device).detach().to(torch.float64, copy=True)
        is_checked = not self.is_vmapped and not self.lane.runner.work.tolerates_nonfinite
        if is_checked and self._may_be_invalid([tensor]) and is_finite(self.params):
            raise self._method.reject(f"reported {name!r} with NaN or infinity", PluginNonFiniteError)
        if self.lane.report_shapes.setdefault(name, tensor.shape) != tensor.shape:
            shapes = f"{tuple(self.lane.report_shapes[name])} and {tuple(tensor.shape)}"
            raise ValueError(f"the report {name!r} must keep its shape, but has had the shapes {shapes}")
        add_report(self.reports, name, tensor)


def add_report(reports: Reports, name: str, value: Tensor) -> None:
    """Add a value to the sum called `name`."""
    reports[name] = reports[name] + value if name in reports else value


class LazyTensors(Mapping[str, Tensor]):
    """Converts the arrays that a hook reads, and no others."""

    def __init__(self, arrays: Mapping[str, Any], convert: Callable[[Any], Tensor]) -> None:
        self._arrays = arrays
        self._convert = convert

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._arrays:
            raise KeyError(f"there is no array {name!r}; the names are: {', '.join(self._arrays) or 'none'}")
        return self._convert(self._arrays[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._arrays)

    def __len__(self) -> int:
        return len(self._arrays)
