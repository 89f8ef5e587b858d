"""The LoRA methods on every engine, after a resume, and with every participation process and strategy."""

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.strategies import get_catalog
from fedsim.strategies.corrections import get_catalog as corrections
from fedsim.strategies.robust import RobustRule
from tests.lora.runs import METHODS, all_methods, digits, full_only, run, table, tensors
from tests.robust.scenarios import REQUIRED_OPTIONS

pytestmark = pytest.mark.slow

STALE = {"strategy": {"name": "fedstale"}, "probe": {"every": 2, "draws": 3, "family": [{"name": "fedavg"}]}}


def assert_same_results(found, expected):
    assert found.summary["params_sha256"] == expected.summary["params_sha256"]
    assert found.summary["probe"] == expected.summary["probe"]
    assert found.final == expected.final
    columns = ["train_loss", "bytes_down", "bytes_up", *table(expected).filter(["aggregation_error"])]
    assert table(found)[columns].equals(table(expected)[columns])


@pytest.mark.parametrize("method", all_methods("fedex", "fedsa"))
def test_a_resumed_run_is_bitwise_identical(method):
    scenario = digits(method, **STALE, checkpoint={"every": 3})
    resumed = fedsim.resume(run(scenario, rounds=3).folder, rounds=6)
    assert_same_results(resumed, run(scenario, rounds=6))


@pytest.mark.full  # Each host takes seconds to import peft.
@pytest.mark.parametrize("method", METHODS)
def test_hosts_give_bitwise_identical_results(method, two_hosts):
    scenario = digits(method, **STALE)
    assert_same_results(run(scenario, engine=two_hosts | {"nodes": 2}), run(scenario))


def test_one_cluster_gives_the_same_results_through_flower_messages():
    clustered = {"name": "ifca", "clusters": 1, "inner": {"name": "fedstale"}}
    found, expected = (run(digits("fedex", strategy=strategy)) for strategy in (clustered, {"name": "fedstale"}))
    assert found.summary["params_sha256"] == expected.summary["params_sha256"]
    assert table(found)["bytes_down"].equals(table(expected)["bytes_down"])


@pytest.mark.parametrize("method", ["rolora", *full_only("fedex")])
def test_batched_clients_agree_with_sequential_ones(method):
    batched, alone = (tensors(run(digits(method), client__lane=lane)) for lane in (4, 1))
    for name, value in alone.items():
        np.testing.assert_allclose(batched[name], value, atol=1e-5)


@pytest.mark.parametrize("buffers", ["local", *full_only("average", "frozen")])
def test_fedex_updates_the_base_in_every_buffer_mode(buffers):
    """The clients must train on the moved base, and averaging the other buffers must not overwrite it."""
    runs = [run(digits(method, True, buffers, participation={"kind": "full"})) for method in ("fedit", "fedex")]
    fedit, fedex = map(table, runs)
    assert fedex["bytes_up"].equals(fedit["bytes_up"])
    assert (fedex["train_loss"] == fedit["train_loss"]).tolist() == [True, False, False, False]
    state = tensors(runs[1])
    assert state["first.base_layer.lora_residual"].any()
    assert state["norm.running_mean"].any() == (buffers != "frozen")


