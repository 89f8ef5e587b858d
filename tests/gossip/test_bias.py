"""The clients' shares predict where gossip settles, and a run without them says why."""

from pathlib import Path

import numpy as np
import pytest

from fedsim.cli import main
from tests.clients.fakes import full_except
from tests.gossip.test_rare import ref

# Client i pulls toward the unit vector e_i, so the mean model settles at the clients' true shares.
CORNERS = {
    "name": "corners",
    "rounds": 3,
    "engine": {"kind": "serial", "nodes": 1},
    "evaluate": {"every": 10_000},
    "data": {"dataset": "quadratic", "centers": np.eye(6).tolist()},
    "model": {"name": "point", "init": [1 / 6] * 6},
    "client": {"local_steps": 1, "lr": 0.02},
    "groups": {f"c{client}": {"size": 1} for client in range(6)},
    "strategy": {"name": "gossip", "preset": "plain"},
}
RING = [[i, (i + 1) % 6] for i in range(6)]
SKEWED = {"kind": "edges", "pairs": RING + [[i, 0] for i in range(1, 5)], "directed": True}
UNEQUAL = {"participation": {"kind": "schedule", "cohorts": [[0, 1, 2], [0, 1, 3], [0, 1, 2, 4], [0, 5]]}}
CASES = {
    "directed": {"strategy.topology": SKEWED},
    "pulls": UNEQUAL | {"strategy.preset": "churn"},
    # The prediction needs models that mix, so every edge of the ring must be live in some round.
    "directed with pulls": {
        "participation": {"kind": "schedule", "cohorts": [[0, 1, 2], [0, 1, 2, 3, 4, 5], [0, 1, 4, 5]]},
        "strategy.topology": SKEWED,
        "strategy.rejoin": "pull",
    },
    "rare": UNEQUAL | {"strategy.preset": "rare"},
    "partial work": {
        "client": {"local_steps": 4, "lr": 0.005},
        "devices": {"steps_per_s": [1, 1, 1, 2, 4, 4], "deadline_s": 1.1, "late": "partial"},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("name", full_except(CASES, "directed with pulls"))
def test_shares_predict_where_gossip_settles(name, run):
    result = run(CORNERS, CASES[name] | {"rounds": 300})
    settled, bias = result.arrays["nodes"].mean(axis=0), result.read("objective_tv")[300]
    shares = [result.run.final[f"group_weight.c{client}"] for client in range(6)]
    assert bias == pytest.approx(0.5 * np.abs(settled - 1 / 6).sum(), rel=0.15)
    assert 0.5 * np.abs(settled - shares).sum() < 0.15 * bias


@pytest.mark.parametrize(
    ("topology", "favors"),
    [
        (SKEWED, True),
        (SKEWED | {"directed": False}, False),
        (SKEWED | {"pairs": RING}, False),
        (ref("broadcast"), True),
    ],
    ids=["directed", "undirected", "directed ring", "plugin"],
)
def test_directed_graph_warns_if_it_favors_clients(topology, favors, run, caplog):
    result = run(CORNERS, {"strategy.topology": topology})
    assert ("directed edges" in caplog.text) == (result.read("objective_tv")[3] > 1e-12) == favors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"strategy.asynchronous": {}}, "asynchronous"),
        ({"strategy.average": ref("median")}, "custom average"),
        ({"data.centers": [[0]] * 1001, "model.init": [1], "groups": None, "strategy.topology": "sampled"}, "1,001"),
    ],
)
def test_run_without_shares_says_why(keys, cause, run):
    result = run(CORNERS, keys | UNEQUAL)
    assert cause in result.summary["objective_tv"]["missing"]
    assert result.read("objective_tv") == result.read("group_weight.c0") == {}


@pytest.mark.slow
@pytest.mark.parametrize(("key", "shown"), [("tracking=true", "unreliable"), ("asynchronous={}", "asynchronous")])
def test_terminal_shows_the_reason(key, shown, run, capsys):
    run(CORNERS)
    assert main(["run", "run0.yaml", "--set", f"strategy.{key}", "--out", "shown"]) == 0
    assert shown in "".join(capsys.readouterr()).partition("bias of the weights")[2]


def test_hook_keeps_its_own_objective_tv(run):
    Path("hook.py").write_text("def bias(server, test):\n    return {'objective_tv': 7.0}\n")
    result = run(CORNERS, {"evaluate.hooks": ["./hook.py:bias"]})
    assert result.read("objective_tv") == {0: 7, 3: 7}
