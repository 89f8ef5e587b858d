"""Keep the average of the server's models, which the loop then evaluates and returns."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from fedsim.clients.personal.trainer import find_full_model_trainer
from fedsim.clients.training import Trainer
from fedsim.engine.round.feature import RoundFeature, RunState
from fedsim.engine.round.server_loop import ServerLoop, ServerRecord
from fedsim.server.model_average import move_average


class AverageModels(RoundFeature):
    """Averages the parameters and the floating-point buffers. Counters and flags take their latest values."""

    def __init__(self, loop: ServerLoop, window: int) -> None:
        self._loop = loop
        self._window = window
        self._integers = tuple(_locate_integer_buffers(loop.experiment.trainer))

    def start(self, state: RunState[Any]) -> None:
        state.average = state.progress.server.params.copy()

    def after_step(self, record: ServerRecord) -> None:
        state = self._loop.state
        model = self._loop.progress.server.params
        state.average = self._loop.device.move_array(state.average)
        move_average(state.average, model, record.number, self._window, self._integers)


def _locate_integer_buffers(trainer: Trainer) -> Iterator[slice]:
    buffers = trainer.layout.buffers
    if not buffers.size:
        return
    tensors = dict(find_full_model_trainer(trainer).module.named_buffers(remove_duplicate=False))
    first = trainer.layout.size
    for name, size in zip(buffers.names, buffers.sizes, strict=True):
        if not tensors[name].is_floating_point():
            yield slice(first, first + size)
        first += size
