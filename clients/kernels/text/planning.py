"""Find out what a text model may skip, by comparing it with itself on one padded batch.

The batch has the data's longest text, and a short one for each side on which the data are padded. Removing left padding
shifts GPT-2's positions, for example, while Llama sees only their differences. A second, short batch tries the
backward pass with dropout.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import combinations
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels.text.backward_trial import can_train_in_parts, needs_backward
from fedsim.clients.kernels.text.parts import TextParts
from fedsim.core import ClientData, LocalTrainingConfig
from fedsim.core.model_input_fields import ATTENTION_MASK, IGNORE_INDEX, find_input_fields
from fedsim.core.text_plan import TextPlan
from fedsim.data import Partitioned
from fedsim.models import Model
from fedsim.models.huggingface import HuggingFace
from fedsim.models.modules import torch_private
from fedsim.models.modules.buffers import evaluation_mode
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.input_output_hooks import has_dynamic_padding
from fedsim.models.modules.trial_run import trial_run
from fedsim.task import Loss
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy

TOLERANCE = 1e-4
"""The relative error of the outputs that counts as rounding. That of a deep model reaches a tenth of it."""
_SHORT_TOKENS = 6
_TARGETS = 4
_HALF_TYPES = (torch.bfloat16, torch.float16)


def plan_text(
    config: Model, work: LocalTrainingConfig, module: nn.Module, data: ClientData, loss: Loss
) -> TextPlan | None:
    """Return the plan of a pretrained text model, or None for other models and for runs that began without plans."""
    if not isinstance(config, HuggingFace) or config.head == "image_classification":
        return None
    if work.text_plan is not None:
        return work.text_plan
    device = next(module.parameters()).device
    plan = _plan_forward_pass(config, work, module, data, loss, device)
    with suppress(Exception), trial_run(module, device), torch.enable_grad():
        return _try_backward_pass(plan, module, data, loss, device)
    return TextPlan(obstacle=plan.obstacle or "the model fails on a trial batch")


def _plan_forward_pass(
    config: HuggingFace,
    work: LocalTrainingConfig,
    module: nn.Module,
    data: ClientData,
    loss: Loss,
    device: torch.device,
) -> TextPlan:
    if work.lane == 1:
        return TextPlan(obstacle="client.lane is 1")
    if work.kernel == "graphs" and not has_dynamic_padding(module):
        return TextPlan(obstacle="client.kernel is graphs")
    if loss.is_custom or loss.couples_examples or (config.head == "causal_lm") != (type(loss) is TokenCrossEntropy):
        return TextPlan(obstacle="the loss may need them")
    if any(isinstance(layer, torch_private.BatchNorm) for layer in module.modules()):
        return TextPlan(obstacle="the model has batch normalization")
    # Some models reject made-up texts, or run only on a GPU.
    with suppress(Exception), torch.no_grad(), trial_run(module, device), evaluation_mode([module]), _InFloat32():
        return _try_plans(module, data, loss, device)
    return TextPlan(obstacle="the model fails on a trial batch")


def _try_backward_pass(
    plan: TextPlan, module: nn.Module, data: ClientData, loss: Loss, device: torch.device
) -> TextPlan:
    """Return the plan if the model also trains with it, and otherwise a slower one."""
    x, is_real, sides = _build_trial_batch(module, data, most_tokens=2 * _SHORT_TOKENS)
    # Without padding, the texts have their full length, and one is enough.
    rows = slice(None if sides else 1)
    x = x[rows].to(device)
    if plan.obstacle is None:
        y = _choose_targets(is_real[rows]).to(device)
        for candidate in dict.fromkeys([plan, replace(plan, packs_tokens=False)]):
            if can_train_in_parts(module, TextParts(module, find_input_fields(data), loss, candidate), x, y):
                return candidate
        plan = TextPlan(obstacle="the model's backward pass fails the trial")
    return replace(plan, uses_backward=needs_backward(module, x[-1:]))


def _choose_targets(is_real: Tensor) -> Tensor:
    """Give the last tokens of each text a target."""
    is_last = is_real.flip(1).cumsum(1).flip(1) <= _TARGETS
    return torch.where(is_real & is_last, 0, IGNORE_INDEX)


def _try_plans(module: nn.Module, data: ClientData, loss: Loss, device: torch.device) -> TextPlan:
    for weight in list_trainable_parameters(module):
        # An adapter starts at zero, which would hide what it does.
        if not weight.any():
            weight.copy_(0.02 * torch.randn(weight.shape))
    x, is_real, sides = _build_trial_batch(module, data)
    x = x.to(device)
    y = _choose_targets(is_real).to(device)
    padded = module(x)
    predicts_tokens = isinstance(loss, TokenCrossEntropy)
    expected = list(padded)
    if predicts_tokens:
        expected = [logits[targets[: len(logits)] == 0] for logits, targets in zip(padded, y, strict=True)]
    del padded
    for plan in _list_plans(sides, predicts_tokens):
        text = TextParts(module, find_input_fields(data), loss, plan)
        with suppress(Exception):
            # The short texts come first, because they fail soonest.
            parts = reversed(list(text.split(x, y, max_tokens=1)))
            if all(_agree(text.run(part)[0], expected[int(part.rows)]) for part in parts):
                return replace(plan, packs_tokens=_can_pack(module, text, x, expected))
    return TextPlan(obstacle="the model's outputs depend on them")


def _can_pack(module: Any, text: TextParts, x: Tensor, expected: list[Tensor]) -> bool:
    """Return whether a classifier's blocks can run without any padding. Longer texts would gain little from that."""
    if text.predicts_tokens or text.plan != TextPlan(trimmed_sides=("right",)):
        return False
    # Training may then skip the blocks that pack and unpack, or drop single tokens in place of whole texts.
    if any(rate for name, rate in module.config.to_dict().items() if "layerdrop" in name or "drop_path" in name):
        return False
    text.plan = replace(text.plan, packs_tokens=True)
    with suppress(Exception):
        (part,) = text.split(x, max_tokens=x.numel())
        pairs = zip(text.run_fast(part), part.rows, strict=True)
        return part.packing is not None and all(_agree(output, expected[row]) for output, row in pairs)
    return False


