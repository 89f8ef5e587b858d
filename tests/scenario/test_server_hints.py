"""A misplaced option of the server's step is sent to the server's key, and not to the client's."""

import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import from_dict

BASE = {"name": "s", "rounds": 1, "data": {"dataset": "digits", "clients": 2}, "model": "linear"}


@pytest.mark.parametrize(
    ("strategy", "hint"),
    [
        ({"name": "fedadam", "server_optimizer": {"lr": 0.1}}, "'strategy.server_lr'"),
        ({"name": "fedadam", "server_optimizer": {"weight_decay": 0.1}}, "'strategy.server_weight_decay'"),
        ({"name": "fedadam", "server_optimizer": {"betas": [0.9, 0.99]}}, "'beta"),
        ({"name": "fedadam", "tau": 1e-9}, "'strategy.server_optimizer.tau'"),
        ({"name": "fedavgm", "momentum": 0.5}, "'strategy.server_optimizer.momentum'"),
        ({"name": "fedau", "lr": 0.5}, "'server_lr'"),
        ({"name": "fedau", "momentum": 0.5}, "'server_optimizer: {momentum"),
    ],
)
def test_the_first_hint_is_the_servers_key(strategy, hint):
    with pytest.raises(ScenarioError) as caught:
        from_dict(BASE | {"strategy": strategy})
    assert f"did you mean {hint}" in str(caught.value)
