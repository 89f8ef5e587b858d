"""What must hold between personalization methods, plain strategies and kernels."""

import numpy as np
import pytest

from tests.clients.fakes import full_except
from tests.personal.scenarios import (
    METHODS,
    NORMALIZED,
    assert_identical_models,
    digits,
    flatten,
    read_client_models,
    read_global_model,
    read_metric,
    ref,
    run_file,
)

pytestmark = pytest.mark.slow

BODY, HEAD = 65 * 6, 7 * 10


@pytest.mark.parametrize("strategy", ["fedavg", "scaffold", "mifa"])
def test_fedper_without_private_parameters_equals_the_plain_strategy(strategy, tmp_path):
    plain = digits(strategy={"name": strategy})
    assert_identical_models(
        run_file(tmp_path, plain), run_file(tmp_path, plain | {"personal": {"method": "fedper", "private": []}})
    )


def test_with_everything_private_clients_train_alone(tmp_path):
    local = run_file(tmp_path, digits("local"))
    assert_identical_models(local, run_file(tmp_path, digits({"method": "fedper", "private": ["*"]})))
    # A scenario keeps its patterns when only its method is changed to the baseline.
    assert_identical_models(local, run_file(tmp_path, digits({"method": "local", "private": ["layers.1.*"]})))
    # Client 1 takes part in every round, so it ends like the only client of a federation.
    alone = run_file(tmp_path, digits(participation={"kind": "schedule", "cohorts": [[1]]}))
    np.testing.assert_allclose(flatten(local.client_params(1)), flatten(read_global_model(alone)), atol=1e-6)


def test_local_training_in_every_round_ignores_participation(tmp_path):
    always = run_file(tmp_path, digits({"method": "local", "every_round": True}))
    full = run_file(tmp_path, digits("local", participation={"kind": "full"}))
    np.testing.assert_allclose(read_client_models(always), read_client_models(full), atol=1e-6)
    assert read_metric(always, "cohort_size") == [4, 2, 3]


@pytest.mark.parametrize(
    "changes",
    [
        {"client": {"kernel": "torch"}},
        {"model": NORMALIZED},
        {"client": {"kernel": "torch", "momentum": 0.5}, "strategy": {"name": "scaffold"}},
    ],
    ids=["dense", "buffers and dropout", "momentum and scaffold"],
)
def test_ditto_and_apfl_do_not_change_the_global_model(changes, tmp_path):
    plain, *others = (run_file(tmp_path, digits(method, **changes)) for method in (None, "ditto", "apfl"))
    for run in others:
        assert run.summary["params_sha256"] == plain.summary["params_sha256"]
        assert np.abs(flatten(run.client_params(1)) - flatten(plain.client_params(1))).max() > 1e-3


@pytest.mark.parametrize("model", [{"name": "mlp"}, NORMALIZED | {"dropout": 0.0}], ids=["mlp", "buffers"])
def test_ditto_without_regularization_equals_local_training(model, tmp_path):
    ditto, local = (
        read_client_models(run_file(tmp_path, digits(personal, {"batch_size": 1000}, model=model)))
        for personal in ({"method": "ditto", "proximal_mu": 0.0}, "local")
    )
    np.testing.assert_array_equal(ditto, local)


@pytest.mark.parametrize("method", full_except([name for name in METHODS if name != "fedbn"], "fedrep", "apfl"))
@pytest.mark.parametrize("model", [{"name": "mlp", "hidden": [6]}, {"name": ref("Net")}], ids=["dense", "vmap"])
def test_batched_kernels_agree_with_the_sequential_one(method, model, tmp_path):
    # With epochs, the clients of a lane take different numbers of steps.
    client = {"local_steps": None, "local_epochs": 1, "batch_size": 100, "weight_decay": 0.01 * (method == "fedrep")}
    client["kernel"] = "torch"
    runs = [run_file(tmp_path, digits(method, client | {"lane": lane}, model=model, rounds=2)) for lane in ("auto", 1)]
    kernels = [run.summary["engine"]["training"].partition(",")[0] for run in runs]
    assert kernels == ["dense" if model["name"] == "mlp" else "vmap", "sequential"]
    np.testing.assert_allclose(*map(read_client_models, runs), atol=1e-5)


@pytest.mark.parametrize(
    ("method", "sent"), [("local", 0), ("fedper", BODY), ("lg", HEAD), ("fedbabu", BODY), ("ditto", BODY + HEAD)]
)
def test_only_shared_parameters_are_sent(method, sent, tmp_path):
    run = run_file(tmp_path, digits(method))
    assert read_metric(run, "bytes_up") == read_metric(run, "bytes_down") == [4 * sent * size for size in (4, 2, 3)]