def _list_plans(sides: tuple[str, ...], predicts_tokens: bool) -> Iterator[TextPlan]:
    """Yield the plans that save work, the fastest first."""
    for count in reversed(range(len(sides) + 1)):
        for trimmed in combinations(sides, count):
            kept = tuple(side for side in sides if side not in trimmed)
            if predicts_tokens:
                yield TextPlan(trimmed_sides=trimmed, kept_sides=kept, selects_logits=True)
            if trimmed or not sides:
                yield TextPlan(trimmed_sides=trimmed, kept_sides=kept)


def _agree(found: Tensor, expected: Tensor) -> bool:
    if found.shape != expected.shape:
        return False
    # A model may rule tokens out.
    found = found[expected > -1e4]
    expected = expected[expected > -1e4]
    # GPT-2's logits share a large offset, which says nothing.
    scale = expected - expected.mean() if len(expected) > 2 else expected
    return bool((found - expected).norm() <= TOLERANCE * scale.norm())


def _build_trial_batch(
    module: Any, data: ClientData, most_tokens: int | None = None
) -> tuple[Tensor, Tensor, tuple[str, ...]]:
    """Return the batch, the mask of its real tokens, and the sides on which the data are padded.

    If the data are padded, `most_tokens` shortens the longest text.
    """
    from fedsim.models.pretrained.loading import find_pad_id

    fields = find_input_fields(data)
    if fields is None or ATTENTION_MASK not in fields.columns or not isinstance(data, Partitioned):
        return _read_unpadded_batch(data)
    arrays = [data.x] if data.test is None else [data.x, data.test.x]
    masks = np.concatenate([array[:, fields.columns[ATTENTION_MASK]] != 0 for array in arrays])
    sides = tuple(side for side, column in (("right", -1), ("left", 0)) if not masks[:, column].all())
    if not sides:
        return _read_unpadded_batch(data)
    longest = int(masks.sum(axis=1).argmax())
    row = arrays[0][longest] if longest < len(data.x) else arrays[1][longest - len(data.x)]
    real = np.flatnonzero(masks[longest])
    cuts = {number: (side, max(1, min(_SHORT_TOKENS, len(real) - 1))) for number, side in enumerate(sides, start=1)}
    if most_tokens is not None:
        cuts[0] = sides[0], min(most_tokens, len(real))
    x = np.tile(row, (1 + len(sides), 1))
    width = masks.shape[1]
    for field in fields.fields:
        if field.shape[:1] != (width,):
            continue
        tokens = row[fields.columns[field.name]].reshape(width, -1)
        for number, (side, count) in cuts.items():
            # A shortened text keeps both ends, where the special tokens are.
            short = np.append(real[: count - 1], real[-1])
            padded = np.full_like(tokens, find_pad_id(module.config) if field.name == "input_ids" else 0)
            padded[slice(count) if side == "right" else slice(-count, None)] = tokens[short]
            x[number, fields.columns[field.name]] = padded.ravel()
    return torch.tensor(x), torch.tensor(x[:, fields.columns[ATTENTION_MASK]] != 0), sides


def _read_unpadded_batch(data: ClientData) -> tuple[Tensor, Tensor, tuple[str, ...]]:
    client = int(data.num_examples.argmax())
    x = torch.tensor(data.rows(np.array([client]), np.arange(2)[None] % data.num_examples[client]).x[0])
    fields = find_input_fields(data)
    ids = x if fields is None else x[:, fields.columns["input_ids"]]
    return x, torch.ones(ids.shape, dtype=torch.bool), ()


class _InFloat32(TorchFunctionMode):
    """Runs a 16-bit model in float32, one tensor at a time. Its own rounding would hide what padding does."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.__name__ == "__get__":  # This reads an attribute, such as the shape.
            return func(*args)
        return func(*map(_widen, args), **{name: _widen(value) for name, value in (kwargs or {}).items()})


def _widen(value: Any) -> Any:
    if isinstance(value, Tensor) and value.dtype in _HALF_TYPES:
        return value.float()
    if isinstance(value, torch.dtype) and value in _HALF_TYPES:
        return torch.float32
    return value
