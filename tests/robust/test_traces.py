"""Rules and attacks against traces by hand, each through a scenario file."""

import numpy as np
import pytest

from tests.robust.scenarios import CENTERS, DIGITS, TRACE, schedule
from tests.strategies.local_methods.conftest import TABLE

RULES = {
    "fedavg": ({"name": "fedavg"}, (3.6, -1.2)),
    "median": ({"name": "median"}, (2, 0)),
    "trimmed_mean": ({"name": "trimmed_mean", "f": 1}, (2.666667, 0.333333)),
    "share": ({"name": "trimmed_mean", "f": 0.39}, (2.666667, 0.333333)),
    "oracle": ({"name": "trimmed_mean", "f": "oracle"}, (2.666667, 0.333333)),
    "krum": ({"name": "krum", "f": 1}, (1, 0)),
    "multi_krum": ({"name": "multi_krum", "f": 1}, (2, 1)),
    "keep": ({"name": "multi_krum", "f": 1, "keep": 2}, (0.5, 0)),
    "geometric_median": ({"name": "geometric_median"}, (1.078469, 0.084002)),
    "norm_bounding": ({"name": "norm_bounding", "radius": 2}, (1.096955, 0.128424)),
    "centered_clipping": ({"name": "centered_clipping", "radius": 2}, (1.096955, 0.128424)),
    "fltrust": ({"name": "fltrust", "root_client": 2}, (2.873808, 1.547435)),
    "nnm": ({"name": "median", "f": 1, "preaggregate": ["nnm"]}, (2, 1)),
    "one bucket": ({"name": "median", "preaggregate": [{"kind": "bucketing", "size": 9}]}, (3.6, -1.2)),
}
ROWS = {
    "sign_flip": ({"scale": 2}, (20, -20)),
    "ipm": ({}, (-0.2, -0.1)),
    "alie": ({}, (5.240370, 3.121320)),
    "min_max": ({}, (4.402390, 2.572734)),
    "mimic": ({"target": 2}, (2, 3)),
}


def close(actual, expected):
    np.testing.assert_allclose(actual, expected, atol=5e-6)


@pytest.mark.parametrize(("strategy", "expected"), RULES.values(), ids=RULES)
@pytest.mark.slow
def test_rule(run, strategy, expected):
    close(run(TRACE, {"strategy": strategy}).params, expected)


def test_bulyan(run):
    keys = {"data.centers": [*CENTERS, [3, 6], [-3, 2]], "strategy": {"name": "bulyan", "f": 1}}
    close(run(TRACE, keys).params, (2, 0.333333))


def test_centered_clipping_continues_from_its_previous_update(run):
    close(
        run(TRACE, {"rounds": 2, "strategy": {"name": "centered_clipping", "radius": 2}}).params, (2.199149, 0.377532)
    )


@pytest.mark.parametrize("kind", ROWS)
@pytest.mark.slow
def test_attack(run, kind):
    options, expected = ROWS[kind]
    # The five clients are on four nodes.
    mean = run(TRACE, {"attack": {"kind": kind, "clients": [4], **options}}).params
    close(5 * mean - (8, 4), expected)


@pytest.mark.parametrize(
    ("over", "expected"), [("cohort", [(1, 0), (9, -7.5), (8.25, -3)]), ("stored", [(1, 0), (2, 0), (2.5, 0)])]
)
@pytest.mark.slow
def test_worker_momentum(run, over, expected):
    keys = schedule([0, 1, 2, 3, 4], [4], [2, 3, 4]) | {
        "strategy": {"name": "median", "worker_momentum": 0.5, "over": over}
    }
    close([run(TRACE, keys | {"rounds": rounds}).params for rounds in (1, 2, 3)], expected)


def test_label_flip(run):
    close(run(TABLE, {"attack": {"kind": "label_flip", "clients": [1]}}).params[:2], (0.812686, -0.541587))


def test_backdoor(run):
    attack = {"kind": "backdoor", "clients": [1], "target": 0, "poison": 1, "size": 1, "scale": 0.5}
    result = run(TABLE, {"attack": attack})
    close(result.params[:2], (1.158571, 0.411349))
    assert result.final["attack_success_rate"] == 0.5


@pytest.mark.slow
def test_trimmed_mean_without_trimming_is_fedavg_or_mifa(run):
    decay = {"client.schedule": {"kind": "inverse_sqrt"}, "attack": {"kind": "alie", "share": 0.25}}
    for over, plain in (("cohort", "fedavg"), ("stored", "mifa")):
        # With `f: 0`, a mean of the cohort is refused. An oracle that finds no attacker is the same rule.
        keys = decay if over == "stored" else {"client.schedule": decay["client.schedule"]}
        f = 0 if over == "stored" else "oracle"
        robust = run(DIGITS, keys | {"strategy": {"name": "trimmed_mean", "f": f, "over": over}})
        np.testing.assert_allclose(robust.params, run(DIGITS, keys | {"strategy": plain}).params, atol=1e-7)
    assert robust.final["attacker_weight"] > 0