def test_an_absent_client_keeps_its_private_part_and_gets_the_current_shared_part(tmp_path):
    first, last = (run_file(tmp_path, digits("fedper", rounds=rounds)) for rounds in (1, 3))
    server = read_global_model(last)
    for client in (2, 5):  # Client 2 takes part only in round 1, and client 5 never.
        before, after = first.client_params(client), last.client_params(client)
        assert after.keys() == server.keys()
        np.testing.assert_array_equal(after["layers.1.weight"], before["layers.1.weight"])
        np.testing.assert_array_equal(after["layers.0.weight"], server["layers.0.weight"])
        assert np.array_equal(after["layers.1.weight"], server["layers.1.weight"]) == (client == 5)


def test_fedbn_keeps_scale_shift_and_statistics(tmp_path):
    run = run_file(tmp_path, digits("fedbn"))
    one, other = run.client_params(1), run.client_params(2)
    differing = {name for name in one if not np.array_equal(one[name], other[name])}
    keys = ("weight", "bias", "running_mean", "running_var", "num_batches_tracked")
    assert differing == {f"body.2.{key}" for key in keys}
    counts = [run.client_params(client)["body.2.num_batches_tracked"] for client in range(6)]
    assert counts == [4, 6, 2, 4, 2, 0]
    assert counts[0].dtype == np.int64


def test_local_buffers_are_part_of_a_clients_model(tmp_path):
    run = run_file(tmp_path, digits(model=NORMALIZED | {"buffers": "local"}))
    assert [run.client_params(client)["body.2.num_batches_tracked"] for client in range(6)] == [4, 6, 2, 4, 2, 0]
    np.testing.assert_array_equal(run.client_params(0)["body.2.weight"], run.client_params(1)["body.2.weight"])


def test_a_tied_private_parameter_is_returned_under_both_names(tmp_path):
    run = run_file(tmp_path, digits({"method": "fedper", "private": ["inner"]}, model={"name": ref("Tied")}))
    model = run.client_params(1)
    np.testing.assert_array_equal(model["again.weight"], model["inner.weight"])
    assert not np.array_equal(model["again.weight"], read_global_model(run)["again.weight"])


def test_clipping_bounds_only_what_is_sent(tmp_path):
    one_client = {"rounds": 1, "participation": {"kind": "schedule", "cohorts": [[1]]}}
    free, clipped, idle = (
        run_file(tmp_path, digits("fedper", client, **one_client)).client_params(1)
        for client in ({}, {"clip_update": 0.001}, {"lr": 0.0})
    )
    np.testing.assert_array_equal(clipped["layers.1.weight"], free["layers.1.weight"])
    moved = flatten({name: clipped[name] - idle[name] for name in ("layers.0.weight", "layers.0.bias")})
    assert np.linalg.norm(moved) == pytest.approx(0.001, rel=1e-3)


def test_a_failed_client_keeps_its_state(tmp_path):
    run = run_file(tmp_path, digits("ditto", faults={"nan": 1.0}, on_client_error="drop"))
    np.testing.assert_array_equal(flatten(run.client_params(1)), flatten(run.client_params(5)))


def test_the_probe_does_not_change_the_clients_state(tmp_path):
    scenario = digits("fedrep", participation={"kind": "bernoulli", "probabilities": 0.5})
    assert_identical_models(
        run_file(tmp_path, scenario), run_file(tmp_path, scenario | {"probe": {"every": 1, "draws": 4}})
    )


def test_custom_training_and_a_flower_strategy_give_the_same_fedper(tmp_path):
    model = {"name": ref("Net")}
    expected = read_client_models(run_file(tmp_path, digits("fedper", model=model)))
    custom = run_file(tmp_path, digits("fedper", {"work": ref("PlainSgd")}, model=model))
    np.testing.assert_allclose(read_client_models(custom), expected, atol=1e-6)
    everybody = {"model": model, "participation": {"kind": "full"}, "engine": {"kind": "serial", "nodes": 6}}
    ours = run_file(tmp_path, digits("fedper", strategy={"name": "fedavg", "weights": "examples"}, **everybody))
    stock = run_file(tmp_path, digits("fedper", strategy={"name": "stock", "flower": "FedAvg"}, **everybody))
    np.testing.assert_allclose(read_client_models(stock), read_client_models(ours), atol=1e-6)


def test_a_custom_method_keeps_its_own_state(tmp_path):
    one_client = {"participation": {"kind": "schedule", "cohorts": [[1]]}}
    start, first, second = (
        flatten(read_global_model(run_file(tmp_path, digits(client={"lr": lr}, rounds=rounds, **one_client))))
        for lr, rounds in ((0.0, 1), (0.1, 1), (0.1, 2))
    )
    run = run_file(tmp_path, digits({"method": ref("Average"), "decay": 0.25}, rounds=2, **one_client))
    expected = 0.25 * (0.25 * start + 0.75 * first) + 0.75 * second
    np.testing.assert_allclose(flatten(run.client_params(1)), expected, atol=1e-6)
