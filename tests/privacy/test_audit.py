"""Attack each kind on neighboring inputs, and compare the attack's lower bound on epsilon with the reported one.

The canary's update is clipped to C in a known direction, which is the worst case. Each client (or, for `central`, each
round) is one independent trial. The attack guesses "canary" if the output exceeds a threshold. For any such test,
true positive rate <= exp(epsilon) * false positive rate + delta.
"""

import numpy as np
import pytest
from scipy.stats import beta

from fedsim.privacy.config import ClientSidePrivacy
from fedsim.server import sum_noise
from tests.privacy.conftest import QUADRATIC, private

TRIALS, DELTA, FAR = 1000, 0.05, 1e6
THRESHOLDS = (0.8, 1.0, 1.2, 1.6, 2.0, 2.4)
"""In units of the distance between the neighbors' means."""


def bound_epsilon(canary, neighbor):
    """Return a lower bound that holds with probability 0.95, by Clopper and Pearson over all thresholds."""
    level, bounds = 0.05 / (2 * len(THRESHOLDS)), [0.0]
    for threshold in THRESHOLDS:
        hits, alarms = (canary > threshold).sum(), (neighbor > threshold).sum()
        true_rate = beta.ppf(level, hits, TRIALS - hits + 1) if hits else 0.0
        if true_rate > DELTA:
            bounds.append(np.log((true_rate - DELTA) / beta.ppf(1 - level, alarms + 1, TRIALS - alarms)))
    return max(bounds)


def describe_problem(centers, kind, noise):
    keys = {"data": {"dataset": "quadratic", "centers": [[center] for center in centers]}, "model.init": [0.0]}
    keys |= {"client": {"local_steps": 1, "lr": 1.0}, "participation": {"kind": "full"}, "rounds": 1}
    return keys | private(kind, clip=1.0, noise=noise, delta=DELTA)


def attack_clients(run, uploads, kind):
    # Under `local` the neighbor's data is replaced. Under `dp_sgd` its gradient is zero.
    neighbor, distance = (-FAR, 2.0) if kind == "local" else (0.0, 1.0)
    result = run(
        QUADRATIC, describe_problem([FAR] * TRIALS + [neighbor] * TRIALS, kind, distance) | {"engine.nodes": 1}
    )
    outputs = (np.concatenate(uploads)[:, 0] + distance - 1.0) / distance
    return bound_epsilon(outputs[:TRIALS], outputs[TRIALS:]), result.summary["final"]["dp_epsilon"]


def attack_server(run, states):
    problem, outputs = describe_problem([FAR], "central", 1.0), []
    for seed, lr in enumerate((1.0, 0.0)):
        states.clear()
        run(QUADRATIC, problem | {"rounds": TRIALS, "evaluate.every": TRIALS, "client.lr": lr, "seed": seed})
        outputs.append(np.diff([0.0, *(state.params.item() for state in states)]))
    return bound_epsilon(*outputs), run(QUADRATIC, problem).summary["final"]["dp_epsilon"]


@pytest.mark.parametrize("is_halved", [False, True])
@pytest.mark.parametrize("kind", ["local", *(pytest.param(k, marks=pytest.mark.full) for k in ("dp_sgd", "central"))])
@pytest.mark.slow
def test_the_audit_fails_only_if_the_noise_is_secretly_halved(run, uploads, states, monkeypatch, kind, is_halved):
    if is_halved:
        draw = sum_noise.draw_server_noise
        monkeypatch.setattr(sum_noise, "draw_server_noise", lambda *key: draw(*key) / 2)
        monkeypatch.setattr(ClientSidePrivacy, "get_noise", lambda self, client: self.noise / 2)
    found, reported = attack_server(run, states) if kind == "central" else attack_clients(run, uploads, kind)
    print(f"{kind}: lower bound {found:.2f}, reported {reported:.2f}")  # noqa: T201
    assert found > reported if is_halved else 0.3 < found < reported
