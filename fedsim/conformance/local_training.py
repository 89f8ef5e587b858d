"""Checks that the result of custom local training depends only on its arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.conformance.simulator import Verdict, build_not_applicable_verdict, get_global_rng_states, set_check_name
from fedsim.plugins.randomness import restoring_global_generators, seed_global_random_generators


@dataclass(frozen=True)
class TrainingResult:
    """The result of one client's training: its update (d,) and its serialized state."""

    delta: npt.NDArray[np.float32]
    state: bytes | None


TrainingFunction = Callable[[Sequence[int], int, Mapping[int, bytes]], Mapping[int, TrainingResult]]


@dataclass(frozen=True)
class LocalTrainingCheckSetup:
    """The setup in which the conformance checks run a user's custom local training.

    Attributes
    ----------
    create_trainer : a function that creates a new training function, as if a new worker process had started. The
        training function takes the client ids, the round number and the clients' serialized states.
    size : the number of model parameters.
    reserialize : a function that deserializes a client's state and serializes it again.
    clients : the ids of the clients to train.
    """

    create_trainer: Callable[[], TrainingFunction]
    size: int
    reserialize: Callable[[bytes], bytes]
    clients: tuple[int, ...]


def _collect_client_states(results: Mapping[int, TrainingResult]) -> dict[int, bytes]:
    return {client: result.state for client, result in results.items() if result.state is not None}


def _convert_results_to_bytes(results: Mapping[int, TrainingResult]) -> dict[int, tuple[bytes, bytes | None]]:
    return {client: (result.delta.tobytes(), result.state) for client, result in results.items()}


def _compare_training_results(
    name: str, one: Mapping[int, TrainingResult], other: Mapping[int, TrainingResult], comparison: str
) -> Verdict:
    left = _convert_results_to_bytes(one)
    right = _convert_results_to_bytes(other)
    differ = [client for client in left if left[client] != right[client]]
    return Verdict(name, not differ, f"{comparison}: {len(differ)} of {len(left)} clients differ")


@set_check_name("seeded")
def check_repeatable(fixture: LocalTrainingCheckSetup) -> Verdict:
    """Check that custom local training gives bitwise identical results in two runs of the same round."""
    one, other = (fixture.create_trainer()(fixture.clients, 1, {}) for _ in range(2))
    return _compare_training_results("seeded", one, other, "two runs")


@set_check_name("generators")
def check_global_generators_unused(fixture: LocalTrainingCheckSetup) -> Verdict:
    """Check that custom local training neither depends on the global random generators nor changes them."""
    runs = []
    changed = False
    with restoring_global_generators():
        for seed in (0, 1):
            seed_global_random_generators(seed)
            before = get_global_rng_states()
            runs.append(fixture.create_trainer()(fixture.clients, 1, {}))
            changed |= before != get_global_rng_states()
    verdict = _compare_training_results("generators", runs[0], runs[1], "under other global seeds")
    return Verdict(
        "generators",
        verdict.holds and not changed,
        f"{verdict.observed}; global state changed: {'yes' if changed else 'no'}",
    )


@set_check_name("shape")
def check_update_shape(fixture: LocalTrainingCheckSetup) -> Verdict:
    """Check that every client update has one finite number per model parameter."""
    results = fixture.create_trainer()(fixture.clients, 1, {})
    good = all(
        result.delta.shape == (fixture.size,) and bool(np.isfinite(result.delta).all()) for result in results.values()
    )
    return Verdict("shape", good, f"{len(results)} deltas of shape ({fixture.size},)")


@set_check_name("resumes")
def check_resumable(fixture: LocalTrainingCheckSetup) -> Verdict:
    """Check that local training gives identical results after the clients' state moves to another worker."""
    train = fixture.create_trainer()
    states = _collect_client_states(train(fixture.clients, 1, {}))
    straight = train(fixture.clients, 2, states)
    elsewhere = fixture.create_trainer()(
        fixture.clients, 2, {client: fixture.reserialize(state) for client, state in states.items()}
    )
    return _compare_training_results("resumes", straight, elsewhere, "round 2 on another host")


@set_check_name("keeps")
def check_repeatable_from_client_state(fixture: LocalTrainingCheckSetup) -> Verdict:
    """Check that repeating a round of local training with the same client state gives the same result."""
    train = fixture.create_trainer()
    states = _collect_client_states(train(fixture.clients, 1, {}))
    if not states:
        return build_not_applicable_verdict("keeps", "the clients keep no state")
    return _compare_training_results(
        "keeps", train(fixture.clients, 2, states), train(fixture.clients, 2, states), "the same round twice"
    )


@set_check_name("company")
def check_clients_train_independently(fixture: LocalTrainingCheckSetup) -> Verdict:
    """Check that a client's training result does not depend on which other clients train on the same worker."""
    together = fixture.create_trainer()(fixture.clients, 1, {})
    alone = {client: fixture.create_trainer()((client,), 1, {})[client] for client in fixture.clients}
    return _compare_training_results("company", together, alone, "trained alone")
