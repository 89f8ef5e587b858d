"""PyTorch's names for the options of a schedule or a loss get a hint within their own section."""

import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import from_dict

BASE = {"name": "trial", "rounds": 1, "data": {"dataset": "digits", "clients": 2}, "model": "linear"}


@pytest.mark.parametrize(
    ("path", "options", "unknown", "hint"),
    [
        ("client.schedule", {"kind": "step"}, "step_size", "'every'"),
        ("client.schedule", {"kind": "step", "every": 2}, "gamma", "'factor'"),
        ("client.schedule", {"kind": "cosine"}, "T_max", "'rounds'"),
        ("client.schedule", {"kind": "cosine", "rounds": 2}, "eta_min", "'min'"),
        ("client.schedule", {"kind": "linear"}, "total_iters", "'rounds'"),
        ("client.schedule", {"kind": "power"}, "gamma", "allowed here"),
        ("task.loss", {"kind": "cross_entropy"}, "weight", "'class_weights'"),
        ("task.loss", {"kind": "cross_entropy"}, "ignore_index", "'task.ignore_index'"),
        ("task.loss", {"kind": "mse"}, "weight", "allowed here"),
        ("client", {}, "step_size", "'lr'"),
    ],
)
def test_the_hint_prefers_the_keys_own_section(path, options, unknown, hint):
    with pytest.raises(ScenarioError, match=f"{path}.{unknown}: unknown key.*{hint}"):
        from_dict(BASE, [(path, options | {unknown: 1})])
