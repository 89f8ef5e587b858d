"""Targets of -100 count in no loss and no metric, and the loss is the mean over all other tokens."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.profiler import ProfilerActivity, profile

import fedsim
from fedsim.core import ScenarioError
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy

V = 7
SCENARIO = {
    "name": "masked",
    "rounds": 1,
    "data": {"dataset": "digits", "clients": 2},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 64, "lr": 0.5},
    "engine": {"kind": "serial"},
}


class Bigram(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding.from_pretrained(torch.arange(V * V).sin().view(V, V), freeze=False)

    def forward(self, x):
        return self.table(x)


def token_loss(output, y):
    each = cross_entropy(output.transpose(1, 2), y, reduction="none")
    return each.sum(1) / (y != -100).sum(1).clamp(min=1)


def make_rows(count, seed):
    """Rows with 0 to 6 unmasked targets."""
    stream = np.random.default_rng(seed)
    x, y = stream.integers(0, V, (2, count, 6))
    y[np.arange(6) >= (np.arange(count) % 7)[:, None]] = -100
    return x, y


@pytest.mark.parametrize(
    "options",
    [{"client__lane": 1}, {"client__lane": 2}, {"client__lane": 2, "task": {"loss": token_loss}}],
    ids=["sequential", "vmap", "custom loss"],
)
@pytest.mark.slow
def test_training_and_evaluation_equal_pytorchs_ignore_index(tmp_path, options):
    (x, y), (x_test, y_test) = make_rows(30, 0), make_rows(20, 1)
    client = (np.arange(30) >= 11).astype(int)  # The smaller client's batch is padded in a lane.
    data = {"x": x, "y": y, "x_test": x_test, "y_test": y_test, "client": client}
    settings = SCENARIO | {"strategy": {"name": "fedavg", "weights": "uniform"}, "evaluate": {"batch_size": 3}}
    run = fedsim.run(settings, out=tmp_path / "run", model=Bigram, data=data, engine__nodes=1, **options)
    assert ("vmap" in str(run.summary["engine"])) == (options["client__lane"] == 2), run.summary["engine"]

    tables = []
    for number in (0, 1):
        model = Bigram()
        for _ in range(2):
            inputs, targets = (torch.from_numpy(one[client == number]).flatten() for one in (x, y))
            model.table.weight.data -= (
                0.5 * torch.autograd.grad(cross_entropy(model(inputs), targets), model.table.weight)[0]
            )
        tables.append(model.table.weight.detach())
    table = (tables[0] + tables[1]) / 2
    np.testing.assert_allclose(np.load(run.folder / "params.npz")["table.weight"], table, atol=1e-6)
    logits, targets = table[x_test.ravel()], torch.from_numpy(y_test.ravel())
    loss = float(cross_entropy(logits, targets))
    assert run.final["test_loss"] == pytest.approx(loss, rel=1e-6)
    assert run.final["test_perplexity"] == pytest.approx(np.exp(loss), rel=1e-6)
    assert run.final["test_accuracy"] == int((logits.argmax(1) == targets).sum()) / int((targets >= 0).sum())


def test_a_batch_without_targets_has_loss_and_gradient_zero():
    logits = torch.ones(2, 3, V, requires_grad=True)
    loss = TokenCrossEntropy().compute_batch_mean(logits, torch.full((2, 3), -100))
    assert loss == 0
    assert not torch.autograd.grad(loss, logits)[0].any()


def test_outputs_that_lack_an_unmasked_position_are_rejected():
    with pytest.raises(ValueError, match="token_cross_entropy"):
        TokenCrossEntropy().compute_per_example(torch.ones(1, 2, V), torch.tensor([[1, -100, 1]]))


def test_the_loss_allocates_one_array_of_the_size_of_the_logits():
    logits, y = torch.zeros(4, 8, 5000), torch.zeros(4, 8, dtype=torch.int64)
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as found:
        TokenCrossEntropy().compute_per_example(logits, y)
    allocated = sum(max(0, event.self_cpu_memory_usage) for event in found.events())
    assert logits.nbytes <= allocated < 1.1 * logits.nbytes  # the log-softmax, and no one-hot array


def test_an_example_with_the_label_minus_100_is_left_out(tmp_path):
    x = np.random.default_rng(0).standard_normal((40, 3))
    y = np.where(np.arange(40) % 5, x[:, 0] > 0, -100)
    runs = [
        fedsim.run(SCENARIO, out=tmp_path / name, data=data)
        for name, data in {"masked": (x, y), "without": (x[y >= 0], y[y >= 0])}.items()
    ]
    assert runs[0].summary["params_sha256"] == runs[1].summary["params_sha256"]
    assert runs[0].final == runs[1].final


def test_masked_targets_that_cannot_be_used_are_rejected(tmp_path):
    x, y = make_rows(20, 0)
    with pytest.raises(ScenarioError, match=r"data\.dataset"):
        fedsim.run(SCENARIO, out=tmp_path / "none", model=Bigram, data=(x, np.full_like(y, -100)))
    with pytest.raises(ScenarioError, match=r"model\.name"):
        fedsim.run(SCENARIO, out=tmp_path / "bce", model=Bigram, data=(x, np.minimum(y, 1)), task={"loss": "bce"})
