"""Run a user's hook on copies and with seeded generators, and check its results."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from fedsim.core import ClientHookInputs, ClientHooks, ClientSetup, LinearSum, Task, TrainedClients, TrainingAdjustments
from fedsim.core.aggregation_requests import BUFFERS, DELTA
from fedsim.core.client_hooks import Rows, Shape
from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask
from fedsim.core.row_blocks import RowBlocks
from fedsim.pipeline import result_checks
from fedsim.pipeline.hook_list import DeclaredHook, HookList
from fedsim.plugins.errors import running_user_code
from fedsim.plugins.extension_point import PluginConfig

HOOK_STREAMS = ("before_training", "after_training", "before_upload", "get_reference_vectors")
"""The methods in which a hook may draw from the global generators. Each has its own seed."""


@dataclass(frozen=True)
class CheckedHook(ClientHooks):
    """Stands for a user's hook in one task. The kernels check the step methods."""

    entry: DeclaredHook
    hooks: HookList
    task: Task

    def mask_parameters(self, setup: ClientSetup, round: int, clients: Ids) -> Mask | None:
        mask = self.entry.hook.mask_parameters(setup, round, clients.copy())
        if mask is not None:
            result_checks.check_mask(self.entry, mask, len(clients), setup.layout.size)
        return mask

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        adjustments: TrainingAdjustments = self._call("before_training", lane)
        result_checks.check_adjustments(self.entry, adjustments, len(lane.clients), lane.setup.layout)
        if not self.hooks.zeroes_nonfinite_updates:
            result_checks.check_finite_adjustments(self.entry, adjustments)
        return adjustments

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        returned = self._call("after_training", lane, trained)
        # Only an entry of `client.hooks` has always had to declare all its arrays.
        must_declare = isinstance(self.entry.hook, PluginConfig) and not self.entry.is_strategy
        if must_declare or not isinstance(returned, Mapping):
            return self._check("after_training", lane, returned, {})
        declared = self._list_declared()
        shape = (len(lane.clients), lane.setup.layout.size)
        summed = {request.of for request in self.task.sums.values() if isinstance(request, LinearSum)}
        known = {name: rows for name, rows in returned.items() if name in declared}
        others = {name: rows for name, rows in returned.items() if name not in declared}
        checked = result_checks.check_undeclared_vectors(self.entry, others, lane.sent_names, summed, shape)
        checked |= self._check("after_training", lane, known, {})
        return {name: checked[name] for name in returned}

    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        return self._check("before_upload", inputs, self._call("before_upload", inputs, vectors), vectors)

    def get_reference_vectors(self, lane: ClientHookInputs) -> Mapping[str, Rows]:
        vectors: Mapping[str, Rows] = self._call("get_reference_vectors", lane)
        return vectors

    def _call(self, method: str, inputs: ClientHookInputs, *arguments: Any) -> Any:
        hook = self.entry.hook
        copies = deepcopy((inputs, *arguments))
        key = inputs.draw_round or inputs.round, *inputs.clients[:1].tolist(), HOOK_STREAMS.index(method)
        with running_user_code(str(getattr(hook, "name", type(hook).__name__)), inputs.setup.seed, *key):
            return getattr(hook, method)(*copies)

    def _list_declared(self) -> dict[str, Shape]:
        entry = self.entry
        declared = {name: initial.shape for name, initial in entry.state.items()} | dict(entry.uploads)
        return declared | dict.fromkeys(entry.hook.stored_vectors, (self.hooks.setup.layout.size,))

    def _check(self, method: str, lane: ClientHookInputs, returned: Any, given: Mapping[str, Rows]) -> dict[str, Rows]:
        requested = dict.fromkeys(lane.sent_names - {DELTA, BUFFERS, *self.hooks.uploads}, (lane.setup.layout.size,))
        allowed = requested | {name: rows.shape[1:] for name, rows in given.items()} | self._list_declared()
        # State can depend on the data without noise, so it must not make a private client fail.
        unchecked = set(self.entry.state_names if self.hooks.zeroes_nonfinite_updates else ())
        if any(isinstance(request, RowBlocks) for request in self.task.sums.values()):
            unchecked.add(DELTA)
        return result_checks.check_arrays(self.entry, method, returned, allowed, len(lane.clients), unchecked=unchecked)
