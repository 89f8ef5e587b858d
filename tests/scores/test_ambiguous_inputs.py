"""An input with two readings is refused before training, and runs once its key is set."""

import numpy as np
import pandas as pd
import pytest
from torch import nn

from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.scores.conftest import describe, train

ROWS = {"path": "rows.csv", "label": "y"}
TOKENS = {"path": "tokens.npz"}


def write_labels(labels, **more):
    rows = {"a": np.random.default_rng(0).normal(size=120), "y": np.resize(labels, 120), **more}
    pd.DataFrame(rows).to_csv("rows.csv", index=False)


@pytest.mark.parametrize(
    ("labels", "renamed", "count"),
    [
        (["yes", "no", "Yes"], {"Yes": "yes"}, 2),
        (["AA", "Aa", "aa"], {}, 3),
        (["a", "A", "b"], {"a": "a", "A": "A"}, 3),
        (["EU", "NA"], {"NA": "NA"}, 2),
        (["yes", "no", "?"], {"?": ""}, 2),
        ([*"123456789", "10+"], {}, 10),
    ],
)
def test_doubtful_labels(labels, renamed, count):
    write_labels(labels)
    with pytest.raises(ScenarioError, match="rename_labels"):
        from_dict(describe(ROWS)).load_data()
    assert from_dict(describe(ROWS | {"rename_labels": renamed, "missing": "drop"})).load_data().num_classes == count


def test_a_repeated_outlier_is_no_code():
    write_labels([0, 1], b=[*range(118), 1234, 1234])
    assert from_dict(describe(ROWS)).load_data().input_shape == (2,)


def test_a_negative_label():
    write_labels([-1, 0, 1])
    with pytest.raises(ScenarioError, match=r"task\.ignore_index: -1"):
        build_experiment(from_dict(describe(ROWS)))
    assert build_experiment(from_dict(describe(ROWS, task={"ignore_index": -1}))).data.num_classes == 2
    assert build_experiment(from_dict(describe(ROWS, task={"loss": "cross_entropy"}))).data.num_classes == 3


def test_ids_that_fit_as_names_and_as_positions():
    write_labels([0, 1], site=np.arange(120) // 40 + 1)

    def build(**ids):
        groups = {"listed": {"clients": [1], **ids}, "others": {}}
        return build_experiment(from_dict(describe(ROWS | {"client": "site"}, groups=groups)))

    with pytest.raises(ScenarioError, match="client_ids"):
        build()
    assert build(client_ids="names").membership.order[0] == 0
    assert build(client_ids="positions").membership.order[0] == 1


def write_tokens(targets):
    """Write random tokens, of which the second half of each row is padding."""
    tokens = np.random.default_rng(0).integers(1, 9, (400, 13))
    tokens[np.arange(13) >= 5 + np.arange(400)[:, None] % 4] = 0
    np.savez("tokens.npz", x=tokens[:, :-1], y=tokens[:, targets])


def create_tagger(**embedding):
    return nn.Sequential(nn.Embedding(9, 8, **embedding), nn.Linear(8, 9))


def test_declared_padding_does_not_count():
    write_tokens(slice(1, None))
    final = train(describe(TOKENS), model=create_tagger(padding_idx=0)).final
    assert final["test_accuracy"] < 0.2
    counted = train(describe(TOKENS, task={"ignore_index": -100}), model=create_tagger(padding_idx=0)).final
    assert counted["test_accuracy"] > 0.45


def test_padding_that_is_only_guessed():
    write_tokens(slice(1, None))
    with pytest.raises(ScenarioError, match=r"task\.ignore_index: 0"):
        train(describe(TOKENS), model=create_tagger())
    assert train(describe(TOKENS, task={"ignore_index": 0}), model=create_tagger()).final["test_accuracy"] < 0.2


def test_unshifted_targets():
    write_tokens(slice(-1))
    with pytest.raises(ScenarioError, match="shift them"):
        train(describe(TOKENS), model=create_tagger(padding_idx=0))


def test_either_of_the_codes_1_and_2_may_be_positive():
    write_labels([1, 2, 2])
    with pytest.raises(ScenarioError, match=r"task\.positive: 1"):
        build_experiment(from_dict(describe(ROWS, task={"metrics": ["recall"]})))
    for positive, count in (1, 32), (2, 64):
        data = build_experiment(from_dict(describe(ROWS, task={"metrics": ["recall"], "positive": positive}))).data
        assert data.label_counts().sum(axis=0)[1] == count
