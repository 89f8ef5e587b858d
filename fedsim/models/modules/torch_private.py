"""Every private part of PyTorch that fedsim uses, with the reason why no public one will do.

A release of PyTorch may change them. `tests/core/test_private_parts.py` compares each with public behavior.

The deprecated TorchScript counts as private. Importing this module needs none of these names: a missing one gets a
slower public substitute, or fails when it is used.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import cache
from importlib import import_module
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad


def _find(name: str, substitute: Any = None) -> Any:
    """Return `module:attribute`, or else the substitute. The default is a class that fails when it is called."""
    with suppress(ImportError, AttributeError):
        return resolve_name(name)

    class Missing:
        def __init__(self, *arguments: object, **options: object) -> None:
            raise NotImplementedError(f"PyTorch {torch.__version__} has no {name}; install an earlier release")

    return Missing if substitute is None else substitute


def _for_each(operation: Callable[..., Tensor]) -> Callable[..., list[Tensor]]:
    def apply(tensors: Sequence[Tensor], others: Any, **options: float) -> list[Tensor]:
        if not isinstance(others, Sequence):
            others = [others] * len(tensors)
        return [operation(*pair, **options) for pair in zip(tensors, others, strict=True)]

    return apply


if TYPE_CHECKING:
    from torch.nn.modules import batchnorm
    from torch.utils import _python_dispatch

    BatchNorm = batchnorm._BatchNorm
    TorchDispatchMode = _python_dispatch.TorchDispatchMode
else:
    # These layers have no public base class, and a list of the public ones would miss other libraries' layers.
    BatchNorm = _find(
        "torch.nn.modules.batchnorm:_BatchNorm", nn.BatchNorm1d | nn.BatchNorm2d | nn.BatchNorm3d | nn.SyncBatchNorm
    )
    # Counting operations must see them below autograd.
    TorchDispatchMode = _find("torch.utils._python_dispatch:TorchDispatchMode")
BatchOrInstanceNorm = _find(
    "torch.nn.modules.batchnorm:_NormBase", BatchNorm | nn.InstanceNorm1d | nn.InstanceNorm2d | nn.InstanceNorm3d
)
Convolution = _find(
    "torch.nn.modules.conv:_ConvNd",
    nn.Conv1d | nn.Conv2d | nn.Conv3d | nn.ConvTranspose1d | nn.ConvTranspose2d | nn.ConvTranspose3d,
)

# `torch.optim` uses these to update all tensors in one call, but its own overhead exceeds a small model's step.
foreach_add = _find("torch:_foreach_add", _for_each(Tensor.add))
foreach_add_ = _find("torch:_foreach_add_", _for_each(Tensor.add_))
foreach_copy_ = _find("torch:_foreach_copy_", _for_each(Tensor.copy_))
foreach_mul_ = _find("torch:_foreach_mul_", _for_each(Tensor.mul_))
foreach_sub = _find("torch:_foreach_sub", _for_each(Tensor.sub))
fused_sgd_ = _find("torch:_fused_sgd_")

DisableTorchFunction = _find("torch._C:DisableTorchFunction")
"""Lets the tracer compute without tracing itself."""
builtin_pad = _find("torch._C._nn:pad", nn.functional.pad)
"""What a trace may record for `functional.pad`."""
flatten_tensors: Callable[[Sequence[Tensor]], Tensor] = _find(
    "torch._utils:_flatten_dense_tensors", lambda tensors: torch.cat([tensor.reshape(-1) for tensor in tensors])
)
"""One call in C++ instead of one for each tensor. It may return a view if there is only one."""
is_inside_func_transform = _find("torch._C:_are_functorch_transforms_active")
"""Under `vmap` or `grad`, tensors have no memory that the C library could read."""

TorchScriptError: type[Exception] = _find("torch.jit:Error", ValueError)
"""What a TorchScript module raises in place of a layer's ValueError."""
_ScriptModule = _find("torch.jit:ScriptModule")

_ONE = torch.ones((), dtype=torch.float32, device="cpu")
_HOOKS = "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"


@cache
def find_foreach(method: str) -> Callable[..., Any]:
    """Return the function that applies a method of `Tensor` to a list of tensors in one call."""
    function: Callable[..., Any] = _find(f"torch:_foreach_{method}")
    return function


def get_parameters(layer: nn.Module) -> dict[str, nn.Parameter | None]:
    """Return the dict of a layer's own parameters. Unlike `setattr`, it takes any tensor, and is fast."""
    return layer._parameters


def get_buffers(layer: nn.Module) -> dict[str, Tensor | None]:
    """Return the dict of a layer's own buffers. Unlike `setattr`, writing to it runs no hook, and is fast."""
    return layer._buffers


def get_children(layer: nn.Module) -> dict[str, nn.Module | None]:
    """Return the dict of a layer's submodules. `named_children` would leave out a module's second name."""
    return layer._modules


def get_unsaved_buffer_names(layer: nn.Module) -> set[str]:
    """Return the buffers with `persistent=False`. Asking `state_dict` would run the user's hooks."""
    return layer._non_persistent_buffers_set


def get_forward_hooks(layer: nn.Module) -> dict[int, Callable[..., Any]]:
    """Return the dict of a layer's forward hooks. No public call lists or replaces hooks."""
    return layer._forward_hooks


def get_forward_pre_hooks(layer: nn.Module) -> dict[int, Callable[..., Any]]:
    """Return the dict of the hooks that run before a layer's forward pass."""
    return layer._forward_pre_hooks


