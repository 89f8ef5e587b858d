"""Attacks and robust rules together with the rest of a run."""

import json
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.cli.scenario.participation import participation
from fedsim.clients.trial import TrialLanes
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.plugins.errors import PluginError
from fedsim.scenario import load
from fedsim.server import stored_rows
from tests.robust.conftest import Finished
from tests.robust.scenarios import CENTERS, DIGITS, PLUGINS, TRACE, schedule

FULL = pytest.mark.full
ALIE = {"attack": {"kind": "alie", "share": 0.25, "presence": "always"}}
BUFFERED = {"server": {"kind": "buffered", "buffer": 5, "concurrency": 8}}
STORED = {"name": "centered_clipping", "radius": 0.1, "over": "stored", "worker_momentum": 0.5}
RULES = [
    *({"name": name, "f": 1} for name in ("median", "trimmed_mean", "krum", "multi_krum", "bulyan")),
    *({"name": name} for name in ("geometric_median", "centered_clipping", "norm_bounding")),
    {"name": "fltrust", "root_client": 2},
    {"name": "median", "f": 1, "preaggregate": ["nnm", "bucketing"]},
]
SERVERS = {
    "scaffold": {"strategy": "scaffold"},
    "buffered": BUFFERED | {"strategy": "fedbuff"},
    "stock": {"strategy": {"name": "stock", "flower": "FedMedian"}, "engine.nodes": 12},
    "clustered": {"strategy": {"name": "clustered", "after": 1, "clusters": 2, "inner": STORED}},
    "stored": {"strategy": STORED, "uplink": {"codec": "topk", "k": 0.2, "feedback": "ef21"}},
    "stored buffered": BUFFERED | {"strategy": STORED, "memory.dtype": "int8"},
    "personal": {"strategy": "median", "model": {"name": "mlp", "hidden": [8]}, "personal": {"method": "fedper"}},
    "own models": {"strategy": "fedpbc", "faults": {"crash": 0.2}, "on_client_error": "drop"},
}


def quick(names, *kept):
    return [pytest.param(name, marks=() if name in kept else FULL) for name in names]


@pytest.mark.parametrize("attack", [{"kind": "label_flip", "share": 0.0}, {"kind": "alie", "clients": []}])
@pytest.mark.slow
def test_no_attackers_give_the_same_bits_as_no_attack(run, attack):
    assert not run(DIGITS, {"attack": attack}).find_different_arrays(run(DIGITS))


@pytest.mark.parametrize("name", quick(SERVERS, "scaffold", "buffered", "stock"))
@pytest.mark.slow
def test_the_trial_leaves_no_trace(run, name, monkeypatch):
    keys = SERVERS[name] | {"participation": {"kind": "full"}, "evaluate.every": 4}
    harmless = run(DIGITS, keys | {"attack": {"kind": f"{PLUGINS}:Own", "clients": [3]}})
    honest = run(DIGITS, keys)
    assert not harmless.find_different_arrays(honest)
    attacked = run(DIGITS, keys | ALIE)
    assert attacked.find_different_arrays(honest)
    monkeypatch.setattr(TrialLanes, "take", lambda *_: None)
    assert not run(DIGITS, keys | ALIE).find_differences(attacked)


@pytest.mark.parametrize("name", quick(SERVERS, "stored"))
@pytest.mark.slow
def test_results_do_not_depend_on_the_hosts(run, name):
    # The replies of a large model arrive in shared memory.
    keys = SERVERS[name] | ALIE | ({"model": {"name": "mlp", "hidden": [512]}} if name == "clustered" else {})
    serial = run(DIGITS, keys)
    for hosts in (2,) if name == "stored" else (1, 3):
        assert not run(DIGITS, keys | {"engine.kind": "processes", "engine.hosts": hosts}).find_differences(serial)


