"""The plans that say which host trains which clients, and in which wave."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedsim.backends import placement
from fedsim.backends.placement import Piece, RoundCosts, place_longest_first, split_into_waves


def find_longest_first_ideal(seconds, hosts):
    loads = [0] * hosts
    for value in sorted(seconds, reverse=True):
        loads[loads.index(min(loads))] += value
    return max(loads)


@given(st.lists(st.integers(0, 300), min_size=1, max_size=40), st.integers(1, 4), st.integers(1, 9))
@pytest.mark.slow
def test_free_moves_reach_the_longest_first_ideal_and_never_add_time(seconds, nodes, hosts):
    homes = [k % nodes % hosts for k in range(len(seconds))]
    places = place_longest_first(seconds, [0.0] * len(seconds), homes, range(hosts))
    longest = np.bincount(places, seconds).max()
    assert longest * (1 - placement.MIN_GAIN) <= find_longest_first_ideal(seconds, hosts)
    assert longest <= np.bincount(homes, seconds).max()


def test_few_clients_move_if_that_evens_the_load():
    homes = [0] * 12 + [1] * 8
    places = place_longest_first([1.0] * 20, [0.0] * 20, homes, range(2))
    assert np.bincount(places).tolist() == [10, 10]
    assert np.count_nonzero(np.array(places) != homes) == 2


@pytest.mark.parametrize(
    ("example_s", "update_bytes", "loads", "pays"),
    [
        (1e-3, 10**6, [[3000, 2000]], True),
        (1e-6, 31_400, [[3000, 2000]], False),  # A linear model.
        (1e-3, 10**9, [[3000, 2000]], False),
        (1e-3, 10**6, [[3000, 2990]], False),
        (1e-3, 10**6, [[3000], [0, 0]], False),  # The idle hosts are of another class.
        (1e-3, 10**6, [[], [3000, 0]], True),
    ],
)
def test_clients_stay_unless_moving_gains_more_than_it_costs(example_s, update_bytes, loads, pays):
    loads = [dict(enumerate(group)) for group in loads]
    assert RoundCosts(example_s, update_bytes, 1e-4, 2e9).may_moving_pay_off(loads, clients=10) == pays


@given(st.lists(st.integers(1, 60), min_size=1, max_size=12), st.integers(1, 3), st.integers(1, 6))
@pytest.mark.slow
def test_waves_are_bounded_and_keep_each_lane_whole_and_in_order(lanes, width, hosts):
    cells = [(request, lane) for request, count in enumerate(lanes) for lane in range(count) for _ in range(width)]
    pieces = [Piece(0, number, request, lane, 1, 10) for number, (request, lane) in enumerate(cells)]
    waves = split_into_waves(pieces, placement.WAVE_BYTES, hosts)
    for request in range(len(lanes)):
        in_waves = [piece for wave in waves for piece in wave if piece.request == request]
        assert in_waves == [piece for piece in pieces if piece.request == request]
    assert sum(len({(piece.request, piece.lane) for piece in wave}) for wave in waves) == sum(lanes)
    assert max(map(len, waves)) < 2 * hosts * placement.WAVE_PIECES + width
    assert len(split_into_waves(pieces, 4, hosts)) == 1
