"""A LoRA rank for each client, with FedIT, FFA-LoRA, HetLoRA, FlexLoRA and FLoRA."""

from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from safetensors.numpy import load_file

import fedsim
from fedsim.core import ScenarioError
from fedsim.models.lora import Lora
from fedsim.models.lora.methods import get_catalog
from fedsim.models.lora.methods.base import ClientFactors
from fedsim.scenario import from_dict
from tests.combinations.cases import change
from tests.lora.runs import digits, full_only, run, table, tensors
from tests.strategies.local_methods import classifier

pytestmark = pytest.mark.slow
A, B = "body.lora_A.default.weight", "body.lora_B.default.weight"
TRACES = {
    "fedit": [[1.365468, 0.218315], [-0.131891, 1.439859]],
    "hetlora": [[1.478937, -0.010875], [-0.283736, 1.006443]],
    "flexlora": [[1.011330, 0.312638], [0.138995, 1.378196]],
    "flora": [[1.349377, 0.218880], [-0.140783, 1.414846]],
}
RANKS = {"model.lora.client_ranks": [2, 1, 2, 1, 1]}


def run_trace(method, keys=None):
    rows = [f"{client},{a},{b},{label}" for client, (a, b), label in classifier.EXAMPLES]
    Path("table.csv").write_text("\n".join(["client,a,b,y", *rows]))
    lora = {"rank": 2, "alpha": 2, "targets": ["body"], "client_ranks": [1, 2], "init": "identity", "method": method}
    scenario = {
        "name": "ranks",
        "rounds": 3,
        "data": {"dataset": "table", "path": "table.csv", "test_path": "table.csv", "label": "y", "client": "client"},
        "model": {"name": f"{classifier.__file__}:Classifier", "lora": lora},
        "client": {"local_steps": 2, "batch_size": 3, "lr": 0.5},
        "participation": {"kind": "schedule", "cohorts": [[0, 1], [0], [0, 1]]},
        "engine": {"kind": "serial"},
    }
    Path("ranks.yaml").write_text(yaml.safe_dump(change(scenario, keys or {})))
    return run("ranks.yaml")


def body(done):
    saved = tensors(done)
    return np.eye(2) + saved.get("body.base_layer.lora_residual", 0) + saved[B] @ saved[A]


@pytest.mark.parametrize("method", TRACES)
def test_the_trace_of_a_small_classifier(method):
    done = run_trace(method)
    np.testing.assert_allclose(body(done), TRACES[method], atol=2e-6)
    rounds = table(done)
    assert rounds.bytes_up.loc[1:].tolist() == [48, 16, 48]
    # Under FLoRA, a client also fetches the dense change of the 2 x 2 weight.
    assert rounds.bytes_down.loc[1:].tolist() == ([48, 32, 80] if method == "flora" else [48, 16, 48])
    assert rounds.lora_components.loc[1:].tolist() == ([2, 1, 1] if method == "hetlora" else [2, 2, 2])
    assert tensors(done)[A][1].any() == (method != "hetlora")

    # The saved files give the evaluated model.
    if method == "flora":
        weight = load_file(done.folder / "merged" / "model.safetensors")["body.weight"]
    else:
        a, b = (value for _, value in sorted(load_file(done.folder / "adapter" / "adapter_model.safetensors").items()))
        weight = np.eye(2, dtype=np.float32) + b @ a
    _, x, y = zip(*classifier.EXAMPLES, strict=True)
    logits = classifier.Classifier().head(torch.tensor(x).float() @ torch.tensor(weight).T)
    assert torch.nn.functional.cross_entropy(logits, torch.tensor(y)).item() == pytest.approx(rounds.test_loss[3], 1e-5)


@pytest.mark.full
def test_flora_with_inverse_probabilities_is_unbiased():
    """The mean over all cohorts of two clients with p = 1/2 equals full participation."""
    keys = {"rounds": 1, "strategy": {"name": "fedavg", "normalise": "inverse_probability"}}
    half, found = {"kind": "bernoulli", "probabilities": 0.5}, {}
    for seed in range(40):
        done = run_trace("flora", keys | {"participation": half, "seed": seed})
        # The clients' ranks differ, so the bytes identify the cohort.
        found[table(done).bytes_up[1]] = body(done)
        if len(found) == 4:
            break
    assert len(found) == 4
    np.testing.assert_allclose(np.mean([*found.values()], 0), body(run_trace("flora", {"rounds": 1})), atol=1e-6)


