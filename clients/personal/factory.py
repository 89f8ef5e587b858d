"""Choose the trainer for a personalization method."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace

from fedsim.clients.custom.kernel import CustomTrainingFactory
from fedsim.clients.personal.alone import HELD_OUT_FRACTION, AloneTrainer
from fedsim.clients.personal.trainer import PersonalTrainer
from fedsim.clients.training import Trainer
from fedsim.core import ClientData, LocalTrainingConfig, ScenarioError
from fedsim.core.personalization import PersonalMethod
from fedsim.data.reading.validation_set import replace_test_set_with_validation_set
from fedsim.models import Model
from fedsim.personal.local import LocalOnly
from fedsim.task import LearningTask, Loss

log = logging.getLogger(__name__)


def create_trainer(
    config: Model,
    work: LocalTrainingConfig,
    data: ClientData,
    seed: int,
    device: str = "cpu",
    loss: Loss | None = None,
    custom_work: CustomTrainingFactory | None = None,
    method: PersonalMethod | None = None,
    task: LearningTask | None = None,
) -> Trainer:
    """Return a `PersonalTrainer` for a personalization method, and otherwise a plain `Trainer`."""
    if method is None:
        return Trainer(config, work, data, seed, device, loss, custom_work)
    # Only the shared part of an update is clipped, which the trainer of the whole model cannot do.
    whole = Trainer(config, replace(work, clip_update=None), data, seed, device, loss, custom_work)
    if isinstance(method, LocalOnly) and method.reference:
        if custom_work is None:
            with suppress(ScenarioError):
                split = replace_test_set_with_validation_set(data, HELD_OUT_FRACTION, seed)
                return AloneTrainer(whole, method, split, task)
        log.warning("local: no examples can be held out to choose its length, so it trains for all rounds")
    return PersonalTrainer(whole, method, work.clip_update)
