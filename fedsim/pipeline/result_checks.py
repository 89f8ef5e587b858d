"""Check what a custom hook returns, and report a mistake with the hook's file and line."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from functools import cache
from typing import Any

import numpy as np

from fedsim.core import Layout, TrainingAdjustments
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.client_hooks import Rows, Shape, detach
from fedsim.pipeline.hook_list import DeclaredHook
from fedsim.plugins.errors import PluginError, PluginNonFiniteError

log = logging.getLogger("fedsim")


def check_mask(entry: DeclaredHook, mask: Any, count: int, size: int) -> None:
    """Check the result of `mask_parameters` for `count` clients and `size` parameters."""
    if not isinstance(mask, np.ndarray) or mask.dtype != bool or mask.shape not in ((count, size), (size,)):
        got = f"{mask.dtype} of shape {mask.shape}" if isinstance(mask, np.ndarray) else type(mask).__name__
        expected = f"a boolean NumPy array of shape {(count, size)}"
        raise PluginError(f"{entry.locate('mask_parameters')} must return {expected}, or None; got {got}")


def check_adjustments(entry: DeclaredHook, adjustments: Any, count: int, layout: Layout) -> None:
    """Check the result of `before_training`."""
    where = entry.locate("before_training")
    if not isinstance(adjustments, TrainingAdjustments):
        raise PluginError(f"{where} must return TrainingAdjustments, got {type(adjustments).__name__}")
    if adjustments.mask is not None or adjustments.step_hooks:
        field = "step_hooks" if adjustments.mask is None else "mask"
        raise PluginError(f"{where} sets `{field}`, which fedsim sets; override mask_parameters or adjust_* instead")
    for name in ("proximal_mu", "lr_factor", "decay"):
        value = _to_array(where, name, getattr(adjustments, name))
        if value.size != 1:
            text = f"`{name}` must be one number for all clients, got the shape {value.shape}"
            raise PluginError(f"{where}: {text}; adjust_gradient can treat each client differently")
    frozen = adjustments.frozen
    if not isinstance(frozen, set | frozenset) or not frozen <= set(range(len(layout.names))):
        text = f"a set of indices into `setup.layout.names`, from 0 to {len(layout.names) - 1}"
        raise PluginError(f"{where}: `frozen` must be {text}; got {frozen!r}")
    size = layout.size
    for name in ("shift", "start", "zeroed"):
        rows = getattr(adjustments, name)
        if rows is not None and not _broadcasts_to(np.shape(rows), (count, size)):
            raise PluginError(f"{where}: `{name}` must have the shape {(count, size)}, got {np.shape(rows)}")


def check_finite_adjustments(entry: DeclaredHook, adjustments: TrainingAdjustments) -> None:
    """Reject NaN and infinity in the result of `before_training`."""
    where = entry.locate("before_training")
    for name in ("shift", "start", "proximal_mu", "lr_factor", "decay"):
        value = getattr(adjustments, name)
        if value is not None and not np.isfinite(value).all():
            raise PluginNonFiniteError(f"{where}: `{name}` contains NaN or infinity")


def _broadcasts_to(shape: Shape, target: Shape) -> bool:
    return len(shape) <= len(target) and all(n in (1, m) for n, m in zip(shape[::-1], target[::-1], strict=False))


def check_arrays(
    entry: DeclaredHook,
    method: str,
    returned: Any,
    shapes: Mapping[str, Shape],
    count: int,
    *,
    unchecked: Collection[str],
) -> dict[str, Rows]:
    """Check the result of `after_training` or `before_upload` against the allowed names and shapes, and return it.

    The arrays named in `unchecked` need not be finite.
    """
    where = entry.locate(method)
    if not isinstance(returned, Mapping):
        raise PluginError(f"{where} must return a dict of arrays, got {type(returned).__name__}")
    arrays = {}
    for name, value in returned.items():
        if name not in shapes:
            raise PluginError(
                f"{where} returned the unknown name {name!r}; it may return {sorted(shapes)}. "
                "Declare further arrays with declare_state or declare_uploads"
            )
        rows = arrays[name] = _to_array(where, name, value)
        if rows.shape != (count, *shapes[name]):
            expected = f"{(count, *shapes[name])}, with one row for each client"
            raise PluginError(f"{where}: {name!r} must have the shape {expected}; got {rows.shape}")
        if name not in unchecked:
            _reject_nan(where, name, rows)
    if method == "before_upload" and DELTA not in arrays:
        raise PluginError(f"{where} must return {DELTA!r} too, as in {{**vectors, ...}}")
    return arrays


def check_undeclared_vectors(
    entry: DeclaredHook, vectors: Mapping[str, Any], sent: Collection[str], summed: Collection[str], shape: Shape
) -> dict[str, Rows]:
    """Check the vectors that a strategy returns without declaring them. Only those that are sent must fit `shape`."""
    where = entry.locate("after_training")
    arrays = {name: _to_array(where, name, value) for name, value in vectors.items()}
    for name in (name for name in arrays if name in sent):
        rows = arrays[name]
        if rows.shape != shape:
            text = f"{where}: {name!r} has the shape {rows.shape}, not {shape}; declare it with declare_uploads"
            if rows.ndim != 2 or len(rows) != shape[0] or (name in summed and rows.shape[1] != 1):
                raise PluginError(text)
            _warn_once(f"{where}: {name!r} counts as a whole model in bytes and time; declare it with declare_uploads")
        _reject_nan(where, name, rows)
    return arrays


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def _to_array(where: str, name: str, value: Any) -> Rows:
    try:
        rows = np.asarray(detach(value))
    except (TypeError, ValueError, RuntimeError):
        rows = np.array(None)
    if rows.dtype.kind not in "biufc":
        raise PluginError(f"{where}: {name!r} must be an array of numbers, got {type(value).__name__}")
    return rows


def _reject_nan(where: str, name: str, rows: Rows) -> None:
    # State may be infinite on purpose, such as the best loss so far.
    if np.isnan(rows).any() or (name == DELTA and np.isinf(rows).any()):
        raise PluginNonFiniteError(f"{where}: {name!r} contains NaN or infinity")