def list_hooks(layer: nn.Module) -> list[Callable[..., Any]]:
    """Return a layer's hooks for both passes, which a faster kernel would skip."""
    return [hook for kind in _HOOKS for hook in getattr(layer, kind).values()]


def has_global_hooks() -> bool:
    """Return whether a hook is registered for all modules."""
    return any(getattr(nn.modules.module, f"_global{kind}") for kind in _HOOKS)


def has_gradient_hooks(weight: Tensor) -> bool:
    """Return whether a hook sees or changes a tensor's gradient."""
    return bool(weight._backward_hooks or weight._post_accumulate_grad_hooks)


def copy_layer(layer: nn.Module) -> nn.Module:
    """Return a copy whose tensors and forward hooks can be replaced. `deepcopy` would duplicate the tensors."""
    other = copy(layer)
    for name in ("_parameters", "_buffers", "_forward_hooks"):
        vars(other)[name] = copy(vars(layer)[name])
    return other


def get_version(tensor: Tensor) -> int:
    """Return a number that each write in place raises. Comparing values would cost a pass over them."""
    return tensor._version


def get_sequence_number(node: Any) -> int:
    """Return a number that orders the nodes of autograd's graph as the forward pass created them."""
    return int(node._sequence_nr())


def convolve(layer: nn.Conv2d, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Apply a convolution with other weights. `functional.conv2d` lacks the layer's padding mode."""
    output: Tensor = layer._conv_forward(x, weight, bias)
    return output


def has_replaced_forward(layer: nn.Module) -> bool:
    """Return whether this instance has its own forward pass, or its own inner function of a convolution."""
    return bool(vars(layer).keys() & {"forward", "_conv_forward"})


def compute_gradients(loss: Tensor, weights: Sequence[Tensor]) -> Sequence[Tensor | None]:
    """Return the gradient of a scalar loss for each tensor, or None if the loss does not depend on it."""
    # This is `torch.autograd.grad` without its argument checks, which take as long as a small layer.
    return torch.autograd.graph._engine_run_backward(
        (loss,), (torch.ones_like(loss),), False, False, tuple(weights), True, accumulate_grad=False
    )


def differentiate_cross_entropy(logits: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean cross-entropy of logits (batch, classes) and its gradient, as autograd does but faster."""
    aten = torch.ops.aten
    logs = logits.log_softmax(1)
    # No class weights, the mean, and the default `ignore_index`.
    options = None, 1, -100
    loss, count = aten.nll_loss_forward.default(logs, y, *options)
    error = aten.nll_loss_backward.default(_ONE, logs, y, *options, count)
    return loss, aten._log_softmax_backward_data.default(error, logs, 1, logs.dtype)


def is_transformed(x: Tensor) -> bool:
    """Return whether a tensor stands for another inside `vmap` or a similar transform of `torch.func`."""
    return bool(torch._C._functorch.is_functorch_wrapped_tensor(x))


def apply_onednn_linear(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Return `linear(x, weight, bias)` for float32 on a CPU, without autograd."""
    # The public way to oneDNN, `to_mkldnn`, copies the inputs and outputs, which takes a quarter longer.
    output: Tensor = torch.ops.mkldnn._linear_pointwise.default(x.contiguous(), weight, bias, "none", [], "")
    return output


def pack_onednn_weight(weight: Tensor) -> Tensor:
    """Return a copy of a matrix in the layout that `apply_onednn_linear` reads fastest, for some hundred rows."""
    packed: Tensor = torch.ops.mkldnn._reorder_linear_weight(weight, 256)
    return packed


def is_inside_forward_ad() -> bool:
    """Return whether tensors may carry tangents, which the C library would drop."""
    return forward_ad._current_level >= 0


def is_torchscript(module: nn.Module) -> bool:
    """Return whether TorchScript compiled a module. It never did if PyTorch has no TorchScript."""
    return isinstance(module, _ScriptModule)


def disable_jit_profiling() -> None:
    """Keep TorchScript from rewriting a graph after its first calls, in all threads."""
    torch._C._jit_set_profiling_mode(False)


def unwrap_compiled(module: nn.Module) -> nn.Module:
    """Return the module inside `torch.compile`, which hides its signature and its class."""
    return getattr(module, "_orig_mod", module)


def is_compiler_imported() -> bool:
    """Return whether anything can have been compiled. A public call would import the compiler, which takes seconds."""
    return "torch._dynamo" in sys.modules


def import_compiler() -> None:
    """Import now what the first optimizer would import."""
    import_module("torch._dynamo")


@cache
def _find_mkl_function(name: str) -> Callable[..., int] | None:
    # PyTorch links MKL statically, and exports only the internal names of these functions.
    return getattr(ctypes.CDLL(torch._C.__file__), f"mkl_serv_cbwr_{name}", None)


def set_mkl_branch(code: int) -> None:
    """Ask MKL for a branch. It declines if the processor lacks the branch, or if it has already computed."""
    if (set_branch := _find_mkl_function("set")) is not None:
        set_branch(code)


def read_widest_mkl_branch() -> int | None:
    """Return the code of the branch that AUTO stands for on this processor, or None if unknown."""
    get_branch = _find_mkl_function("get_auto_branch")
    return None if get_branch is None else int(get_branch())


def read_mkl_branch() -> int | None:
    """Return the code of the instruction set that MKL uses, or None if unknown. MKL_CBWR may have been set too late."""
    get_branch = _find_mkl_function("get")
    # -1 requests the branch and its strict flag.
    return None if get_branch is None else int(get_branch(-1))
