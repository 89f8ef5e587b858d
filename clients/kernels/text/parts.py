"""Run a text model on the parts of a batch. Together, they give the padded batch's loss, gradients and outputs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.clients.kernels.gradient_accumulation import Gradients, add_up_gradients, compute_model_output
from fedsim.clients.kernels.text.dropout import attend
from fedsim.clients.kernels.text.fast_operations import use_fast_operations
from fedsim.clients.kernels.text.frozen_products import FrozenProducts
from fedsim.clients.kernels.text.packing import Packing
from fedsim.clients.kernels.text.splitting import (
    CALL_TOKENS,
    MAX_CLASSIFIED_TOKENS,
    MAX_TOKENS,
    join_parts,
    split_by_length,
)
from fedsim.clients.kernels.text.token_loss import compute_mean_token_loss
from fedsim.core.contracts import Ids
from fedsim.core.model_input_fields import ATTENTION_MASK, IGNORE_INDEX, InputFields
from fedsim.core.text_plan import TextPlan
from fedsim.models.modules.input_output_hooks import find_forward_keyword_names, unpack_dict_inputs
from fedsim.models.modules.torch_private import compute_gradients
from fedsim.system.heap_growth import HeapTrimmer
from fedsim.task import Loss
from fedsim.task.class_options import read_class_options
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy


@dataclass(frozen=True)
class Part:
    """Some `rows` of a batch. For a language model, the `tokens` with a target and these `targets` are flat."""

    rows: Tensor
    inputs: dict[str, Tensor]
    tokens: Tensor | None = None
    targets: Tensor | None = None
    packing: Packing | None = None

    @property
    def device(self) -> torch.device:
        return self.rows.device


class TextParts:
    """A module of transformers that runs as its plan allows. A part has at most the tokens of `max_texts` full rows."""

    def __init__(
        self,
        module: nn.Module,
        fields: InputFields | None,
        loss: Loss,
        plan: TextPlan,
        max_texts: int | None = None,
    ) -> None:
        self._module: Any = module
        self._fields = fields
        self._keywords = None if fields is None else find_forward_keyword_names(module, fields)
        self._loss = loss
        self._max_texts = max_texts
        self._products = FrozenProducts(module)
        self._trimmer = HeapTrimmer()
        self.plan = plan
        self.predicts_tokens = isinstance(loss, TokenCrossEntropy)

    def compute_gradients(
        self, weights: Sequence[Tensor], precision: str, x: Tensor, y: Tensor, share: Tensor | None = None
    ) -> tuple[Tensor, Gradients]:
        """Return the batch's mean loss and its gradients, both multiplied by `share`."""
        counts = self._loss.compute_example_weights(y)
        shares = counts / counts.sum().clamp(min=torch.finfo(counts.dtype).tiny)
        if share is not None:
            shares = shares * share

        def differentiate(part: Part) -> tuple[Tensor, Gradients]:
            with self._speed_up(part):
                loss = self._compute_loss(part, y, precision)
            loss = loss * shares[part.rows].sum()
            return loss.detach().float(), self.differentiate(part, loss, weights)

        total = add_up_gradients(map(differentiate, self.split(x, y)), x.device)
        self._trimmer.end_step()
        return total

    def differentiate(self, part: Part, loss: Tensor, weights: Sequence[Tensor]) -> Gradients:
        """Return the gradients of a loss on the outputs of `run_fast`."""
        # Any model may repeat its forward pass here, and must then meet the same operations.
        with self._speed_up(part):
            return compute_gradients(loss, weights)

    def _compute_loss(self, part: Part, y: Tensor, precision: str) -> Tensor:
        output = compute_model_output(self.run, part, precision)
        if part.targets is None:
            return self._loss.compute_batch_mean(output, y[part.rows])
        if read_class_options(self._loss):
            return self._loss.compute_batch_mean(output, part.targets)
        return compute_mean_token_loss(output.flatten(0, 1), part.targets.flatten())

    def classify(self, x: Tensor) -> Tensor:
        """Return a classifier's outputs, in the order of the batch."""
        parts = list(self.split(x))
        outputs = torch.cat([self.run_fast(part) for part in parts])
        return outputs[torch.cat([part.rows for part in parts]).argsort()]

    def predict_tokens(self, x: Tensor, y: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield a language model's logits (1, tokens, vocabulary) and their targets (1, tokens), part by part."""
        for part in self.split(x, y):
            assert part.targets is not None
            yield self.run_fast(part), part.targets

    def run_fast(self, part: Part) -> Tensor:
        """Do `run` with the faster operations, and with the part's packing."""
        with self._speed_up(part):
            return self.run(part)

    @contextmanager
    def _speed_up(self, part: Part) -> Iterator[None]:
        packing = part.packing
        with (
            nullcontext() if packing is None else packing.apply(self._module),
            use_fast_operations(part.device, self._products, attend if packing is None else packing.attend),
        ):
            yield

    def run(self, part: Part) -> Tensor:
        """Return the model's outputs for a part, and for a language model only those at its `tokens`."""
        with ExitStack() as hooks:
            if part.tokens is not None and self.plan.selects_logits:
                # What the model does to its logits afterward, such as Gemma's cap, still happens.
                select = partial(_select_hidden_states, part.tokens)
                hooks.enter_context(self._module.get_output_embeddings().register_forward_pre_hook(select))
            output: Tensor = self._module(**part.inputs)
        if part.tokens is None or self.plan.selects_logits:
            return output
        return _select_tokens(part.tokens, output)

    def split(self, x: Tensor, y: Tensor | None = None, max_tokens: int | None = None) -> Iterator[Part]:
        """Yield the parts of a batch. A language model needs `y`, and skips the texts without a target."""
        inputs = {"input_ids": x} if self._fields is None else unpack_dict_inputs(x, self._fields)
        shape = inputs["input_ids"].shape
        is_real = inputs[ATTENTION_MASK].cpu().numpy() != 0 if ATTENTION_MASK in inputs else np.ones(shape, bool)
        used = np.arange(len(x))
        if y is not None and self.predicts_tokens:
            has_target = y[:, : shape[1]].cpu().numpy() != IGNORE_INDEX
            if not has_target.any():
                # One ignored target gives the loss 0 and zero gradients, with which the optimizer still steps.
                has_target[0, is_real[0].argmax()] = True
            used = np.flatnonzero(has_target.any(axis=1))
            # An output at a padding token may depend on all other padding.
            is_real[(has_target & ~is_real).any(axis=1)] = True
        starts, ends = self._find_spans(is_real)
        lengths = (ends - starts)[used]
        packs = self.plan.packs_tokens and x.device.type == "cpu" and bool(is_real[:, 0].all())
        limit = max_tokens or self._limit_tokens(x)
        parts = split_by_length(lengths, CALL_TOKENS[x.device.type], limit)
        for groups in join_parts(parts, lengths, limit if packs else 0):
            texts = used[np.concatenate(groups)]
            rows = torch.from_numpy(texts).to(x.device)
            columns = slice(int(starts[texts].min()), int(ends[texts].max()))
            cut = {name: _cut(inputs[name], rows, columns, shape[1]) for name in self._keywords or inputs}
            if y is None or not self.predicts_tokens:
                is_packed = packs and ends[texts].min() < columns.stop
                yield Part(rows, cut, packing=Packing([lengths[group] for group in groups]) if is_packed else None)
                continue
            tokens = torch.from_numpy(np.flatnonzero(has_target[texts, columns])).to(x.device)
            yield Part(rows, cut, tokens, _select_tokens(tokens, y[rows, columns]))

    def _find_spans(self, is_real: np.ndarray[Any, Any]) -> tuple[Ids, Ids]:
        """Return the first column that each row needs, and the one after its last. An empty row needs all."""
        starts = np.zeros(len(is_real), np.int64)
        ends = np.full(len(is_real), is_real.shape[1])
        if "left" in self.plan.trimmed_sides:
            starts += is_real.argmax(axis=1)
        if "right" in self.plan.trimmed_sides:
            ends -= is_real[:, ::-1].argmax(axis=1)
        return starts, ends

    def _limit_tokens(self, x: Tensor) -> int:
        limit = (MAX_TOKENS if self.predicts_tokens else MAX_CLASSIFIED_TOKENS)[x.device.type]
        if self._max_texts is None:
            return limit
        ids = x if self._fields is None else x[:, self._fields.columns["input_ids"]]
        return min(limit, self._max_texts * ids.shape[1])


def _cut(value: Tensor, rows: Tensor, columns: slice, width: int) -> Tensor:
    return value[rows, columns].contiguous() if value.shape[1:2] == (width,) else value[rows]


def _select_tokens(tokens: Tensor, values: Tensor) -> Tensor:
    return values.flatten(0, 1).index_select(0, tokens)[None]


def _select_hidden_states(tokens: Tensor, layer: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return _select_tokens(tokens, inputs[0]), *inputs[1:]
