"""Run the training phases of a personalization method, such as FedRep's training of the head and then the body."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.step_hooks.checks import PersonalizedHook
from fedsim.clients.storage_formats import Rows
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, ScenarioError, rng
from fedsim.core.client_hooks import ClientHookInputs, ClientHooks, StepHook, TrainingAdjustments, overrides
from fedsim.core.contracts import Ids
from fedsim.core.personalization import override_epochs_or_steps


def derive_batch_seed(seed: int, batches: str | None) -> int:
    """Return the seed for the mini-batches of one training phase of a personalization method.

    `batches` is a label that the method chooses. Phases with different labels train on different mini-batches. If
    `batches` is None, the result is the run's own seed.
    """
    return (
        seed if batches is None else rng.derive_rng_key(seed, f"personal.{batches}") >> 65
    )  # A scenario's seed has 63 bits.


@dataclass(frozen=True, kw_only=True)
class TrainingPhase:
    """The settings of one phase of local training in a personalization method, such as training only the head.

    Attributes
    ----------
    start : the flat starting model of all clients, or one row per client.
    is_copy : whether the phase trains a second, personal model. The strategy's corrections do not apply to it.
    epochs, steps : the length of the phase. If both are None, it is as long as ordinary local training.
    batches : a label from which the seed of the phase's mini-batches is derived. None uses the round's usual batches.
    frozen : the indices of the tensors that do not train.
    on_step : a hook that is called before each local step.
    shift, decay : the coefficients of a regularizer, which adds shift + decay * weights to every gradient.
    """

    start: Rows
    is_copy: bool
    epochs: int | None
    steps: int | None
    batches: str | None
    frozen: frozenset[int]
    on_step: StepHook | None = None
    shift: Rows | None = None
    decay: float = 0.0

    def merge_with_strategy_adjustments(self, adjustments: TrainingAdjustments, rows: slice) -> TrainingAdjustments:
        """Combine the settings of a personalization phase, such as frozen layers, with the strategy's training options.

        `adjustments` holds these options, such as a drift correction, for the clients in the slice `rows`.
        """
        # A deadline shortens only the phases that are as long as ordinary local training.
        if (self.epochs or self.steps) and (
            adjustments.max_steps is not None or adjustments.completed_steps is not None
        ):
            adjustments = replace(adjustments, max_steps=None, completed_steps=None)
        if self.is_copy:
            shift = None if self.shift is None else self.shift[rows]
            return TrainingAdjustments(
                shift,
                completed_rounds=adjustments.completed_rounds,
                completed_steps=adjustments.completed_steps,
                max_steps=adjustments.max_steps,
                draw_rounds=adjustments.draw_rounds,
                frozen=self.frozen,
                decay=self.decay,
                step_hooks=tuple(_keep_batch_hooks(adjustments.step_hooks)),
            )
        if (hook := self.on_step) is not None:
            if adjustments.on_step is not None:
                raise ScenarioError("personal: the method and a client hook both set `on_step`, but only one can")
            adjustments = replace(adjustments, on_step=lambda step: hook(replace(step, rows=step.rows + rows.start)))
        return replace(adjustments, frozen=adjustments.frozen | self.frozen) if self.frozen else adjustments


def _keep_batch_hooks(
    hooks: Sequence[tuple[ClientHooks, ClientHookInputs]],
) -> Iterator[tuple[ClientHooks, ClientHookInputs]]:
    for hook, inputs in hooks:
        if isinstance(hook, PersonalizedHook) and overrides(hook.hook, "adjust_batch"):
            yield replace(hook, is_copy=True), inputs


class PersonalizationPhaseTrainers:
    """Creates and caches a trainer for each phase of a personalization method. Phases differ in length and batches."""

    def __init__(self, full_model_trainer: Trainer, work: LocalTrainingConfig, seed: int) -> None:
        self._full_model_trainer = full_model_trainer
        self._work = work
        self._seed = seed
        self._trainers: dict[tuple[bool, int | None, int | None, str | None], Trainer] = {}

    def train(
        self,
        clients: Ids,
        round: int,
        adjustments: TrainingAdjustments,
        custom_inputs: CustomTrainingInputs | None,
        phase: TrainingPhase,
        optimizer_state: Rows | None = None,
    ) -> LaneResult:
        """Train a group of clients for one phase of a personalization method, such as training only the head.

        The next call overwrites the result.
        """
        adjustments = phase.merge_with_strategy_adjustments(adjustments, slice(0, len(clients)))
        trainer = self._get_trainer_for_phase(phase)
        return trainer.train(phase.start, clients, round, optimizer_state, adjustments, custom_inputs)

    def _get_trainer_for_phase(self, phase: TrainingPhase) -> Trainer:
        key = phase.is_copy, phase.epochs, phase.steps, phase.batches
        if key not in self._trainers:
            work = replace(self._work, proximal_mu=0.0) if phase.is_copy else self._work
            work = override_epochs_or_steps(work, phase.epochs, phase.steps)
            usual = work == self._work and phase.batches is None
            seed = derive_batch_seed(self._seed, phase.batches)
            self._trainers[key] = (
                self._full_model_trainer if usual else self._full_model_trainer.with_training_settings(work, seed)
            )
        return self._trainers[key]
