"""What is accepted with accounting, which analysis it gets, and what each client is charged."""

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.privacy.accountant import compute_epsilon
from fedsim.scenario import from_dict
from tests.combinations.cases import Result, change, validate
from tests.combinations.features import plugin
from tests.privacy.conftest import DIGITS, NETS, QUADRATIC, private, read_two_epsilons
from tests.privacy.record_opacus import build

ALL, CLIENT_SIDE, UPDATES = "dp_sgd local central", "dp_sgd local", "local central"
BUFFERED = {"server": {"kind": "buffered", "buffer": 2}, "strategy": "fedbuff"}
UNIFORM = {"participation": {"kind": "uniform", "size": 2}}
OLD_KEYS = {"client.clip_update": 0.5, "strategy.server_noise": 4.0, "strategy.dp_delta": 1e-5}
TABLE = [
    *(({"strategy": name}, ALL) for name in ("fedavg", "fedprox", "fedadam", "fedavgm", "fedavg_muon")),
    *(({"personal": name}, ALL) for name in ("ditto", "fedper", "lg")),
    ({"client.hooks": [f"{NETS}:Declared"]}, ALL),
    *(({"participation.select": {"size": 2, "how": how}}, ALL) for how in ("uniform", "oldest")),
    ({"participation.select": {"size": 2, "how": "power_of_choice", "candidates": 3}}, ""),
    ({"participation.select": {"size": 2, "how": "oort"}}, ""),
    ({"participation.select": {"size": 2, "how": "optimal"}, "strategy": "fedstale"}, ""),
    ({"personal": "fedproto"}, ""),
    *(({"strategy": name}, CLIENT_SIDE) for name in ("fedstale", "fedvarp", "mifa", "fedau", "fedexp", "fedawe")),
    ({"strategy": {"name": "fedavg", "normalise": "inverse_probability", "probabilities": "estimated"}}, CLIENT_SIDE),
    (BUFFERED, CLIENT_SIDE),
    ({"uplink": {"codec": "topk", "k": 0.1, "feedback": "ef21"}}, CLIENT_SIDE),
    *(({"strategy": name}, "dp_sgd") for name in ("scaffold", "feddyn")),
    ({"strategy.correction": "scaffold"}, "dp_sgd"),
    *(({"personal": name}, UPDATES) for name in ("fedrep", "pfedme")),
    ({"client.work": plugin("nets.py:Loop")}, UPDATES),
    *(({"strategy": name}, "") for name in ("fisher", "fedpbc")),
    ({"strategy": {"name": "clustered", "after": 2, "clusters": 2}}, ""),
    ({"strategy": {"name": "ifca", "clusters": 2}}, ""),
    ({"strategy": "scaffnew", "client.local_steps": 1, "participation": "full"}, ""),
    ({"strategy.correction": "mime-lite"}, ""),
    ({"client.work": "zeroth_order"}, ""),
    ({"client.timeout_s": 60}, ""),
    ({"uplink": {"codec": "topk", "k": 0.1, "feedback": "ef21", "weights": "smoothness"}, "model": "linear"}, ""),
    ({"personal": "apfl"}, ""),
    ({"strategy": {"name": "gossip", "topology": {"kind": "ring"}}}, CLIENT_SIDE),
    *(({"strategy": name}, ALL) for name in ("moon", "fedntd")),
    *(({"strategy": name}, UPDATES) for name in ("fedsam", "feddecorr", "fedlc", "fedrs")),
    ({"personal": "per_fedavg"}, UPDATES),
    *(({"strategy": name}, CLIENT_SIDE) for name in ("median", "centered_clipping")),
    *(({"attack": {"kind": kind, "clients": [0]}}, CLIENT_SIDE) for kind in ("alie", "backdoor")),
    ({"strategy": {"name": "fltrust", "root_client": 0}}, ""),
    *(({"client.hooks": [f"{NETS}:{name}"]}, "") for name in ("Undeclared", "Inherited", "Early", "ReadingLosses")),
]


@pytest.mark.parametrize(("keys", "valid"), TABLE, ids=str)
def test_only_declared_methods_get_an_epsilon(keys, valid):
    scenario = change(DIGITS, {"model": {"name": "mlp", "hidden": [4]}} | keys)
    assert validate(scenario)[0] is None
    assert [kind for kind in ALL.split() if validate(scenario | private(kind))[0] is None] == valid.split()


