"""Train several clients at once on a GPU, each in a *slot* that replays the steps of the sequential kernel.

A replay launches the same operations as Python would, so the results have the sequential kernel's bits. The number of
slots can therefore follow the free memory, and any step can run eagerly instead.
"""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from fedsim.clients.device_arrays import TrainingDevice
from fedsim.clients.kernels.base import LaneResult
from fedsim.clients.kernels.client_group import ClientGroup
from fedsim.clients.kernels.custom_model_check import summarize_error
from fedsim.clients.kernels.graphs.slot import Slot
from fedsim.clients.kernels.graphs.watch import Watch
from fedsim.clients.kernels.sequential import SequentialKernel
from fedsim.clients.kernels.step_hooks.checks import is_interruption
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters

log = logging.getLogger(__name__)

MAX_SLOTS = 16
"""The number of slots under `lane: auto`, if the memory allows."""


class _RepeatEagerlyError(Exception):
    """The group must train again, on the original module and without graphs."""


class GraphKernel(SequentialKernel):
    """The arguments after `max_slots` are those of `SequentialKernel`."""

    name = "graphs"

    def __init__(self, max_slots: int, module: nn.Module, *arguments: Any, **options: Any) -> None:
        super().__init__(module, *arguments, **options)
        self.max_slots = max_slots
        self.slots: list[Slot] = []
        self._arguments = arguments
        self._options = options
        self._watch = Watch(self._module, self._module_buffers, self._loss)
        self._slot_bytes = 0
        self._is_eager = False

    @property
    def obstacle(self) -> str | None:
        """Why the clients train eagerly, or None."""
        return self._watch.obstacle

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
    ) -> LaneResult:
        """Train the clients. Training has no side effects, so it starts again with fewer slots if memory runs out."""
        if adjustments.on_step is not None:
            self._give_up("a hook's on_step runs Python in each step")
        self._is_eager = self.obstacle is not None
        while True:
            try:
                if not self._is_eager:
                    self._add_slots(len(clients))
                return super().train(params, clients, round, optimizer_state, adjustments)
            except _RepeatEagerlyError:
                if self.obstacle is not None:
                    self._give_up(self.obstacle)
                self._is_eager = True
                continue
            except torch.OutOfMemoryError:
                if not self.slots:
                    raise
            # The error's traceback held the slots until here.
            self.max_slots = len(self.slots) // 2
            del self.slots[self.max_slots :]
            if not self.slots:
                self._give_up("the GPU's memory is too small for them")
                self._is_eager = True
            torch.cuda.empty_cache()

    def _give_up(self, obstacle: str) -> None:
        self._watch.obstacle = obstacle = self._watch.obstacle or obstacle
        if self.max_slots or self.slots:
            log.info("training: without graphs, because %s", obstacle)
        self.max_slots = 0
        self.slots.clear()

    def _add_slots(self, clients: int) -> None:
        """Add the slot of the original module, or, once that has shown what it needs, slots with copies."""
        if not self.slots:
            self.slots.append(Slot(self._watch, self._module, *self._arguments, **self._options))
            return
        if not self._watch.operations:
            return
        device = TrainingDevice(self._device)
        count = len(self.slots)
        while len(self.slots) < min(clients, self.max_slots):
            # A slot allocates most of its memory in its first step.
            if not device.has_free_memory((len(self.slots) - count + 1) * self._slot_bytes):
                self.max_slots = len(self.slots)
                return
            try:
                self.slots.append(self._copy_slot())
            except Exception as error:
                if is_interruption(error):
                    raise
                log.info("training: in one slot, because the model cannot be copied: %s", summarize_error(error))
                self.max_slots = len(self.slots)

    def _copy_slot(self) -> Slot:
        frozen = {id(weight): weight for weight in self._module.parameters() if not weight.requires_grad}
        original = self._module, self._module_buffers, self._running_stats_layers
        module, buffers, layers = deepcopy(original, frozen)
        for part in module.modules():
            if isinstance(part, nn.RNNBase):
                part.flatten_parameters()
        runner = self._hook_runner and replace(self._hook_runner, module=module)
        own = {"module_buffers": buffers, "running_stats_layers": layers, "hook_runner": runner}
        return Slot(self._watch, module, *self._arguments, **self._options | own)

    def _train_group(self, group: ClientGroup, hooks: LaneHooks | None) -> None:
        if self._is_eager:
            super()._train_group(group, hooks)
            return
        watch = self._watch
        methods = [] if hooks is None else hooks.loss_hooks + hooks.gradient_hooks
        watch.begin_group([method.hook for method in methods])
        reserved = 0 if self._slot_bytes else torch.cuda.memory_reserved(self._device)
        steps: Counter[Slot] = Counter()
        reports = []
        with ExitStack() as stack:
            for row, count in enumerate(group.batches.steps.tolist()):
                # Only the original module shows what the sequential kernel would do in Python.
                needs_original = watch.steps_to_watch or watch.obstacle is not None
                slot = self.slots[0] if needs_original else min(self.slots, key=steps.__getitem__)
                if slot not in steps:
                    stack.enter_context(slot.open_group(hooks))
                steps[slot] += count
                reports.append(slot.train_row(group, row, hooks))
                if watch.obstacle is not None and slot is not self.slots[0]:
                    # The copy may be unfaithful, as it is if a closure reads the original's weights.
                    raise _RepeatEagerlyError
        if not self._slot_bytes and watch.operations:
            self._slot_bytes = max(0, torch.cuda.memory_reserved(self._device) - reserved) + 12 * self._layout.size
        if hooks is not None:
            self._finish_hooks(hooks, reports)
        if watch.obstacle is not None:
            self._give_up(watch.obstacle)

    def _finish_hooks(self, hooks: LaneHooks, reports: list[dict[str, torch.Tensor]]) -> None:
        for row, sums in enumerate(reports):
            hooks.add_reports([row], sums)
        is_checked = hooks.changes_gradients and (hooks.has_users_hooks or hooks.report_shapes)
        if is_checked and torch.stack([slot.doubt for slot in self.slots]).sum().isnan():
            for slot in self.slots:
                slot.doubt.zero_()
            # The eager steps name the hook.
            raise _RepeatEagerlyError