def test_colluders_come_before_the_codec_and_the_store(run):
    # Top-1 turns the honest rows into (0, 0), (1, 0), (0, 3), (5, 0), and ALIE's into (5.240370, 0).
    keys = {"attack.kind": "alie", "uplink": {"codec": "topk", "k": 1}, "strategy": "mifa"}
    result = run(TRACE, keys | schedule([0, 1, 2, 3, 4], []))
    np.testing.assert_allclose(result.params, 2 * np.array([6 + 5.240370, 3]) / 5, atol=1e-5)


def test_colluders_without_honest_participants_use_their_own_rows(run):
    result = run(TRACE, schedule([3, 4]) | {"attack": {"kind": "ipm", "clients": [3, 4], "epsilon": 2}})
    assert result.params.tolist() == [5, -11]
    alone = run(TRACE, schedule([4]) | {"attack.kind": "min_max"})
    assert alone.params.tolist() == [-10, 10]


def test_mimic_falls_back_to_the_lowest_honest_id(run):
    result = run(TRACE, schedule([0, 2, 3]) | {"attack": {"kind": "mimic", "clients": [0], "target": 1}})
    np.testing.assert_allclose(3 * result.params, [9, 7], atol=1e-5)


def test_presence_rounds_and_counts(run):
    attack = {"attack.presence": "always", "attack.rounds": [2, 3], "strategy": {"name": "trimmed_mean", "f": 1}}
    result = run(TRACE, schedule([0, 1], [], [0, 1, 2], [0]) | attack)
    assert [*result.read("cohort_size").values()] == [3, 1, 4, 2]
    assert [*result.read("num_attackers").values()] == [0, 1, 1, 0]
    assert [*result.read("num_skipped").values()] == [0, 1, 0, 1]
    assert (result.final["attackers_mean"], result.final["skipped_steps"]) == (0.5, 2)


@pytest.mark.slow
def test_gaussian_rows_differ_by_round_and_client(run):
    keys = {"data.centers": np.zeros((2, 4000)).tolist(), "model.init": [0.0] * 4000, "rounds": 2}
    result = run(TRACE, keys | {"attack": {"kind": "gaussian", "share": 1.0, "noise": 3}})
    assert result.params.std() == pytest.approx(3, rel=0.05)


@pytest.mark.parametrize("value", quick(["nan", "inf", "-inf"], "nan"))
@pytest.mark.parametrize("over", quick(["cohort", "stored"], "cohort"))
@pytest.mark.slow
def test_a_row_that_is_not_finite_is_the_farthest(run, value, over):
    keys = {"data.centers": [*CENTERS, [3, 6], [-3, 2]], "rounds": 2}
    for rule in RULES:
        attack = {"strategy": rule | {"over": over}, "attack": {"kind": f"{PLUGINS}:Constant", "clients": [4]}}
        result = run(TRACE, keys | attack | {"attack.value": value})
        assert (result.status, result.final["skipped_steps"]) == ("completed", 0), rule
        # The other rules move toward a far row, but a row that is not finite has no direction.
        if rule["name"] not in ("geometric_median", "centered_clipping", "norm_bounding", "fltrust"):
            far = run(TRACE, keys | attack | {"attack.value": -1e15 if value == "-inf" else 1e15})
            np.testing.assert_allclose(result.params, far.params, atol=1e-6, err_msg=str(rule))


@pytest.mark.parametrize(
    "keys",
    [
        {"faults": {"nan": 0.3}},
        {"client.hooks": [{"name": f"{PLUGINS}:Spoil"}], "strategy.over": "stored"},
        {"attack": {"kind": "gaussian", "share": 0.2, "noise": 1e300}, "uplink": {"codec": "qsgd"}},
        {
            "attack": {"kind": f"{PLUGINS}:Constant", "share": 0.2},
            "uplink": {"codec": "topk", "k": 0.5, "feedback": "ef14"},
        },
        {"attack": {"kind": f"{PLUGINS}:Constant", "share": 0.2}, "memory.dtype": "int8", "strategy.over": "stored"},
        {"attack": {"kind": f"{PLUGINS}:Constant", "share": 1.0}},
    ],
)
@pytest.mark.slow
def test_no_source_of_nan_stops_a_robust_run(run, keys):
    result = run(DIGITS, {"strategy": {"name": "median"}} | keys)
    assert result.status == "completed"
    assert np.isfinite(result.params).all()


