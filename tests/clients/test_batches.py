"""Local batches are a function of (seed, round, client)."""

from __future__ import annotations

import tracemalloc
from collections import Counter
from dataclasses import replace
from itertools import chain

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedsim.clients.batches import Batches, count_processed_examples, draw_batches
from fedsim.core import LocalTrainingConfig

EPOCHS = LocalTrainingConfig(batch_size=4, local_epochs=3)
STEPS = LocalTrainingConfig(batch_size=4, local_steps=7)
DROPPING = [replace(EPOCHS, drop_last=True), replace(STEPS, drop_last=True)]
COUNTS = np.array([10, 3, 4, 0, 25, 5])
CLIENTS = np.array([2, 3, 5, 8, 11, 40])


def seen(batches: Batches, place: int) -> list[list[int]]:
    """Return the batches of one client, without the padding."""
    return [
        batches.positions[place, k, :size].tolist()
        for k, size in enumerate(batches.batch_sizes.get_client_batch_sizes(place))
    ]


def test_an_epoch_is_a_fresh_permutation_with_the_last_batch_short() -> None:
    batches = draw_batches(EPOCHS, 1, 1, CLIENTS, COUNTS)
    mine = seen(batches, 0)
    assert [len(batch) for batch in mine] == [4, 4, 2] * 3
    epochs = [list(chain(*mine[k : k + 3])) for k in (0, 3, 6)]
    assert all(sorted(epoch) == list(range(10)) for epoch in epochs)
    assert len({tuple(epoch) for epoch in epochs}) == 3


def test_local_steps_continue_into_the_next_permutation_with_full_batches() -> None:
    batches = draw_batches(STEPS, 1, 1, CLIENTS, COUNTS)
    mine = seen(batches, 0)
    assert [len(batch) for batch in mine] == [4] * 7
    stream = list(chain(*mine))
    assert sorted(stream[:10]) == sorted(stream[10:20]) == list(range(10))
    assert len(set(stream[20:])) == 8


@pytest.mark.parametrize(("work", "steps"), [(EPOCHS, [9, 3, 3, 0, 21, 6]), (STEPS, [7, 7, 7, 0, 7, 7])])
def test_each_client_takes_its_own_number_of_steps(work: LocalTrainingConfig, steps: list[int]) -> None:
    batches = draw_batches(work, 1, 1, CLIENTS, COUNTS)
    assert batches.steps.tolist() == steps
    assert batches.examples.tolist() == count_processed_examples(work, COUNTS).tolist()
    assert batches.examples.tolist() == [sum(map(len, seen(batches, place))) for place in range(len(CLIENTS))]


@pytest.mark.parametrize("work", DROPPING)
def test_drop_last_skips_the_incomplete_batch_of_each_epoch(work: LocalTrainingConfig) -> None:
    batches = draw_batches(work, 1, 1, CLIENTS, COUNTS)
    mine = seen(batches, 0)  # 10 examples: two batches of each pass, 8 examples, all different
    assert {len(batch) for batch in mine} == {4}
    passes = [list(chain(*mine[k : k + 2])) for k in range(0, len(mine) - 1, 2)]
    assert len(passes) == 3
    assert all(len(set(examples)) == 8 for examples in passes)
    assert seen(batches, 1) == [[0, 1, 2]] * len(seen(batches, 1))  # fewer than a batch: all it has
    assert batches.steps.tolist() == ([6, 3, 3, 0, 18, 3] if work.local_epochs else [7, 7, 7, 0, 7, 7])
    assert batches.examples.tolist() == count_processed_examples(work, COUNTS).tolist()
    assert batches.examples.tolist() == [sum(map(len, seen(batches, place))) for place in range(len(CLIENTS))]


@pytest.mark.parametrize("work", [EPOCHS, STEPS, *DROPPING])
def test_the_number_of_steps_is_known_without_a_draw(work: LocalTrainingConfig) -> None:
    some = COUNTS[COUNTS > 0]
    assert draw_batches(work, 1, 1, CLIENTS[COUNTS > 0], some).steps.tolist() == work.count_steps(some).tolist()


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("amount", [{"local_epochs": 2}, {"local_steps": 3}])
def test_carried_batches_continue_one_sequence_across_rounds(amount: dict[str, int], drop_last: bool) -> None:
    work = LocalTrainingConfig(batch_size=4, carry_batches=True, drop_last=drop_last, **amount)
    clients, counts = np.array([3, 9]), np.array([10, 25])
    parts = [
        draw_batches(work, 1, round, clients, counts, np.full(2, taken)) for taken, round in enumerate((2, 7, 8, 40))
    ]
    at_once = replace(work, **{key: 4 * value for key, value in amount.items()})
    whole = draw_batches(at_once, 1, 1, clients, counts, np.zeros(2, np.int64))
    for place in (0, 1):
        assert list(chain(*(seen(part, place) for part in parts))) == seen(whole, place)
    # clients with different histories share a lane
    mixed = draw_batches(work, 1, 9, clients, counts, np.array([3, 1]))
    assert (seen(mixed, 0), seen(mixed, 1)) == (seen(parts[3], 0), seen(parts[1], 1))


