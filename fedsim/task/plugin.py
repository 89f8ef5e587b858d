"""Custom losses and metrics: wrap a user's function or class so that a scenario can select it under `task`.

A loss is a function `(output, y, **options)` that returns one value per example, or a class whose instances are such
functions. PyTorch's own losses may also return their mean (see `pytorch_losses`).

Integer targets are passed as class indices from 0, or unchanged if the loss has the attribute `answers = "numbers"` (or
`model_output_kind`, as in `Loss`). For token targets, the value is the mean over the example's tokens that are not
-100. A loss with the attribute `couples_examples = True` always gets one client's whole batch, or the whole test set,
and may return a scalar. A loss with `takes_whole_output = True` gets all that the model's `forward` returns, such as a
tuple, instead of its logits. `output_choice` decides what the outputs stand for.

A metric is one of these, and receives outputs and targets as `Loss.reshape_for_metrics` shapes them:

- a function that returns one value per example, whose mean is reported;
- a class with `measure(output, y)`, `add(one, other)` and `value(totals)`, like the built-in metrics;
- a torchmetrics metric, with `update` and `compute`.
"""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast, get_args

import numpy as np

from fedsim.core import FedsimError, TargetSpec
from fedsim.plugins.errors import PluginError, running_user_code
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    PluginConfig,
    PluginOption,
    build_invalid_plugin_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef
from fedsim.plugins.variable_change_detection import hash_module_variables, hash_variables
from fedsim.task.default_loss import choose_default_loss
from fedsim.task.loss import Loss, OutputKind, TokenMaskingLoss
from fedsim.task.losses.bce import Bce
from fedsim.task.metric import (
    BatchStatistics,
    MeanMetric,
    TaskMetric,
    concatenate_statistics,
    is_positive,
    to_float_arrays,
)
from fedsim.task.outputs import CARRIED, find_decided_outputs
from fedsim.task.pytorch_losses import PytorchLoss, create_pytorch_loss, find_pytorch_class_name, find_pytorch_loss
from fedsim.task.token_masking import select_unmasked_tokens, trim_target_padding
from fedsim.task.whole_output import call_with_whole_output

if TYPE_CHECKING:
    from torch import Tensor

Part = TypeVar("Part", bound=Loss | TaskMetric | None)

RESERVED_METRIC_NAMES = {"loss": "the test loss", "distance": "the distance to the optimum of a quadratic problem"}
"""The metric names that fedsim's own evaluation already uses, and that a custom metric must not overwrite."""
RENAME_ADVICE = "rename it, or give it an attribute `name`"
_DEFAULT_METRICS = {"risk": ("c_index",), "yes or no": ("accuracy",)}