ACTIVE = {"kind": "bernoulli", "probabilities": 0.7}
PROCESSES = [
    {"kind": "uniform", "size": 2},
    {"kind": "markov", "probabilities": 0.5},
    {"kind": "cyclic", "probabilities": 0.5, "period": 2},
    {"kind": "outage", "rate": 0.3, "duration": 2, "share": 0.5},
    {"kind": "separation", "size": 2, "rounds": 1},
    {"kind": "schedule", "cohorts": [[0, 1], [], [4]]},
    {"kind": "trace", "file": "trace.csv", "round_s": 1},
    {"kind": "walk", "topology": {"kind": "ring"}},
    {"kind": "all_of", "processes": [ACTIVE, ACTIVE]},
    {"kind": "groups", "groups": [{"share": 0.4, "process": {"kind": "full"}}, {"share": 0.6, "process": ACTIVE}]},
]
OPTIONS = {
    **REQUIRED_OPTIONS,
    "gossip": {"topology": {"kind": "ring"}},
    "stock": {"flower": "FedAvg"},
    "clustered": {"after": 2, "clusters": 2, "inner": {"name": "fedavg"}},
    "ifca": {"clusters": 2, "inner": {"name": "fedstale"}},
}
OTHERS = {
    **{
        name: {"strategy": {"name": name, **OPTIONS.get(name, {})}}
        for name in get_catalog()
        if name not in ("auto", "fedbuff")
    },
    **{f"correction {name}": {"strategy": {"name": "fedavg", "correction": {"name": name}}} for name in corrections()},
    **{process["kind"]: {"participation": process} for process in PROCESSES},
    "buffered": {"server": {"kind": "buffered", "concurrency": 4, "buffer": 2}, "participation": {"kind": "full"}},
    "faults": {"faults": {"crash": 0.3, "nan": 0.2}, "on_client_error": "drop", "strategy": {"name": "fedvarp"}},
    "privacy": {
        "strategy": {"name": "fedavg", "server_noise": 0.1},
        "client": {"clip_update": 0.1},
        "probe": STALE["probe"],
    },
    "compression": {"uplink": {"codec": "topk", "k": 0.2, "feedback": "ef21"}, "strategy": {"name": "scaffold"}},
    "fedper": {"personal": {"method": "fedper"}},
    "ditto": {"personal": {"method": "ditto"}},
    "client evaluation": {"evaluate": {"clients": "all", "personal_epochs": 1}},
    "zeroth order": {"client": {"work": "zeroth_order", "lr": 0.001}},
    "memory options": {"client": {"accumulate": 2, "precision": "bfloat16"}},
}
for name in ("scaffnew", "correction scaffnew"):
    OTHERS[name] |= {"client": {"local_steps": 1}, "participation": {"kind": "full"}}
for name in ("gossip", "stock"):
    OTHERS[name] |= {"engine": {"kind": "serial", "nodes": 5}}
WHOLE_MODEL_ROUNDS = {"scaffnew", "amplified_scaffold", "correction scaffnew", "correction amplified_scaffold"}
REJECTED = {
    "rolora": {*WHOLE_MODEL_ROUNDS, "fedacg", "fedawe", "fedpbc", "buffered", "zeroth order"},
    "fedsa": {"gossip", "zeroth order"},
    "fedex": {
        *("amplified_scaffold", "feddyn", "fedexp", "fisher", "mimic", "fedawe", "fedpbc", "fedsteer"),
        *("fedacg", "qfedavg"),
        *(name for name, cls in get_catalog().items() if issubclass(cls, RobustRule)),
        *("correction amplified_scaffold", "correction fedadmm", "correction feddyn"),
        *("fedadagrad", "fedadam", "fedavgm", "fedavg_muon", "fedyogi", "gossip", "stock", "buffered", "privacy"),
    },
}


@pytest.mark.full
@pytest.mark.parametrize("other", OTHERS)
@pytest.mark.parametrize("method", METHODS)
def test_a_combination_trains_or_is_rejected_with_the_methods_key(method, other, tmp_path):
    (tmp_path / "trace.csv").write_text("client,start_s,end_s\n" + "".join(f"{k},{k % 2},9\n" for k in range(5)))
    try:
        done = run(digits(method, **OTHERS[other]))
    except ScenarioError as error:
        assert "model.lora.method" in str(error)  # noqa: PT017 - only some combinations are rejected
        assert other in REJECTED.get(method, ())
        return
    assert other not in REJECTED.get(method, ())
    assert all(np.isfinite(value).all() for value in tensors(done).values())
    if method != "fedsa" and other != "gossip":
        assert tensors(done)["first.lora_B.default.weight"].any()
        assert table(done)["aggregation_error"].between(0, 10).all()
