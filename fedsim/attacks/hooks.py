"""The client hooks that run an attack. A task without an attacker gets none, and so keeps the fast kernels."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from fedsim.core import ClientHookInputs, ClientHooks, ClientSetup, rng
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.client_hooks import Rows
from fedsim.core.messages import TRIAL_ROWS
from fedsim.core.rng import Mask
from fedsim.pipeline.hook_list import BuiltInHook, TaskContext

COMMON_ROW = "attack"
"""The name of the colluders' row in `Task.from_trial`."""


Attack = Any
"""A `fedsim.attacks.Attack`, whose module imports this one."""


@dataclass(frozen=True)
class Attacker:
    """One attacker in one round: its ID, the round, and the run's layout, data and seed."""

    client: int
    round: int
    setup: ClientSetup

    def create_generator(self) -> np.random.Generator:
        """Return a generator that depends only on the seed, the round and the client."""
        return rng.create_generator(self.setup.seed, "attack row", self.round, self.client)


@dataclass(frozen=True)
class RunAttack(BuiltInHook):
    """Stands for the attack in the list of hooks, after all hooks that change an honest row."""

    hook_order: ClassVar[int] = 90

    attack: Attack

    @property
    def reads_client_state(self) -> bool:  # type: ignore[override]  # It depends on the attack.
        """Whether training must wait for the round of arrival, which decides whether batches are poisoned."""
        return bool(self.attack.defines("poison_batch"))

    @property
    def privacy_kinds(self) -> tuple[str, ...]:
        """The attack's own class declares these."""
        return ("dp_sgd", "local", "central")

    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        """Declare that uploads change. The result of `bind` does that."""
        raise NotImplementedError

    def bind(self, context: TaskContext) -> ClientHooks | None:
        """Return the hook for a task's attackers, if it has any."""
        setup = context.setup
        task = context.task
        attackers = self.attack.choose_attackers(setup.data.num_clients, setup.seed)
        has_attackers = bool(attackers.mark(task.clients, context.arrival_round).any())
        poisons = has_attackers and self.attack.defines("poison_batch")
        if task.is_trial:
            return (_PoisonAndShow if poisons else _Show)(self.attack, attackers.mask, setup)
        if not has_attackers:
            return None
        if task.instructions.skips_communication:
            return _Poison(self.attack, attackers.mask, setup) if poisons else None
        common = None if task.from_trial is None else task.from_trial[COMMON_ROW]
        return (_PoisonAndForge if poisons else _Forge)(self.attack, attackers.mask, setup, common)


@dataclass(frozen=True, eq=False)
class _BoundAttack(ClientHooks):
    attack: Attack
    is_attacker: Mask
    setup: ClientSetup
    common_row: Rows | None = None


class _Poison(_BoundAttack):
    def adjust_batch(self, step: Any, x: Any, y: Any) -> tuple[Any, Any]:
        if self.is_attacker[step.client]:
            x, y = self.attack.poison_batch(step, x, y, self.setup)
        return x, y


class _Forge(_BoundAttack):
    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        rows = vectors[DELTA].copy()
        for position in np.flatnonzero(self.is_attacker[inputs.clients]).tolist():
            row = np.array(rows[position] if self.common_row is None else self.common_row, np.float64)
            attacker = Attacker(int(inputs.clients[position]), inputs.arrival_round, self.setup)
            # An attacker may send infinity.
            with np.errstate(over="ignore", invalid="ignore"):
                rows[position] = self.attack.forge(row, attacker).astype(rows.dtype)
        return {**vectors, DELTA: rows}


class _Show(_BoundAttack, BuiltInHook):
    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        return {TRIAL_ROWS: vectors[DELTA]}


class _PoisonAndForge(_Poison, _Forge):
    pass


class _PoisonAndShow(_Poison, _Show):
    pass
