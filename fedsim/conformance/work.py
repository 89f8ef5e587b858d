"""Checks that the result of custom local training depends only on its arguments."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.conformance.play import Verdict, not_applicable


@dataclass(frozen=True)
class TrainingResult:
    """The result of one client's training: its update (d,) and its serialized state."""

    delta: npt.NDArray[np.float32]
    state: bytes | None


Trains = Callable[[Sequence[int], int, Mapping[int, bytes]], Mapping[int, TrainingResult]]


@dataclass(frozen=True)
class TrainingFixture:
    """A test fixture for local training.

    Attributes
    ----------
    open : returns a fresh training function, as a new process would have it. That function takes the clients, the round
        and the clients' serialized states.
    size : d, the number of parameters.
    again : deserializes a client's state and serializes it again.
    clients : the clients to train.
    """

    open: Callable[[], Trains]
    size: int
    again: Callable[[bytes], bytes]
    clients: tuple[int, ...]


def _collect_states(done: Mapping[int, TrainingResult]) -> dict[int, bytes]:
    return {client: one.state for client, one in done.items() if one.state is not None}


def _convert_results_to_bytes(done: Mapping[int, TrainingResult]) -> dict[int, tuple[bytes, bytes | None]]:
    return {client: (one.delta.tobytes(), one.state) for client, one in done.items()}


def _compare_results(
    law: str, one: Mapping[int, TrainingResult], other: Mapping[int, TrainingResult], what: str
) -> Verdict:
    left, right = _convert_results_to_bytes(one), _convert_results_to_bytes(other)
    differ = [client for client in left if left[client] != right[client]]
    return Verdict(law, not differ, f"{what}: {len(differ)} of {len(left)} clients differ")


def is_seeded(bench: TrainingFixture) -> Verdict:
    """*seeded*: two runs of the same round give bitwise identical results."""
    one, other = (bench.open()(bench.clients, 1, {}) for _ in range(2))
    return _compare_results("seeded", one, other, "two runs")


def check_global_generators_unused(bench: TrainingFixture) -> Verdict:
    """*generators*: the training neither depends on the global random state nor changes it."""
    state, numpy_state = random.getstate(), np.random.get_state()  # noqa: NPY002
    try:
        found, moved = [], False
        for number in (0, 1):
            random.seed(number)
            np.random.seed(number)  # noqa: NPY002
            before = random.getstate(), np.random.get_state()[1].tolist()  # type: ignore[index]  # noqa: NPY002
            found.append(bench.open()(bench.clients, 1, {}))
            moved |= before != (random.getstate(), np.random.get_state()[1].tolist())  # type: ignore[index]  # noqa: NPY002
    finally:
        random.setstate(state)
        np.random.set_state(numpy_state)  # noqa: NPY002
    verdict = _compare_results("generators", found[0], found[1], "under other global seeds")
    return Verdict(
        "generators", verdict.holds and not moved, f"{verdict.seen}; global state changed: {'yes' if moved else 'no'}"
    )


def has_a_shape(bench: TrainingFixture) -> Verdict:
    """*shape*: every update has one finite number per parameter."""
    done = bench.open()(bench.clients, 1, {})
    good = all(one.delta.shape == (bench.size,) and bool(np.isfinite(one.delta).all()) for one in done.values())
    return Verdict("shape", good, f"{len(done)} deltas of shape ({bench.size},)")


def goes_on_from_its_state(bench: TrainingFixture) -> Verdict:
    """*resumes*: client state that is saved and restored in another host continues with identical results."""
    here = bench.open()
    kept = _collect_states(here(bench.clients, 1, {}))
    straight = here(bench.clients, 2, kept)
    elsewhere = bench.open()(bench.clients, 2, {client: bench.again(state) for client, state in kept.items()})
    return _compare_results("resumes", straight, elsewhere, "round 2 on another host")


def check_repeatable_from_state(bench: TrainingFixture) -> Verdict:
    """*keeps*: repeating a round with the same client state gives the same result."""
    here = bench.open()
    kept = _collect_states(here(bench.clients, 1, {}))
    if not kept:
        return not_applicable("keeps", "the clients keep no state")
    return _compare_results("keeps", here(bench.clients, 2, kept), here(bench.clients, 2, kept), "the same round twice")


def check_clients_independent(bench: TrainingFixture) -> Verdict:
    """*company*: a client's result does not depend on which other clients train on the same host."""
    together = bench.open()(bench.clients, 1, {})
    alone = {client: bench.open()((client,), 1, {})[client] for client in bench.clients}
    return _compare_results("company", together, alone, "trained alone")