def build_loss_config(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class that lets `task.loss` select a user's loss function or class."""
    call, options = _make_loss_or_metric_factory(extension_point, plugin_ref)
    output_kind = getattr(plugin_ref.target, "answers", getattr(plugin_ref.target, "model_output_kind", "any"))
    if output_kind not in get_args(OutputKind):
        raise build_invalid_plugin_error(
            extension_point,
            plugin_ref,
            f"has answers = {output_kind!r}, which is invalid; a custom loss's attribute `answers` (or "
            "`model_output_kind`) says what the model predicts, and must be one of "
            f"{', '.join(get_args(OutputKind))}",
        )

    couples_examples = getattr(plugin_ref.target, "couples_examples", False) is True
    takes_whole_output = getattr(plugin_ref.target, "takes_whole_output", False) is True
    if takes_whole_output and couples_examples:
        why = "has both `takes_whole_output` and `couples_examples`, but only the test set's logits can be joined"
        raise build_invalid_plugin_error(extension_point, plugin_ref, f"{why}; write a training loop (client.work)")
    pytorch_name = None if couples_examples else find_pytorch_class_name(plugin_ref.target)

    def create_loss(self: Any) -> Any:
        if pytorch_name is None:
            return call(self)
        return create_pytorch_loss(plugin_ref.target, pytorch_name, self.options())

    def read_pytorch_loss(self: Any) -> PytorchLoss | None:
        # The first batch reports a loss that cannot be created.
        with suppress(FedsimError):
            return self.call if pytorch_name is not None and isinstance(self.call, PytorchLoss) else None
        return None

    def read_output_kind(self: Any) -> OutputKind:
        if output_kind != "any":
            return cast("OutputKind", output_kind)
        pytorch = find_pytorch_loss(self)
        return vars(self).get("_stated_kind", "any") if pytorch is None else pytorch.output_kind

    def reduce_with_carried_facts(self: Any) -> tuple[Any, ...]:
        function, arguments = PluginConfig.__reduce__(self)
        return function, arguments, {name: vars(self)[name] for name in CARRIED if name in vars(self)}

    def call_loss(self: Any, output: Tensor, y: Tensor) -> Any:
        result = self.call(output, y)
        return result.expand(len(y)) if couples_examples and getattr(result, "shape", None) == () else result

    def compute_per_example(self: Any, output: Tensor, y: Tensor) -> Tensor:
        y = trim_target_padding(output, y)
        needs_reshape = output.shape != y.shape and output.numel() == y.numel()
        with running_user_code(str(plugin_ref.text)):
            if takes_whole_output:
                return _require_one_value_per_example(plugin_ref, call_with_whole_output(self.call, output, y), len(y))
            if needs_reshape and isinstance(plugin_ref.target, type):  # PyTorch's losses need equal shapes
                return _require_one_value_per_example(plugin_ref, call_loss(self, output.reshape(y.shape), y), len(y))
            result = call_loss(self, output, y)
            if needs_reshape and tuple(getattr(result, "shape", ())) != (len(y),):
                result = call_loss(self, output.reshape(y.shape), y)  # the first call broadcast (B, 1) against (B,)
        return _require_one_value_per_example(plugin_ref, result, len(y))

    def hash_internal_state(self: Any) -> dict[str, bytes]:
        owner = plugin_ref.target if inspect.isroutine(plugin_ref.target) else self.call
        hashes = {f"self.{name}": digest for name, digest in hash_variables(getattr(owner, "__dict__", {})).items()}
        return hashes | hash_module_variables(owner)

    methods = {
        "compute_per_example": compute_per_example,
        "call": _make_property_reporting_user_errors(create_loss, plugin_ref, "call"),
        "hash_internal_state": hash_internal_state,
        "__reduce__": reduce_with_carried_facts,
        "_pytorch_loss": property(read_pytorch_loss),
        "model_output_kind": property(read_output_kind),
        "couples_examples": couples_examples,
        "takes_whole_output": takes_whole_output,
        "default_metric_names": property(lambda self: _DEFAULT_METRICS.get(self.model_output_kind, ())),
    }
    return build_plugin_config(extension_point, plugin_ref, "kind", CustomLoss, options=options, methods=methods)


class CustomLoss(TokenMaskingLoss):
    """The base class of the configs that wrap a user's loss function, so that a scenario can train with it.

    The model gets as many output units as it would with fedsim's default loss for the dataset.
    """

    model_output_kind: ClassVar[OutputKind] = "any"
    is_custom = True

    def count_output_units(self, targets: TargetSpec) -> int:
        """Return the number of output units of a model that trains with a user's loss function.

        It is the number that fedsim's default loss for these targets would need.
        """
        if self.model_output_kind == "risk":
            return 1
        outputs = find_decided_outputs(self)
        if outputs is not None and outputs.meaning == "labels" and not targets.shape:
            return 1
        has_elements = bool(targets.shape) or find_pytorch_loss(self) is not None
        if self.model_output_kind == "yes or no" and has_elements and targets.num_classes <= 2:
            return targets.size
        return choose_default_loss(targets).count_output_units(targets)

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message if one of PyTorch's losses cannot read the targets. Other losses are trusted."""
        pytorch = find_pytorch_loss(self)
        if pytorch is not None and targets.has_masked_targets:
            advice = "use a cross-entropy, or bce without `weight`"
            return f"{pytorch.name} cannot leave out the ignored targets of these data; {advice}"
        if pytorch is not None and pytorch.output_kind == "yes or no":
            return Bce().find_target_mismatch(targets)
        return None

    @property
    def supports_fisher_information(self) -> bool:
        """Whether this is one of PyTorch's losses with the likelihood of a built-in one."""
        pytorch = find_pytorch_loss(self)
        return pytorch is not None and pytorch.find_likelihood() is not None

    def compute_fisher_scores(self, output: Tensor) -> Tensor | None:
        """Return the scores of that built-in loss."""
        pytorch = find_pytorch_loss(self)
        if pytorch is None or (likelihood := pytorch.find_likelihood()) is None:
            return None
        loss, outputs = likelihood
        return loss.compute_fisher_scores(outputs.to_logits(output.movedim(min(1, output.ndim - 1), -1)))

    def reshape_for_metrics(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Reshape a batch for the metrics: flatten token sequences, and give real-valued outputs the targets' shape."""
        if output.numel() == y.numel():
            return output.reshape(y.shape), y
        return select_unmasked_tokens(output, y) if output.ndim == y.ndim + 1 else (output, y)


def build_metric_config(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class that lets `task.metrics` select a user's metric function or class."""
    target = plugin_ref.target
    metric_class = target if isinstance(target, type) else type(target)
    higher = getattr(target, "higher_is_better", None)
    direction = None
    if higher is not None:
        direction = "higher" if higher else "lower"
    better = getattr(target, "better", direction)
    if better not in (None, "higher", "lower"):
        raise build_invalid_plugin_error(
            extension_point, plugin_ref, f"has the attribute better = {better!r}; it must be 'higher' or 'lower'"
        )
    unit = str(getattr(target, "unit", "1") or "1")
    given_name = getattr(target, "name", None)
    name = _to_snake_case(given_name if isinstance(given_name, str) and given_name else plugin_ref.name or "metric")
    if name in RESERVED_METRIC_NAMES:
        raise build_invalid_plugin_error(
            extension_point,
            plugin_ref,
            f"is called {name!r}, a name reserved for {RESERVED_METRIC_NAMES[name]}; {RENAME_ADVICE}",
        )
    if (unit == "s") != name.endswith("_s"):
        raise build_invalid_plugin_error(
            extension_point,
            plugin_ref,
            f"is called {name!r} with the unit {unit!r}, but a name must end in _s if and only if its unit is "
            f"seconds; {RENAME_ADVICE}",
        )
    meaning = getattr(target, "meaning", None) or (inspect.getdoc(target) or str(plugin_ref.text)).split("\n", 1)[0]
    methods: dict[str, Any] = {
        "better": better,
        "unit": unit,
        "meaning": str(meaning),
        "can_be_negative": True,
        "name": property(lambda self: name),
    }
    if all(callable(getattr(metric_class, name, None)) for name in ("update", "compute", "reset")):
        options, _ = read_plugin_options(extension_point, plugin_ref) if isinstance(target, type) else ((), None)
        methods |= _wrap_torchmetrics_metric(plugin_ref)
    elif all(callable(getattr(metric_class, name, None)) for name in ("measure", "value")):
        options, _ = read_plugin_options(extension_point, plugin_ref) if isinstance(target, type) else ((), None)
        methods |= _wrap_custom_metric_class(plugin_ref, metric_class)
    else:
        call, options = _make_loss_or_metric_factory(extension_point, plugin_ref)
        methods |= _wrap_per_example_metric(plugin_ref) | {
            "call": _make_property_reporting_user_errors(call, plugin_ref, "call")
        }
    return build_plugin_config(extension_point, plugin_ref, "kind", CustomMetric, options=options, methods=methods)


class CustomMetric(TaskMetric):
    """The base class of the configs that wrap a user's evaluation metric."""

    supported_output_kinds = ("classes", "yes or no", "numbers", "risk", "any")


def move_loss_or_metric_to_device(part: Part, device: str) -> Part:
    """Move the tensors of a loss or metric, such as class weights, to `device`, and return the loss or metric.

    A user's loss or metric is copied first, because the main process may still use the original on the CPU.
    """
    if not isinstance(part, CustomLoss | CustomMetric):
        return part
    moved = copy.copy(part)
    for name in ("call", "inner"):
        if hasattr(type(part), name):
            vars(moved)[name] = _copy_to_device(getattr(part, name), device)
    return moved


def _copy_to_device(user_object: Any, device: str) -> Any:
    """Return a copy of a user's object with its tensors and modules on `device`.

    An object whose tensors are all there already is returned unchanged.
    """
    import torch

    def list_tensor_attributes(owner: Any) -> list[str]:
        attributes = getattr(owner, "__dict__", {})
        return [name for name, value in attributes.items() if isinstance(value, torch.Tensor | torch.nn.Module)]

    def move_tensors(owner: Any) -> Any:
        for part in owner.to(device).modules() if isinstance(owner, torch.nn.Module) else (owner,):
            for name in list_tensor_attributes(part):
                value = vars(part)[name]
                vars(part)[name] = value.to(device) if isinstance(value, torch.Tensor) else move_tensors(value)
        return owner

    def list_tensors(owner: Any) -> Iterator[Tensor]:
        parts = [owner]
        if isinstance(owner, torch.nn.Module):
            parts = [*owner.modules()]
            yield from (*owner.parameters(), *owner.buffers())
        for value in (vars(part)[name] for part in parts for name in list_tensor_attributes(part)):
            yield from (value,) if isinstance(value, torch.Tensor) else list_tensors(value)

    target = torch.device(device).type
    if inspect.isroutine(user_object) or all(tensor.device.type == target for tensor in list_tensors(user_object)):
        return user_object
    return move_tensors(copy.deepcopy(user_object))


def _make_loss_or_metric_factory(
    extension_point: ExtensionPoint, plugin_ref: PluginRef
) -> tuple[Callable[[Any], Any], tuple[PluginOption, ...]]:
    """Validate a user's loss or metric, and return the pair (factory, options) that is needed to configure it.

    - `options` lists the arguments of the user's code that a scenario may set.
    - `factory` takes a config with values for those arguments. It returns the loss or metric as a function of the
      model's outputs and the targets.
    """
    target = plugin_ref.target
    if isinstance(target, type):
        if not any("__call__" in vars(cls) for cls in target.__mro__):
            raise build_invalid_plugin_error(extension_point, plugin_ref)
        options, _ = read_plugin_options(extension_point, plugin_ref)
        return lambda self: target(**self.options()), options
    if not callable(target):
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    try:
        names = [p.name for p in inspect.signature(target).parameters.values()][:2]
    except (ValueError, TypeError):
        names = []
    if len(names) < 2:
        raise build_invalid_plugin_error(
            extension_point, plugin_ref, "must take two arguments, the outputs and the targets of a batch"
        )
    if not inspect.isroutine(target):  # an object that can be called
        return lambda self: target, ()
    options, _ = read_plugin_options(extension_point, plugin_ref, without=names)
    return lambda self: lambda output, y: target(output, y, **self.options()), options


def _make_property_reporting_user_errors(make: Callable[[Any], Any], plugin_ref: PluginRef, name: str) -> Any:
    """Return a cached property whose value is computed by `make`, a function that runs a user's plugin code.

    If the user's code raises an exception, the error message gives the file and line where it happened.
    """

    def create_guarded(self: Any) -> Any:
        with running_user_code(str(plugin_ref.text)):
            # The main process evaluates on the CPU, and each host moves a copy to its device.
            return _copy_to_device(make(self), "cpu")

    cached = cached_property(create_guarded)
    cached.__set_name__(object, name)  # Python calls this only for properties in a class body
    return cached


def _require_one_value_per_example(plugin_ref: PluginRef, result: Any, count: int) -> Tensor:
    import torch

    if not isinstance(result, torch.Tensor) or result.shape != (count,):
        got = f"a tensor of shape {tuple(result.shape)}" if isinstance(result, torch.Tensor) else type(result).__name__
        text = f"must return one value per example, shape ({count},); got {got}"
        if getattr(result, "shape", None) == ():
            text += "; do not reduce over the batch. A loss that compares examples needs `couples_examples = True`"
        raise PluginError(f"{plugin_ref.text}: {plugin_ref.location}: {text}")
    return result


def _wrap_per_example_metric(plugin_ref: PluginRef) -> dict[str, Any]:
    def measure(self: Any, output: Tensor, y: Tensor) -> BatchStatistics:
        with running_user_code(str(plugin_ref.text)):
            result = self.call(output, y)
        values = _require_one_value_per_example(plugin_ref, result, len(y))
        return np.asarray(values.detach().double().sum().item()), np.asarray(float(len(y)))

    return {"measure": measure, "value": MeanMetric.value}


def _wrap_custom_metric_class(plugin_ref: PluginRef, metric_class: type) -> dict[str, Any]:
    """Return a dict of the wrapper methods through which fedsim calls a user's metric class.

    The user's class must define `measure`, which computes statistics of one batch, and `value`, which computes the
    final result. It may also define `add`, which merges the statistics of two batches.
    """
    inner = _make_property_reporting_user_errors(
        lambda self: plugin_ref.target(**self.options()) if isinstance(plugin_ref.target, type) else plugin_ref.target,
        plugin_ref,
        "inner",
    )

    def measure(self: Any, output: Tensor, y: Tensor) -> BatchStatistics:
        with running_user_code(str(plugin_ref.text)):
            result = self.inner.measure(output, y)
            return to_float_arrays(*(result if isinstance(result, tuple | list) else (result,)))

    def add(self: Any, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        if not callable(getattr(metric_class, "add", None)):
            return TaskMetric.add(self, one, other)
        with running_user_code(str(plugin_ref.text)):
            return tuple(np.asarray(part, np.float64) for part in self.inner.add(one, other))

    def value(self: Any, totals: BatchStatistics) -> float:
        with running_user_code(str(plugin_ref.text)):
            return float(self.inner.value(totals))

    return {"inner": inner, "measure": measure, "add": add, "value": value}


def _wrap_torchmetrics_metric(plugin_ref: PluginRef) -> dict[str, Any]:
    """Return a dict of the methods that let fedsim evaluate a model with a metric from the torchmetrics library.

    The methods collect the outputs and targets of all batches in order, and then pass them to the metric in one call.
    """

    def measure(self: Any, output: Tensor, y: Tensor) -> BatchStatistics:
        # Statistics must be arrays, so the targets' type is one too.
        float_bytes = np.full(len(y), float(y.element_size() if y.is_floating_point() else 0))
        return output.detach().cpu().double().numpy(), y.detach().cpu().double().numpy(), float_bytes

    def add(self: Any, one: BatchStatistics, other: BatchStatistics) -> BatchStatistics:
        return concatenate_statistics((one, other))

    def add_all(self: Any, batches: Sequence[BatchStatistics]) -> BatchStatistics:
        return concatenate_statistics(batches)

    def value(self: Any, totals: BatchStatistics) -> float:
        import torch

        output, y, float_bytes = totals
        dtype = torch.float64 if (float_bytes == 8).any() else torch.float32
        with running_user_code(str(plugin_ref.text)):
            instance = plugin_ref.target(**self.options()) if isinstance(plugin_ref.target, type) else plugin_ref.target
            instance = _copy_to_device(instance, "cpu")
            instance.reset()  # a given object is reused in every evaluation
            if dtype == torch.float64:
                instance.set_dtype(dtype)
            targets = torch.from_numpy(y)
            # bce passes binary targets as floats, but torchmetrics needs integers.
            is_classification = any(
                cls.__module__.startswith("torchmetrics.classification") for cls in type(instance).__mro__
            )
            if is_classification and not bool((targets == targets.round()).all()):
                targets = is_positive(targets)
            labels = is_classification or not float_bytes.any()
            instance.update(torch.from_numpy(output).to(dtype), targets.long() if labels else targets.to(dtype))
            return float(instance.compute())

    return {"measure": measure, "add": add, "add_all": add_all, "value": value}


def _to_snake_case(name: str) -> str:
    """Convert a class or function name to a snake_case metric name.

    >>> _to_snake_case("WithinTen")
    'within_ten'
    >>> _to_snake_case("within_ten")
    'within_ten'
    >>> _to_snake_case("R2Score")
    'r2_score'
    >>> _to_snake_case("module.Own")
    'own'
    """
    words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name.rpartition(".")[2]).lower()
    return re.sub(r"[^a-z0-9]+", "_", words).strip("_") or "metric"


LOSS_EXTENSION_POINT = ExtensionPoint(
    "fedsim.losses", "a loss: a function of outputs and targets that gives one value per example", build_loss_config
)
"""Describes how fedsim loads a custom loss that is named in `task.loss`."""
METRIC_EXTENSION_POINT = ExtensionPoint(
    "fedsim.metrics",
    "a metric: a function of outputs and targets, a class with measure and value, or one of torchmetrics",
    build_metric_config,
)
"""Describes how fedsim loads a custom metric that is named in `task.metrics`."""