@pytest.mark.parametrize(
    "privacy", [private("central", delta=None), private("central", delta=None, adaptive={"count_noise": 3})]
)
@pytest.mark.full
def test_a_rejected_method_runs_without_delta(run, privacy):
    with pytest.raises(ScenarioError, match=r"strategy\.name.*privacy\.delta"):
        run(DIGITS, {"strategy": "fedstale"} | private("central"))
    result = run(DIGITS, {"strategy": "fedstale"} | privacy)
    assert "dp_epsilon" not in result.summary["final"]
    assert result.find_different_arrays(run(DIGITS, {"strategy": "fedstale", "client.clip_update": 0.5}))


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        (private("local", noise=0.01), "privacy.noise"),
        (private("local", noise="auto"), "privacy.noise"),
        (private("local", budget=8, delta=None), "privacy.budget"),
        (private("local", budget=0.1), "privacy.budget"),
        (private("local", budget=1e-4, noise="auto"), "privacy.budget"),
        (private("central", budget=8), "privacy.budget"),
        (private("central", noise="auto"), "privacy.noise"),
        (private("central", bands=2, adaptive={}), "privacy.adaptive"),
        (private("central", adaptive={}), "privacy.adaptive.count_noise"),
        (private("central", adaptive={"count_noise": 2}), "privacy.adaptive.count_noise"),
        (private("central") | OLD_KEYS, "strategy.server_noise"),
        (private("dp_sgd") | {"client.accumulate": 2}, "client.accumulate"),
        (private("dp_sgd") | {"client.carry_batches": True}, "client.carry_batches"),
        (private("central") | {"compare": ["fedavg", "fedstale"]}, "compare"),
    ],
)
def test_bad_options_name_their_key(keys, key):
    with pytest.raises(ScenarioError, match=key):
        build_experiment(from_dict(change(DIGITS, keys)))