def combine(method, b, a, ranks, weights):
    clients = ClientFactors(np.array(b), np.array(a), np.array(ranks), np.array(weights), np.random.default_rng(0))
    return get_catalog()[method]().combine(clients)


def product(combined):
    return np.matmul(*combined.base_change or (combined.b, combined.a))


@pytest.mark.parametrize(("method", "diagonal"), [("hetlora", [2.25, 0.0625]), ("flexlora", [1.5, 0.5])])
@pytest.mark.quick
def test_a_round_by_hand(method, diagonal):
    b, a = [np.diag([3.0, 0]), np.diag([0.0, 1])], [np.diag([1.0, 0]), np.eye(2)]
    np.testing.assert_allclose(product(combine(method, b, a, [1, 2], [0.5, 0.5])), np.diag(diagonal), atol=1e-14)


def test_hetlora_uses_fedavgs_weights_if_all_products_are_zero():
    combined = combine("hetlora", np.zeros((2, 1, 1)), [[[4.0]], [[8.0]]], [1, 1], [0.75, 0.25])
    assert combined.a.tolist() == [[5.0]]


@pytest.mark.parametrize("method", ["flexlora", "flora"])
@pytest.mark.quick
def test_the_result_depends_only_on_each_clients_product(method):
    generator, ranks, weights = np.random.default_rng(1), [3, 1, 2], [0.5, 0.2, 0.3]
    is_own = np.arange(3) < np.array(ranks)[:, None]
    b, a = generator.normal(size=(3, 7, 3)) * is_own[:, None], generator.normal(size=(3, 3, 5)) * is_own[..., None]
    q = np.where(is_own[:, None] & is_own[..., None], generator.normal(size=(3, 3, 3)), np.eye(3))
    u, values, vt = np.linalg.svd(np.einsum("i,imr,irn->mn", weights, b, a), full_matrices=False)
    kept = 3 if method == "flexlora" else 5
    for factors in ((b, a), (b @ q, np.linalg.inv(q) @ a)):
        found = product(combine(method, *factors, ranks, weights))
        np.testing.assert_allclose(found, u[:, :kept] * values[:kept] @ vt[:kept], atol=1e-12)


@pytest.mark.parametrize("inputs", [5, 2])
def test_flexlora_completes_a_with_orthonormal_rows(inputs):
    b, a = np.zeros((1, 4, 3)), np.zeros((1, 3, inputs))
    b[0, :, 0], a[0, 0] = [1, 2, 3, 4], -np.arange(inputs)
    combined = combine("flexlora", b, a, [1], [1.0])
    np.testing.assert_allclose(combined.a @ combined.a.T, np.diag([1, 1, inputs > 2]), atol=1e-14)
    np.testing.assert_allclose(product(combined), b[0] @ a[0], atol=1e-13)
    assert not combined.b[:, 1:].any()
    assert (combined.a.max(axis=1) >= -combined.a.min(axis=1)).all()


@pytest.mark.parametrize("method", ["fedit", *full_only("ffa")])
def test_full_ranks_change_no_bit(method):
    plain, ranked = (tensors(run(change(digits(method), keys))) for keys in ({}, {"model.lora.client_ranks": [2] * 5}))
    assert all(np.array_equal(plain[name], ranked[name]) for name in plain)


@pytest.mark.parametrize(
    ("method", "strategy"),
    [
        ("fedit", "fedawe"),
        *full_only(
            ("ffa", "fedavg"), *(("fedit", name) for name in ("fedvarp", "scaffold", "fedpbc", "fedacg", "fedbuff"))
        ),
    ],
)
def test_clients_of_rank_1_train_as_in_a_run_of_rank_1(method, strategy):
    keys = {"strategy": {"name": strategy}, "model.lora.init": "identity", "client.weight_decay": 0.1}
    keys |= (
        {"participation": {"kind": "full"}, "server": {"kind": "buffered", "buffer": 2, "concurrency": 4}}
        if strategy == "fedbuff"
        else {}
    )
    wide = tensors(run(change(digits(method), keys | {"model.lora.client_ranks": [1] * 5})))
    narrow = tensors(run(change(digits(method), keys | {"model.lora.rank": 1, "model.lora.alpha": 2})))
    for name, value in narrow.items():
        np.testing.assert_allclose(wide[name][tuple(map(slice, value.shape))], value, atol=2e-6)
    assert not wide["first.lora_B.default.weight"][:, 1].any()
    np.testing.assert_allclose(wide["first.lora_A.default.weight"][1], np.eye(64)[1], atol=1e-6)


