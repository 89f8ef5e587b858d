"""Which client a node is, with and without the mod."""

import logging
import subprocess
import sys

import numpy as np
import pytest

from tests.flower.superlink import SIZES, SuperLink, deploy, descend, read_cohorts

KEY = "partition-id"
ORDERED, SHUFFLED = {500: 0, 600: 1, 700: 2}, {700: 0, 500: 1, 600: 2}
BY_EXAMPLES = {"weights": "examples", "num_examples": SIZES}


@pytest.mark.parametrize(("key", "identities"), [(KEY, None), ("site", ["z", "y", "x"])])
def test_weights_follow_the_identity(key, identities, logged):
    x = deploy(SuperLink(SHUFFLED, key), "fedavg", 1, identities=identities, **BY_EXAMPLES)
    assert x == pytest.approx([0.01, 0.09, 0.9])
    assert not logged()


def test_weights_on_the_wrong_nodes_are_reported_once(logged):
    deploy(SuperLink(SHUFFLED), "fedavg", 2, **BY_EXAMPLES)
    assert len(logged("num_examples")) == len(logged("identity_mod")) == 3


def test_names_with_unequal_weights_need_a_list(logged):
    deploy(SuperLink(SHUFFLED, "site"), "fedavg", 1, **BY_EXAMPLES)
    assert logged("identities=")


@pytest.mark.parametrize("key", [KEY, "site"])
@pytest.mark.parametrize("rule", ["fedvarp", "fedau"])
@pytest.mark.slow
def test_restarts_change_nothing(key, rule, logged):
    expected = deploy(SuperLink(ORDERED, step=descend), rule, 6, {2: {500: 0, 600: 1}, 3: {500: 0}, 4: ORDERED})
    changes = {2: {700: 0, 500: 1}, 3: {30: 0}, 4: {30: 0, 10: 1, 20: 2}}
    assert deploy(SuperLink(SHUFFLED, key, descend), rule, 6, changes) == pytest.approx(expected)
    assert not logged()


@pytest.mark.parametrize("seed", range(4))
def test_only_sampled_clients_train_whatever_their_node_ids(seed):
    options = {"probabilities": [0.3, 0.5, 0.8], "seed": seed}
    plain, restarting = SuperLink(ORDERED, step=descend), SuperLink(SHUFFLED, KEY, descend)
    changes = {round: {10 * round - client: client for client in range(3)} for round in (3, 4)}
    expected = deploy(plain, "fedstale", 6, **options)
    assert np.array_equal(deploy(restarting, "fedstale", 6, changes, **options), expected)
    assert sorted(restarting.trained) == plain.trained


def test_restart_takes_over_while_the_dead_node_is_still_listed(logged):
    grid = SuperLink(ORDERED, KEY)
    x = deploy(grid, "fedavg", 4, {2: lambda: (grid.dead.add(600), grid.nodes.update({42: 1}))})
    assert x == pytest.approx([4 / 3] * 3)
    assert len(logged()) == len(logged("600")) == 1


def test_duplicate_is_reported_counts_once_and_can_take_over(logged):
    grid = SuperLink(ORDERED, KEY)
    x = deploy(grid, "fedavg", 4, {2: ORDERED | {42: 1}, 4: {500: 0, 42: 1, 700: 2}})
    assert x == pytest.approx([4 / 3] * 3)
    assert grid.list_rounds(1) == [1, 2, 2, 3, 4]
    assert len(logged()) == len(logged("600 and 42")) == 1


@pytest.mark.parametrize("key", [None, KEY, "site"])
def test_surplus_node_gets_no_place(key, logged):
    assert deploy(SuperLink(ORDERED, key), "fedavg", 3, {2: ORDERED | {42: 3}}) == pytest.approx([1, 1, 1])
    assert len(logged("node 42")) == len(logged("num_clients")) == 1


def test_node_without_the_key_is_absent(logged):
    assert not deploy(SuperLink(ORDERED, "hospital"), "fedavg", 1).any()
    assert len(logged("hospital")) == 4
    assert len(logged("hospital", logging.ERROR)) == 1


def test_restart_without_the_mod_trains_again(logged):
    grid = SuperLink(ORDERED)
    x = deploy(grid, "fedvarp", 5, {2: {500: 0, 700: 2}, 3: {500: 0, 700: 2, 42: 1}})
    assert grid.list_rounds(1) == [1, 3, 4, 5]
    assert x == pytest.approx([5 / 3] * 3)
    assert len(logged("identity_mod")) == 1


def test_unused_place_goes_first_and_then_the_longest_vacant(tmp_path, logged):
    changes = {2: {500: 0}, 3: {41: 2}, 4: {42: 1}, 5: {500: 0}, 6: {600: 1}}
    deploy(SuperLink({500: 0, 600: 1}), "fedavg", 6, changes, out=tmp_path / "run")
    assert read_cohorts(tmp_path / "run") == [[0, 1], [0], [2], [1], [0], [2]]
    assert len(logged("identity_mod")) == 3


@pytest.mark.parametrize("dead", [set(), {600}])
def test_late_node_may_be_a_restart_only_if_another_is_silent(dead, logged):
    grid = SuperLink({500: 0, 600: 1})
    deploy(grid, "fedavg", 3, {2: lambda: (grid.dead.update(dead), grid.nodes.update({42: 2}))})
    assert len(logged("identity_mod")) == len(dead)


def test_identity_displaces_an_anonymous_node(tmp_path):
    grid = SuperLink({500: 0, 600: 2}, KEY)
    grid.without_mod.add(600)
    deploy(grid, "fedavg", 3, {2: {500: 0, 600: 2, 42: 1}, 3: {600: 2}}, out=tmp_path / "run")
    assert read_cohorts(tmp_path / "run") == [[0, 1], [0, 1, 2], [2]]


@pytest.mark.slow
def test_mod_loads_no_heavy_library():
    code = "import sys; from fedsim.flower import identity_mod; assert not {'torch', 'ray', 'pandas'} & {*sys.modules}"
    subprocess.run([sys.executable, "-c", code], check=True)