@pytest.mark.parametrize(
    ("model", "valid"),
    [
        ({}, ""),
        ({"buffers": "local"}, ""),
        ({"buffers": "frozen"}, ALL),
        ({"buffers": "frozen", "tracks": False}, UPDATES),
    ],
)
@pytest.mark.slow
def test_batch_statistics_are_rejected(tmp_path, model, valid):
    build(tmp_path, {"name": "linear"}, (4,))
    keys = {"data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 2}, "participation": "full"}
    for kind in ALL.split():
        scenario = change(DIGITS, keys | {"model": {"name": f"{NETS}:Normalized", **model}} | private(kind))
        if kind in valid:
            assert build_experiment(from_dict(scenario)).privacy_ledger is not None
            continue
        with pytest.raises(ScenarioError, match=r"model\.buffers"):
            build_experiment(from_dict(scenario))


@pytest.mark.parametrize("target", ["embedding", "buffer", "weight"])
@pytest.mark.slow
def test_dp_sgd_rejects_a_forward_pass_that_writes_a_tensor(tmp_path, target):
    build(tmp_path, {"name": "linear"}, (4,))
    keys = {"data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 2}, "participation": "full"}
    scenario = change(DIGITS, keys | {"model": {"name": f"{NETS}:Writing", "target": target, "buffers": "frozen"}})
    with pytest.raises(ScenarioError, match=r"model\.name.*privacy\.delta"):
        build_experiment(from_dict(scenario | private("dp_sgd")))
    build_experiment(from_dict(scenario | private("local")))
    build_experiment(from_dict(scenario | private("dp_sgd", delta=None)))
    build_experiment(from_dict(change(scenario, {"model.target": "nothing"} | private("dp_sgd"))))


@pytest.mark.slow
def test_a_backdoor_poisons_the_secret_batches_before_they_are_clipped(run):
    # With one expected example, some batches are empty.
    keys = private("dp_sgd") | {"client": {"local_steps": 6, "batch_size": 1}, "rounds": 1, "participation": "full"}
    honest = run(DIGITS, keys)
    for poison in (0.0, 1.0):
        result = run(DIGITS, keys | {"attack": {"kind": "backdoor", "clients": [0], "poison": poison}})
        assert bool(result.find_different_arrays(honest)) == bool(poison)
        assert result.read("dp_epsilon") == honest.read("dp_epsilon")


@pytest.mark.parametrize(
    ("keys", "is_amplified"),
    [
        ({}, True),
        ({"personal": "fedper"}, True),
        ({"strategy.normalise": "participants"}, False),
        ({"privacy.bands": 2}, False),
        ({"participation.select": {"size": 2}}, False),
        ({"participation.select": {"size": 2, "how": "oldest"}}, False),
        ({"participation.modulate": {"kind": "sine", "period": 4, "amplitude": 0.1}}, False),
        ({"devices": {}}, False),
        ({"stop": {"max_bytes": 10**6}}, False),
        ({"faults": {"crash": 0.1}, "on_client_error": "drop"}, False),
        ({"evaluate.held_out": 0.25, "evaluate.clients": "all"}, False),
        (UNIFORM, True),
        (UNIFORM | {"stop": {"max_bytes": 10**6}}, True),
        (UNIFORM | {"stop": {"max_bytes": 10**6}, "client.hooks": [f"{NETS}:Masking"]}, False),
        (UNIFORM | {"personal": "ditto"}, True),
        (UNIFORM | {"personal": "fedper"}, False),
        (UNIFORM | {"personal": {"method": "ditto", "private": ["*.bias"]}}, False),
        (UNIFORM | {"strategy": "moon"}, False),
        (UNIFORM | {"client.carry_batches": True}, False),
        (UNIFORM | {"strategy": {"name": "fedavg", "weights": "examples"}}, False),
    ],
    ids=str,
)
def test_only_secret_cohorts_amplify(keys, is_amplified):
    base = private("central") | {"strategy.normalise": "population", "model": {"name": "mlp", "hidden": [4]}}
    ledger = build_experiment(from_dict(change(change(DIGITS, base), keys))).privacy_ledger
    nobody = np.zeros(0, np.int64)
    assert ledger.compute_epsilons(ledger.add_round(ledger.start(), nobody, nobody)).any() == is_amplified


@pytest.mark.parametrize(
    "participation", [{"kind": "bernoulli", "probabilities": 0.2}, UNIFORM["participation"], "full"]
)
@pytest.mark.slow
def test_the_older_keys_give_the_bits_of_central(run, participation):
    common = {"participation": participation, "strategy.normalise": "population", "strategy.weights": "examples"}
    old, new = run(DIGITS, common | OLD_KEYS), run(DIGITS, common | private("central"))
    assert old.summary["params_sha256"] == new.summary["params_sha256"]
    assert old.read("dp_epsilon") == new.read("dp_epsilon")


def test_the_older_keys_warn_instead_of_rejecting(run):
    keys = UNIFORM | OLD_KEYS | {"client.hooks": [f"{NETS}:Undeclared"]}
    assert "strategy.dp_delta" in str(validate(change(DIGITS, keys))[1])
    assert "dp_epsilon" not in run(DIGITS, keys).summary["final"]


def test_uses_without_noise_are_listed_beside_epsilon(run):
    keys = private("local") | {"data.normalise": "channel", "stop": {"metric": "test_loss", "target": 0.0}}
    assert run(DIGITS, keys).summary["privacy"]["not_covered"] == ["data.normalise", "stop.metric"]
    assert len(validate(change(DIGITS, keys))[1]) == 2


@pytest.mark.parametrize(("server", "key"), [({}, "strategy.root_examples"), ({"examples": 100}, "server.examples")])
def test_fltrusts_examples_are_listed_beside_epsilon(server, key):
    scenario = change(DIGITS, private("local") | {"strategy": "fltrust", "server": server})
    assert build_experiment(from_dict(scenario)).privacy_ledger.description["not_covered"] == [key]
    assert key in str(validate(scenario)[1])


def test_the_hook_of_a_selector_is_reported_at_the_selector():
    with pytest.raises(ScenarioError, match=r"participation\.select\.how") as error:
        from_dict(change(DIGITS, private("local") | {"participation.select": {"size": 2, "how": "oort"}}))
    assert "participation.kind" not in str(error.value)


def compute_local_epsilon(trainings):
    return compute_epsilon("poisson", 1.0, 2.0, trainings, 1e-5)


@pytest.mark.parametrize(
    "keys",
    [
        {"faults": {"crash": 0.3, "message_loss": 0.3, "nan": 0.5}, "on_client_error": "drop"},
        {"devices": {"steps_per_s": [1000.0, 0.001], "deadline_s": 100}},
    ],
)
def test_lost_and_late_trainings_are_charged(run, keys):
    result = run(QUADRATIC, keys | private("local"))
    assert sum(result.read("cohort_size").values()) < 7
    assert read_two_epsilons(result) == pytest.approx((compute_local_epsilon(4), compute_local_epsilon(3)))


@pytest.mark.full
def test_asynchronous_gossip_charges_only_the_clients_that_train(run):
    gossip = {"name": "gossip", "topology": {"kind": "complete"}, "asynchronous": {"interval": [1, 4]}}
    result = run(DIGITS, private("local") | {"strategy": gossip, "participation": "full", "rounds": 12})
    shares = result.summary["privacy"]["by_probability"]["epsilon"]
    trainings = [[compute_local_epsilon(k) for k in range(13)].index(epsilon) for epsilon in shares]
    assert sum(trainings) == sum(result.read("cohort_size").values()) < 4 * 12


def test_an_error_that_was_not_injected_withholds_epsilon(run):
    result = run(
        DIGITS,
        private("local") | {"client.hooks": [f"{NETS}:Failing"], "on_client_error": "drop", "participation": "full"},
    )
    assert list(result.read("dp_epsilon")) == [0, 1, 2]
    assert "epsilon" not in result.summary["privacy"]
    assert "dp_epsilon" not in result.summary["final"]


@pytest.mark.parametrize("kind", ["local", "central"])
@pytest.mark.slow
def test_an_update_that_is_not_finite_becomes_zero(run, kind):
    diverging = run(QUADRATIC, private(kind) | {"client": {"local_steps": 20, "lr": 1e30}})
    still = run(QUADRATIC, private(kind) | {"client.lr": 0})
    assert diverging.summary["params_sha256"] == still.summary["params_sha256"]
    assert read_two_epsilons(diverging) == read_two_epsilons(still)


def test_a_budget_makes_clients_absent(run):
    result = run(QUADRATIC, private("local", budget=compute_local_epsilon(2)))
    assert list(result.read("cohort_size").values()) == [1, 1, 2, 0, 0]
    assert read_two_epsilons(result) == pytest.approx([compute_local_epsilon(2)] * 2)


@pytest.mark.parametrize("kind", ["dp_sgd", "local"])
@pytest.mark.slow
def test_every_job_of_a_buffered_server_has_its_own_noise_and_is_charged(run, uploads, kind):
    keys = BUFFERED | {"server.buffer": 6, "participation": "full", "rounds": 2, "client.lr": 1.0}
    keys |= {"devices": {"steps_per_s": [100.0, 30.0, 20.0, 1.0]}}
    result = run(DIGITS, keys | private(kind, noise=1000.0))
    updates = np.concatenate(uploads)
    assert np.abs(np.corrcoef(updates) - np.eye(len(updates))).max() < 0.2
    if kind == "local":
        assert result.summary["final"]["dp_epsilon"] > compute_epsilon("poisson", 1.0, 500.0, 6, 1e-5)


@pytest.mark.full
def test_a_budget_limits_the_jobs_of_a_buffered_server(run):
    keys = BUFFERED | {"participation": "full", "rounds": 4, "devices": {"steps_per_s": [100.0, 3.0, 2.0, 1.0]}}
    free = run(DIGITS, keys | private("local"))
    limited = run(DIGITS, keys | private("local", budget=compute_local_epsilon(3)))
    assert limited.summary["final"]["dp_epsilon"] == compute_local_epsilon(3) < free.summary["final"]["dp_epsilon"]
    auto = run(DIGITS, keys | private("local", budget=8, noise="auto"))
    assert auto.summary["schedule_hash"] == free.summary["schedule_hash"]
    assert 7.99 < auto.summary["final"]["dp_epsilon_mean"] <= auto.summary["final"]["dp_epsilon"] <= 8


@pytest.mark.slow
def test_an_extended_run_keeps_its_noise_and_its_budget(run):
    keys = private("dp_sgd", noise="auto", budget=8) | {"checkpoint": {"every": 1}}
    run(DIGITS, keys | {"rounds": 3})
    extended = Result(fedsim.resume("run0", rounds=6))
    assert extended.find_differences(run(DIGITS, keys | {"rounds": 6, "privacy.planned_rounds": 3})) == []
    assert extended.summary["final"]["dp_epsilon"] <= 8


@pytest.mark.parametrize(
    "privacy",
    [private("dp_sgd"), private("local"), private("central", bands=3), private("central", adaptive={"count_noise": 3})],
)
@pytest.mark.full
def test_repeated_rounds_draw_the_same_noise_and_are_charged_once(run, privacy):
    def crash(round, metrics):
        return 1 / (round - 3)

    scenario = change(DIGITS, privacy | {"checkpoint": {"every": 2}})
    with pytest.raises(fedsim.core.FedsimError):
        fedsim.run(scenario, out="half", callbacks=crash)
    assert Result(fedsim.resume("half")).find_differences(run(scenario)) == []


@pytest.mark.full
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize(
    "privacy",
    [private("dp_sgd", noise="auto", budget=8), private("local"), private("central", adaptive={"count_noise": 3})],
)
def test_worker_processes_equal_the_serial_engine(run, privacy):
    parallel = run(DIGITS, privacy | {"engine": {"kind": "processes", "hosts": 2}})
    assert parallel.find_differences(run(DIGITS, privacy)) == []
