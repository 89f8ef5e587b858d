"""`client.carry_batches`: count each client's rounds, so that it resumes its shuffled data where it stopped."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedsim.core import ClientHookInputs, ClientSetup, TrainedClients, TrainingAdjustments
from fedsim.core.client_hooks import Rows
from fedsim.pipeline.hook_list import BuiltInHook

COMPLETED_ROUNDS = "taken"
COMPLETED_STEPS = "steps taken"


class CountRounds(BuiltInHook):
    """Counts the rounds in which each client produced a valid update."""

    reads_client_state = True

    def declare_state(self, setup: ClientSetup) -> Mapping[str, Rows]:
        return {COMPLETED_ROUNDS: np.zeros((), np.float32)}

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        return TrainingAdjustments(completed_rounds=lane.stored[COMPLETED_ROUNDS].astype(np.int64))

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        return {COMPLETED_ROUNDS: lane.stored[COMPLETED_ROUNDS] + 1}


class CountSteps(BuiltInHook):
    """Counts each client's steps, because partial work makes its rounds differ in length."""

    reads_client_state = True

    def declare_state(self, setup: ClientSetup) -> Mapping[str, Rows]:
        return {COMPLETED_STEPS: np.zeros((), np.int64)}

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        return TrainingAdjustments(completed_steps=lane.stored[COMPLETED_STEPS].astype(np.int64))

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        return {COMPLETED_STEPS: lane.stored[COMPLETED_STEPS] + trained.steps}