@pytest.mark.full
def test_the_centralized_reference_trains_the_full_rank():
    keys = RANKS | {"rounds": 1, "compare": ["fedavg", "centralized"]}
    fedsim.compare(change(digits("flexlora"), keys), out="study", seeds=1)
    saved = [yaml.safe_load(path.read_text()) for path in Path("study").glob("**/scenario.yaml")]
    assert {bool(one.get("pooled")) for one in saved if one["model"]["lora"].get("client_ranks") is None} == {True}


def test_moon_stores_only_the_components_that_a_client_has():
    """A client alone gets back its own last model, so MOON's term has no gradient."""
    keys = {"participation.cohorts": [[1], [0], [0]], "client.lr": 0.3}
    moon, plain = (body(run_trace("fedit", keys | {"strategy": name})) for name in ("moon", "fedavg"))
    np.testing.assert_allclose(moon, plain, atol=1e-6)


@pytest.mark.parametrize("method", ["flexlora", *full_only("hetlora", "flora")])
def test_a_name_that_stands_for_fedavg_with_an_objective_is_accepted(method):
    named, keyed = (body(run_trace(method, {key: "fedlc"})) for key in ("strategy", "client.objective"))
    np.testing.assert_array_equal(named, keyed)
    assert not np.allclose(named, TRACES[method], atol=1e-3)


def test_the_first_clients_have_the_high_rank():
    keys = {"model.lora.client_ranks": {"law": "two_level", "share": 0.4, "high": 2, "low": 1}}
    lora = from_dict(change(digits("flexlora"), keys)).model.lora
    assert lora.get_client_ranks(np.arange(5), 5).tolist() == [2, 2, 1, 1, 1]
    assert Lora(rank=3).get_client_ranks(np.arange(2), 2).tolist() == [3, 3]


@pytest.mark.parametrize(
    ("method", "keys", "key"),
    [
        ("fedit", {"model.lora.client_ranks": [1, 2]}, "model.lora.client_ranks"),
        ("fedit", {"model.lora.client_ranks": [3] * 5}, "model.lora.client_ranks"),
        ("fedit", {"model.lora.client_ranks": {"law": "two_level", "high": 1, "low": 2}}, "client_ranks.low"),
        *((method, RANKS, "model.lora.client_ranks") for method in ("rolora", "fedex", "fedsa")),
        ("hetlora", {"strategy": {"name": "fedvarp"}}, "strategy.name"),
        ("hetlora", {"strategy": {"name": "fedavg", "normalise": "population"}}, "strategy.normalise"),
        ("flexlora", {"strategy": {"name": "fedavg", "server_lr": 2}}, "strategy.server_lr"),
        ("flexlora", {"strategy": {"name": "scaffold"}}, "strategy.name"),
        ("flexlora", {"strategy": {"name": "ifca", "clusters": 2}}, "strategy.name"),
        ("flexlora", {"strategy": {"name": "gossip"}}, "strategy.name"),
        ("flexlora", {"compare": ["fedavg", "mifa"]}, "compare"),
        ("flexlora", {"probe": {}}, "probe"),
        ("flora", {"strategy": {"name": "fedadam"}}, "strategy.name"),
        ("flora", {"strategy": {"name": "fedbuff"}}, "strategy.name"),
    ],
)
def test_other_combinations_are_rejected(method, keys, key):
    with pytest.raises(ScenarioError, match=rf"{key}[.:\[]"):
        from_dict(change(digits(method), keys))


@pytest.mark.parametrize(("method", "keys"), [("fedit", RANKS), ("hetlora", {})])
def test_private_factors_are_rejected(method, keys):
    with pytest.raises(ScenarioError, match=r"model\.lora"):
        run(change(digits(method), keys | {"personal": {"method": "fedper", "private": ["first*"]}}))