def test_carried_batches_use_all_examples_before_reshuffling() -> None:
    work = LocalTrainingConfig(batch_size=4, carry_batches=True, local_steps=1)
    one = np.array([3])
    stream = [seen(draw_batches(work, 1, 1, one, np.array([12]), np.array([taken])), 0)[0] for taken in range(6)]
    assert sorted(chain(*stream[:3])) == sorted(chain(*stream[3:])) == list(range(12))
    assert stream[:3] != stream[3:]


@pytest.mark.parametrize("work", [EPOCHS, STEPS])
def test_a_client_with_one_batch_is_not_shuffled(work: LocalTrainingConfig) -> None:
    batches = draw_batches(work, 1, 1, CLIENTS, COUNTS)
    assert all(batch == [0, 1, 2] for batch in seen(batches, 1))
    assert all(batch == [0, 1, 2, 3] for batch in seen(batches, 2))
    assert seen(batches, 3) == []


def test_padding_repeats_an_example_of_the_batch() -> None:
    batches = draw_batches(EPOCHS, 1, 1, CLIENTS, COUNTS)
    short = batches.positions[0, 2]
    assert short[2] == short[3] == short[1]
    assert (batches.positions >= 0).all()
    assert (batches.positions < np.maximum(COUNTS, 1)[:, None, None]).all()


counts = st.lists(st.integers(0, 30), min_size=1, max_size=6)


@given(
    counts, st.sampled_from([EPOCHS, STEPS, LocalTrainingConfig(batch_size=7), *DROPPING]), st.integers(1, 5), st.data()
)
@pytest.mark.slow
def test_a_clients_batches_do_not_depend_on_other_clients(
    counts: list[int], work: LocalTrainingConfig, round: int, data: st.DataObject
) -> None:
    clients = np.cumsum(data.draw(st.lists(st.integers(1, 9), min_size=len(counts), max_size=len(counts))))
    sizes = np.array(counts)
    together = draw_batches(work, 3, round, clients, sizes)
    for place in range(len(counts)):
        own = slice(place, place + 1)
        assert seen(together, place) == seen(draw_batches(work, 3, round, clients[own], sizes[own]), 0)


def test_the_fast_path_for_equal_sized_clients_draws_the_same_batches() -> None:
    alike = draw_batches(STEPS, 3, 1, np.array([1, 4, 6]), np.array([10, 10, 10]))
    mixed = draw_batches(STEPS, 3, 1, np.array([1, 4, 6, 7]), np.array([10, 10, 10, 3]))
    assert alike.batch_sizes.is_uniform
    assert not mixed.batch_sizes.is_uniform
    assert [seen(alike, place) for place in range(3)] == [seen(mixed, place) for place in range(3)]


def first_batch(seed: int, round: int, client: int) -> list[int]:
    return seen(draw_batches(LocalTrainingConfig(batch_size=20), seed, round, np.array([client]), np.array([100])), 0)[
        0
    ]


def test_seed_round_and_client_each_change_the_draw() -> None:
    drawn = [first_batch(*key) for key in ((1, 1, 1), (2, 1, 1), (1, 2, 1), (1, 1, 2))]
    assert len({tuple(batch) for batch in drawn}) == 4
    assert drawn[0] == first_batch(1, 1, 1)


def test_every_example_is_equally_likely_to_come_first() -> None:
    clients: npt.NDArray[np.int64] = np.arange(6000)
    batches = draw_batches(LocalTrainingConfig(batch_size=1, local_steps=1), 1, 1, clients, np.full(6000, 6))
    found = Counter(batches.positions[:, 0, 0].tolist())
    statistic = sum((found[place] - 1000) ** 2 / 1000 for place in range(6))
    assert statistic < 20.5  # chi-square with 5 degrees of freedom: 0.1 %


@pytest.mark.parametrize("work", [STEPS, DROPPING[1]])
def test_clients_that_outlast_their_steps_get_the_same_batches_beside_a_small_one(work):
    counts = np.array([29, 100, 31, 3])
    without, beside = (draw_batches(work, 1, 2, CLIENTS[:end], counts[:end]) for end in (3, 4))
    assert [seen(without, k) for k in range(3)] == [seen(beside, k) for k in range(3)]


def test_one_large_client_does_not_widen_the_permutations_of_all():
    counts = np.array([30_000, *[30] * 299])
    tracemalloc.start()
    draw_batches(STEPS, 1, 2, np.arange(300), counts)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 8 * len(counts) * counts.max() / 2
