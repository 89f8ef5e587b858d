"""`data.validation` holds out training examples and uses them instead of the test set."""

from __future__ import annotations

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.data.digits import Digits
from fedsim.data.reading.token_windows import TokenWindowSplitter
from fedsim.data.reading.validation_set import replace_test_set_with_validation_set
from fedsim.data.synthetic import Synthetic, SyntheticData
from fedsim.scenario import from_dict


def test_the_validation_set_is_removed_from_the_training_data() -> None:
    whole = Digits(clients=7).load(seed=1)
    part = replace_test_set_with_validation_set(whole, 0.25, seed=1)
    assert (part.num_examples == whole.num_examples - whole.num_examples // 4).all()
    assert part.test is not None
    left = np.setdiff1d(whole.order, part.order)
    assert len(left) == len(part.test.y) == len(whole.order) - len(part.order)
    assert (np.sort(part.test.y) == np.sort(whole.y[left])).all()
    assert (np.sort(part.test.x.sum((1, 2, 3))) == np.sort((whole.x[left] / np.float32(16)).sum((1, 2, 3)))).all()
    assert (replace_test_set_with_validation_set(whole, 0.25, seed=1).order == part.order).all()
    assert not np.array_equal(replace_test_set_with_validation_set(whole, 0.25, seed=2).order, part.order)


@pytest.mark.parametrize("own", [None, 0.3])
def test_clients_are_evaluated_on_their_own_validation_examples(own: float | None) -> None:
    whole = Digits(clients=7, test_per_client=own).load(seed=1)
    part = replace_test_set_with_validation_set(whole, 0.25, seed=1)
    assert part.own_test is not None
    assert part.own_test.num_examples.tolist() == (whole.num_examples // 4).tolist()
    assert np.array_equal(np.sort(np.concatenate([part.order, part.own_test.order])), np.sort(whole.order))


@pytest.mark.parametrize(("stride", "overlap"), [(1, 4), (2, 2), (4, 1)])
def test_windows_that_overlap_share_no_targets_with_those_held_out(stride: int, overlap: int) -> None:
    whole = TokenWindowSplitter(window=5, stride=stride, test_fraction=0.1).build_client_data(
        [np.arange(60), np.arange(100, 108)], 200, "a text"
    )
    part = replace_test_set_with_validation_set(whole, 0.25, seed=1)
    assert part.test is not None
    assert part.own_test is not None
    assert not np.isin(part.y[part.order], part.test.y).any()
    first, short = whole.num_examples
    assert part.own_test.num_examples.tolist() == [first // 4, 0]
    assert part.num_examples.tolist() == [first - first // 4 - overlap, short]


def test_examples_made_on_demand_are_held_out_like_those_in_memory() -> None:
    config = Synthetic(clients=5, examples=9, dimension=3)
    made = SyntheticData(config, 1, np.full(5, 9), None)
    held = config.load(1)
    found, wanted = (
        replace_test_set_with_validation_set(made, 0.4, 1),
        replace_test_set_with_validation_set(held, 0.4, 1),
    )
    assert found.test is not None
    assert wanted.test is not None
    assert (found.test.x == wanted.test.x).all()
    assert (found.x[found.order] == wanted.x[wanted.order]).all()


def test_an_empty_validation_set_is_rejected() -> None:
    with pytest.raises(ScenarioError, match="empty validation set"):
        replace_test_set_with_validation_set(Digits(clients=30).load(seed=1), 0.01, seed=1)


def test_validation_is_rejected_for_the_quadratic_dataset() -> None:
    toy = {"dataset": "quadratic", "centers": [[0.0], [2.0]]}
    with pytest.raises(ScenarioError, match=r"validation: .*quadratic"):
        from_dict({"name": "q", "rounds": 1, "data": toy, "model": {"name": "point"}, "validation": 0.2})
