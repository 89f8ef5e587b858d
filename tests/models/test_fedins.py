"""The FedIns example against a plain calculation for one image at a time."""

import runpy
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn import functional

import fedsim
from fedsim.clients.batches import draw_batches
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import load
from tests.data.stand_ins import write_cifar

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).parents[2] / "examples" / "fedins"
NET = runpy.run_path(str(FOLDER / "net.py"))
POOL = ("scales", "shifts", "keys", "head_weights", "head_biases")


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(FOLDER, tmp_path / "fedins")


def run_backbone(weights, image, adapt):
    """Return the class token of one image. `adapt` gets the output of each site in turn."""

    def apply(name, z):
        return adapt(z @ weights[f"backbone.{name}.weight"].flatten(1).T + weights[f"backbone.{name}.bias"])

    def norm(name, z):
        standard = (z - z.mean(1, keepdim=True)) / (z.var(1, correction=0, keepdim=True) + 1e-5).sqrt()
        return adapt(standard * weights[f"backbone.{name}.weight"] + weights[f"backbone.{name}.bias"])

    patches = torch.stack([image[0, i : i + 4, j : j + 4].flatten() for i in (0, 4) for j in (0, 4)])
    z = torch.cat([torch.zeros(1, 16), apply("embed", patches)]) + weights["backbone.places"]
    for block in "blocks.0", "blocks.1":
        parts = apply(f"{block}.attend.1", norm(f"{block}.attend.0", z)).split(8, dim=1)
        heads = [(parts[h] @ parts[2 + h].T / 8**0.5).softmax(1) @ parts[4 + h] for h in (0, 1)]
        z = z + apply(f"{block}.out", torch.cat(heads, dim=1))
        z = z + apply(f"{block}.mlp.3", functional.gelu(apply(f"{block}.mlp.1", norm(f"{block}.mlp.0", z))))
    return norm("norm", z)[0]


def compute_plain_loss(weights, image, label):
    """Return one image's cross-entropy, its whole loss, and the entries that it selects."""
    query = run_backbone(weights, image, lambda z: z)
    cosines = torch.stack([query @ key / query.norm() / key.norm() for key in weights["keys"]])
    chosen = cosines.argsort()[-3:]
    mean = {name: weights[name][chosen].mean(0) for name in POOL}
    used = 0

    def adapt(z):
        nonlocal used
        site = slice(used, used := used + z.shape[1])
        return mean["scales"][site] * z + mean["shifts"][site]

    logits = mean["head_weights"] @ run_backbone(weights, image, adapt) + mean["head_biases"]
    assert used == len(mean["scales"])
    cross_entropy = logits.logsumexp(0) - logits[label]
    return cross_entropy, 0.9 * cross_entropy + 0.1 * (1 - cosines[chosen].sum()), frozenset(chosen.tolist())


@pytest.mark.parametrize(("batch_size", "steps"), [(1, 6), (6, 1)])
def test_a_round_equals_a_plain_calculation_for_one_image_at_a_time(batch_size, steps, folder):
    generator = np.random.default_rng(0)
    x = (3 * generator.normal(size=(12, 1, 8, 8))).astype(np.float32)
    y = np.arange(12) % 3
    np.savez(folder / "data.npz", x=x, y=y, client=np.arange(12) // 6, x_test=-x, y_test=y)
    data = "data={dataset: npz, path: data.npz, partition: {kind: natural}}"
    client = [f"client.batch_size={batch_size}", f"client.local_steps={steps}", "client.lr=0.1"]
    scenario = load(folder / "scenario.yaml", ["rounds=1", data, *client])
    experiment = build_experiment(scenario)
    start = {name: tensor.double() for name, tensor in experiment.trainer.create_module().state_dict().items()}
    run = fedsim.run(scenario, out=folder / "run")

    models, losses, selections = [], [], set()
    for client in np.arange(2)[:, None]:
        weights = dict(start)
        for positions in draw_batches(scenario.client, 1, 1, client, np.array([6])).positions[0]:
            examples = experiment.data.rows(client, positions[None])
            weights |= {name: weights[name].detach().requires_grad_() for name in POOL}
            pairs = zip(torch.tensor(examples.x[0]).double(), examples.y[0], strict=True)
            entropies, totals, chosen = zip(*(compute_plain_loss(weights, *pair) for pair in pairs), strict=True)
            gradients = torch.autograd.grad(sum(totals) / batch_size, [weights[name] for name in POOL])
            weights |= {name: weights[name] - 0.1 * one for name, one in zip(POOL, gradients, strict=True)}
            losses += [entropy.item() for entropy in entropies]
            selections |= set(chosen)
        models.append(weights)
    assert len(selections) > 1
    assert run.rounds.query("metric == 'train_loss'")["value"].item() == pytest.approx(np.mean(losses), abs=1e-5)
    with np.load(run.folder / "params.npz") as params:
        for name in POOL:
            expected = ((models[0][name] + models[1][name]) / 2).detach().numpy()
            assert np.abs(expected - start[name].numpy()).max() > 1e-4
            assert params[name] == pytest.approx(expected, abs=1e-6), name


def test_the_pool_of_vit_base_has_the_authors_size():
    with torch.device("meta"):
        model = NET["FedIns"](NET["RandomTransformer"]((3, 224, 224), 768, 12, 12, 16), 100)
    assert len(model.widths) == 74
    assert sum(tensor.numel() for tensor in model.parameters() if tensor.requires_grad) == 7_087_300


def test_only_the_pool_is_sent_and_engines_and_resume_agree(folder, two_hosts):
    def run(name, rounds, engine):
        options = {"rounds": rounds, "client__local_steps": 2, "engine": engine | {"nodes": 2}}
        return fedsim.run(folder / "scenario.yaml", out=folder / name, **options)

    whole = run("whole", 2, {"kind": "serial"})
    resumed = fedsim.resume(run("part", 1, {"kind": "serial"}).folder, rounds=2)
    assert len({one.summary["params_sha256"] for one in (whole, resumed, run("hosts", 2, two_hosts))}) == 1
    entry = 2 * (16 + 2 * 11 * 16 + 16) + 16 + 10 * 17
    assert whole.rounds.query("metric == 'bytes_up'")["value"].eq(5 * 4 * 25 * entry).all()


@pytest.mark.full
def test_the_small_experiment_runs_on_a_random_dinov2(folder):
    from transformers import Dinov2Config, Dinov2Model

    config = Dinov2Config(hidden_size=8, num_hidden_layers=1, num_attention_heads=2, image_size=28)
    Dinov2Model(config).save_pretrained(folder / "dinov2")
    write_cifar(folder / "cifar", per_file=40)
    model = {"model__path": str(folder / "dinov2"), "model__pixels": 28}
    data = {"data__path": str(folder / "cifar"), "data__per_class": 2}
    run = fedsim.run(folder / "cifar10.yaml", rounds=1, client__local_epochs=1, out=folder / "run", **model, **data)
    with np.load(run.folder / "params.npz") as params:
        assert params["scales"].shape == (25, 8 + 11 * 8 + 8)
    assert np.isfinite(run.final["test_loss"])


@pytest.mark.full
def test_the_example_learns(folder):
    assert fedsim.run(folder / "scenario.yaml", out=folder / "run").final["test_accuracy"] > 0.3
