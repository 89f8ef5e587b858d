"""Training alone without overfitting, for `personal: {method: local, reference: true}`.

Beside its model, each client trains a *scout* on four fifths of its examples, and scores it on the rest. The client
keeps its model as it was when the scout scored best. So no example is lost to the model, and no test example is read.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial
from typing import cast

import numpy as np
import numpy.typing as npt

from fedsim.clients.client_evaluation import evaluate_client_models
from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.training import Trainer
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.personalization import PersonalMethod
from fedsim.data import Partitioned
from fedsim.task import LearningTask

HELD_OUT_FRACTION = 0.2


def is_scored(round: int) -> bool:
    """Return whether the scouts are scored: eight times while the number of rounds doubles.

    >>> [round for round in range(14, 41) if is_scored(round)]
    [14, 15, 16, 18, 20, 22, 24, 26, 28, 30, 32, 36, 40]
    """
    return round % (1 << max(0, round.bit_length() - 4)) == 0


class AloneTrainer(PersonalTrainer):
    """Trains each client's model and its scout. `split` has the scouts' examples, and the rest as `own_test`.

    A client's state is its model, its scout, the model that it keeps, the scout's least error, and whether the scout's
    latest error was the least. In that case, the kept model follows the current one.
    """

    def __init__(self, whole: Trainer, method: PersonalMethod, split: Partitioned, task: LearningTask | None) -> None:
        super().__init__(whole, method, None)
        size = self.personal_state_size
        self._scout_columns = slice(size, 2 * size)
        self._kept_columns = slice(2 * size, 3 * size)
        model = self._state_layout.initial_state
        record = self._arrays.move_array(np.array([np.finfo(np.float32).max, 1], np.float32))
        self._state_layout.initial_state = np.concatenate([model, model, model, record])
        self.personal_state_size = 3 * size + 2
        self.memory = Memory(self.personal_state_size, device=self._arrays)

        config = self._config
        device = str(self._device)
        assert split.own_test is not None
        self._can_be_scored = split.own_test.num_examples > 0
        # The main process only describes its trainer, and needs neither.
        self._get_scouts = cache(
            lambda: PersonalTrainer(Trainer(config, whole.work, split, self._seed, device, self._loss), method, None)
        )
        kernel = self.kernel_choice.kernel
        self._get_evaluator = cache(
            partial(Evaluator, config, split, None, self._arrays, task, self._seed, kernel=kernel)
        )

    def with_personal_state_store(self, memory: Memory) -> PersonalTrainer:
        other = super().with_personal_state_store(memory)
        # Joined lanes would bypass `train`.
        other.lane_splitter = None
        return other

    def build_client_models(self, params: Parameters, clients: Ids) -> tuple[Rows, npt.NDArray[np.bool_]]:
        states, seen = self._read_personal_states(clients)
        return self._assemble_full_client_models(params, states[:, self._kept_columns]), seen

    def train(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        optimizer_state: npt.NDArray[np.float32] | None = None,
        adjustments: TrainingAdjustments = NO_ADJUSTMENTS,
        custom_inputs: CustomTrainingInputs | None = None,
    ) -> LaneResult:
        states = self._read_personal_states(clients)[0]
        scouts = self._train_scouts(params, states[:, self._scout_columns], clients, round)
        result = super().train(params, clients, round, optimizer_state, adjustments, custom_inputs)
        models = cast(Rows, result.personal_state)

        record = np.array(states[:, -2:])  # (clients, 2)
        if is_scored(round):
            errors = self._measure_errors(params, scouts, clients).astype(np.float32)
            # Without a score, or with a tie, the client goes on.
            record[:, 1] = ~(errors > record[:, 0])
            record[:, 0] = np.fmin(errors, record[:, 0])
        record = self._arrays.move_array(record)
        kept = np.where(record[:, 1:] > 0, models, states[:, self._kept_columns])
        return replace(result, personal_state=np.concatenate([models, scouts, kept, record], axis=1))

    def _train_scouts(self, params: Parameters, scouts: Rows, clients: Ids, round: int) -> Rows:
        trainer = self._get_scouts()
        run = partial(trainer._phases.train, clients, round, trainer._default_adjustments, None, optimizer_state=None)
        return cast(Rows, trainer._run_personalization_method(run, params, scouts, round).personal_state)

    def _measure_errors(self, params: Parameters, scouts: Rows, clients: Ids) -> Vector:
        """Return the clients' metric, negated if higher is better, or NaN for a client that holds nothing out."""
        evaluator = self._get_evaluator()
        errors = np.full(len(clients), np.nan)
        rows = self._can_be_scored[clients]
        if evaluator.metrics and evaluator.metrics[0].better is not None:
            models = self._assemble_full_client_models(params, scouts)
            scores = evaluate_client_models(evaluator, lambda some: models[clients.searchsorted(some)], clients[rows])
            errors[rows] = -scores if evaluator.metrics[0].better == "higher" else scores
        return errors