@pytest.mark.slow
def test_stored_rows_on_disk_are_read_in_blocks(run, monkeypatch):
    keys = ALIE | {"strategy": {"name": "multi_krum", "f": 3, "over": "stored", "preaggregate": ["nnm"]}}
    keys |= {"model": {"name": "mlp", "hidden": [800]}, "rounds": 2}
    in_ram, widths, fetch = run(DIGITS, keys), [], stored_rows.StoredRows._fetch
    monkeypatch.setattr(stored_rows, "READ_BYTES", 1)
    monkeypatch.setattr(stored_rows.StoredRows, "_fetch", lambda self, a, b: (widths.append(b - a), fetch(self, a, b)))
    assert not run(DIGITS, keys | {"memory.tier": "disk"}).find_different_arrays(in_ram)
    assert max(widths) < len(in_ram.params) / 2


@pytest.mark.slow
def test_resuming_keeps_the_previous_update_and_the_momenta(run):
    keys = ALIE | {"strategy": STORED, "checkpoint": {"every": 2}, "evaluate.every": 2}
    resumed = Finished(fedsim.resume(run(DIGITS, keys | {"rounds": 2}).folder, rounds=4))
    assert not resumed.find_differences(run(DIGITS, keys))


def test_krums_choices_by_tenth(run):
    # Client i has the i-th lowest p_i.
    centers = [[-90], [-70], [-50], [-30], [-20], [-1], [0], [1], [20], [35], [1000]]
    probabilities = (1 - 1e-9 * np.arange(11, 0, -1)).tolist()
    keys = {"data.centers": centers, "model.init": [0.0], "attack.clients": [10], "strategy": {"name": "krum", "f": 3}}
    final = run(TRACE, keys | {"participation": {"kind": "bernoulli", "probabilities": probabilities}}).final
    rows = np.array([*centers[:10], [-1000]], float)
    best = np.sort((rows - rows.T) ** 2)[:, 1:7].sum(axis=1).argmin()
    assert [final[f"weight_by_tenth.{k}"] for k in range(1, 11)] == np.eye(10)[best].tolist()
    assert final["attacker_weight"] == 0


def test_fltrust_takes_its_examples_from_the_clients(write, run):
    keys = {"strategy": {"name": "fltrust", "root_examples": 40}, "attack": {"kind": "sign_flip", "share": 0.25}}
    plain, trusting = (build_experiment(load(write(DIGITS, given))) for given in ({}, keys))
    assert len(trusting.server_examples) == plain.data.num_examples.sum() - trusting.data.num_examples.sum() == 40
    assert run(DIGITS, keys).final["attacker_weight"] < 0.1


@FULL
def test_all_entries_of_a_comparison_meet_the_same_attackers(write):
    entries = ["fedavg", {"name": "krum", "f": 1}, {"name": "other", "attack.kind": "gaussian"}]
    fedsim.compare(write(DIGITS, {"attack": {"kind": "ipm", "share": 0.25}, "compare": entries}), seeds=2, out="study")
    summaries = [json.loads(path.read_text()) for path in Path("study").rglob("summary.json")]
    counts = {(summary["seed"], summary["final"]["attackers_mean"]) for summary in summaries}
    assert (len(summaries), len(counts)) == (6, 2)


