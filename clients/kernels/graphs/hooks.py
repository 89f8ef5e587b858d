"""Step hooks in a slot: their inputs lie at fixed addresses, and reading anything else keeps the step eager."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.replayed_step import Place, Read, ReplayedStep, open_inputs
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.clients.kernels.step_hooks.step import Reports, Step, add_report


class SlotStep(ReplayedStep):
    """The step that hooks get in a slot."""

    lane: SlotHooks

    def read_fixed(self, place: Place, name: Hashable, read: Read) -> Tensor:
        return self.lane.fix(place, name, read)

    def read_varying(self, name: str) -> Any:
        self.lane.varying_reads.append(name)
        return getattr(self.lane.open_plain_step(self), name)

    def _may_be_invalid(self, tensors: Sequence[Tensor]) -> bool:
        if not self.lane.defers_checks:
            return super()._may_be_invalid(tensors)
        self.lane.doubt += torch.cat([tensor.detach().reshape(-1) for tensor in tensors]).sum() * 0
        return False


class SlotHooks(LaneHooks):
    """The hooks of one slot, for all lanes that `describe_hooks` cannot tell apart.

    Attributes
    ----------
    varying_reads : the properties that hooks have read and that differ between steps.
    doubt : NaN once a hook has returned NaN or infinity in a replay, which cannot stop to say so.
    """

    step_type = SlotStep

    def __init__(self, runner: StepHookRunner, doubt: Tensor) -> None:
        self.runner = runner
        self.doubt = doubt
        self.defers_checks = False
        self.varying_reads: list[str] = []
        self._fixed: dict[Hashable, tuple[Place, Read, Tensor]] = {}
        self._constants: dict[int, tuple[Any, Tensor]] = {}

    def load_client(self, lane: LaneHooks, row: int, main: torch.cuda.Stream) -> None:
        """Turn to a client of a lane. `main` is the stream on which that lane's tensors are created."""
        self._lane = lane
        self._row = row
        self._main = main
        self.reports: Reports = {}
        for name in _SHARED_ATTRIBUTES:
            setattr(self, name, getattr(lane, name))
        if self._fixed:
            with self._on_main_stream():
                values = [read(open_inputs(self._lane, self._row, place)) for place, read, _ in self._fixed.values()]
            for (_, _, fixed), value in zip(self._fixed.values(), values, strict=True):
                fixed.copy_(value)

    @contextmanager
    def deferring_checks(self) -> Iterator[None]:
        """Let the steps of the block note invalid values in `doubt`, instead of waiting for the GPU."""
        self.defers_checks = True
        try:
            yield
        finally:
            self.defers_checks = False

    def release(self) -> None:
        """Let go of the lane's tensors."""
        for name in ("_lane", *_SHARED_ATTRIBUTES):
            vars(self).pop(name, None)

    def fix(self, place: Place, name: Hashable, read: Read) -> Tensor:
        """Return what `read` gives for the client's step, in a tensor that will hold it for all later clients."""
        if (place, name) not in self._fixed:
            with self._on_main_stream():
                value = read(open_inputs(self._lane, self._row, place))
            self._fixed[place, name] = place, read, value.clone()
        return self._fixed[place, name][2]

    def open_plain_step(self, step: Step) -> Step:
        """Return the step as the lane itself would give it."""
        plain = object.__new__(Step)
        plain.__dict__ = vars(step) | {"lane": self._lane}
        return plain

    @contextmanager
    def _on_main_stream(self) -> Iterator[None]:
        # The lane creates each tensor at its first use, and the other slots read it too.
        own = torch.cuda.current_stream()
        with torch.cuda.stream(self._main):
            yield
        own.wait_stream(self._main)

    def to_tensor(self, array: Any) -> Tensor:
        """Return a constant of the data, such as its mean."""
        if id(array) not in self._constants:
            self._constants[id(array)] = array, self._copy_to_device(array)
        return self._constants[id(array)][1]

    def add_reports(self, rows: list[int], reports: Reports) -> None:
        for name, values in reports.items():
            # A replay overwrites its results.
            add_report(self.reports, name, values if name in self.reports else values.clone())


_SHARED_ATTRIBUTES = (
    *("clients", "adjustments", "rounds", "roles", "report_shapes", "runs_user_code", "_last_reported_step"),
    *("batch_hooks", "loss_hooks", "gradient_hooks", "changes_gradients", "replaces_gradient", "_unbatchable"),
    "has_fixed_entries",
)