def test_plugins(run):
    strategy = {"name": f"{PLUGINS}:Longest", "preaggregate": [{"kind": f"{PLUGINS}:Halve"}]}
    result = run(TRACE, {"attack.kind": f"{PLUGINS}:Extreme", "strategy": strategy})
    assert result.params.tolist() == [2.5, 1.5]
    assert (result.final["largest_weight"], result.final["attacker_weight"]) == (2.5, 1)
    with pytest.raises(PluginError, match=r"plugins.py:\d+: forge"):
        run(TRACE, {"attack.kind": f"{PLUGINS}:TooShort"})


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"strategy": "krum"}, "strategy.f"),
        ({"strategy": {"name": "median", "preaggregate": ["nnm"]}}, "strategy.f"),
        ({"strategy": {"name": "krum", "f": 2}}, "strategy.f"),
        ({"strategy": {"name": "krum", "f": 1.5}}, "strategy.f"),
        ({"strategy": {"name": "bulyan", "f": 1, "over": "stored"}}, "strategy.f"),
        ({"strategy": {"name": "krum", "f": 1, "preaggregate": ["bucketing"]}}, "strategy.f"),
        ({"strategy": {"name": "krum", "f": 1}, "participation": {"kind": "uniform", "size": 4}}, "strategy.f"),
        ({"strategy": {"name": "krum", "f": 1}, "server": {"kind": "buffered", "buffer": 3}}, "strategy.f"),
        ({"strategy": {"name": "krum", "f": 1}} | schedule([0, 1], [1, 2, 3, 4]), "strategy.f"),
        ({"compare": ["fedavg", {"name": "krum", "f": 2}]}, "compare.1.f"),
        ({"strategy": {"name": "multi_krum", "f": 1, "keep": 6}}, "strategy.keep"),
        ({"strategy": {"name": "median", "weights": "examples"}}, "strategy.weights"),
        ({"strategy": {"name": "fltrust", "root_client": 5}}, "strategy.root_client"),
        ({"strategy": "fltrust"}, "strategy.name"),
        ({"strategy": "gossip"}, "attack.kind"),
        ({"attack": {"kind": "alie"}}, "attack.share"),
        ({"attack.share": 0.2}, "attack.clients"),
        ({"attack.clients": [5]}, "attack.clients"),
        ({"attack.rounds": [3, 2]}, "attack.rounds"),
        ({"attack.kind": "label_flip"}, "attack.kind"),
        ({"attack.kind": "mimic", "attack.target": 5}, "attack.target"),
        (DIGITS | {"attack.kind": "backdoor", "attack.target": 10}, "attack.target"),
        (DIGITS | {"attack.kind": "backdoor", "attack.size": 65}, "attack.size"),
    ],
)
def test_rejected_before_training(write, keys, key):
    with pytest.raises(ScenarioError, match=rf"yaml:\d+.* {key}: "):
        build_experiment(load(write(TRACE, keys)))


def read_odds(write, keys):
    keys = {"data.centers": [[0, 0]] * 100, "rounds": 100, "strategy": {"name": "trimmed_mean", "f": 4}} | keys
    participation(str(write(TRACE, keys)), out=Path("odds"))
    return json.loads(Path("odds/participation.json").read_text())["attack"]


@pytest.mark.slow
def test_the_chance_of_a_cohort_with_too_many_attackers(write, monkeypatch, capsys):
    monkeypatch.setattr("fedsim.analysis.render.figures.render_panels_png", lambda *_, **__: b"")
    monkeypatch.setattr("fedsim.participation.attack_odds.MAX_SEEDS", 40)
    Path("odds").mkdir()
    attack = {"attack": {"kind": "alie", "share": 0.2}}
    odds = read_odds(write, attack | {"participation": {"kind": "uniform", "size": 10}})
    assert odds["half"] == odds["above_f"]
    assert (odds["half"]["in_one_cohort"], odds["half"]["in_some_cohort"]) == pytest.approx(
        (0.025465, 0.924183), abs=1e-6
    )
    assert "92.42 %" in capsys.readouterr().out
    always = {"attack": {"kind": "alie", "share": 0.1, "presence": "always"}, "strategy.f": 0.45}
    exact = read_odds(write, always | {"participation": {"kind": "bernoulli", "probabilities": 0.1}})
    assert exact["update_share"] == pytest.approx(10 / 19)
    estimate = read_odds(write, always | {"participation": {"kind": "markov", "probabilities": 0.1}})
    assert estimate["seeds"] == 40
    assert estimate["above_f"]["in_one_cohort"] == pytest.approx(exact["above_f"]["in_one_cohort"], abs=0.08)
