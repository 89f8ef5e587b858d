"""The metrics that rank all examples: their values on any scale, and what they copy."""

import tracemalloc

import numpy as np
import pytest
import torch
from sklearn.metrics import average_precision_score, roc_auc_score
from torch import nn

from fedsim.clients.client_evaluation import combine_batch_metrics_per_client
from fedsim.task.metrics.auroc import Auroc
from fedsim.task.metrics.average_precision import AveragePrecision
from tests.task.helpers import build, train

REFERENCES = {"auroc": roc_auc_score, "average_precision": average_precision_score}


class Sure(nn.Module):
    """Ranks well, but gives the positive class a tiny probability."""

    def __init__(self, has_two_outputs):
        super().__init__()
        self.layer, self.has_two_outputs = nn.Linear(1, 1), has_two_outputs
        nn.init.constant_(self.layer.weight, 4.0)

    def forward(self, x):
        p = (self.layer(x) - 22).sigmoid()
        return torch.cat([1 - p, p], 1) if self.has_two_outputs else p


def likelihood(output, y):
    return -output.gather(1, y[:, None])[:, 0].clamp(min=1e-30).log()


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [{"loss": nn.BCELoss()}, {"loss": likelihood, "output_scale": "probabilities"}],
    ids=["label", "classes"],
)
def test_tiny_probabilities_are_ranked_as_scikit_learn_does(task, tmp_path):
    generator = np.random.default_rng(0)
    x = generator.normal(size=(400, 1)).astype("f")
    y = (x[:, 0] + 0.5 * generator.normal(size=400) > 1).astype(int)
    keys = {
        "rounds": 1,
        "data": {"dataset": {"x": x, "y": y, "x_test": x, "y_test": y}, "clients": 2},
        "model": {"name": Sure(task["loss"] is likelihood)},
        "task": task | {"metrics": [*REFERENCES]},
    }
    run = train(tmp_path, x, y, client__lr=1e-6, **keys)
    scores = run.load_model()(torch.tensor(x)).detach().numpy()
    truth = np.eye(2)[y][:, -scores.shape[1] :]
    assert np.median(scores[:, -1]) < 1e-7
    assert run.final["test_auroc"] == pytest.approx(roc_auc_score(truth, scores), abs=1e-9)
    assert run.final["test_average_precision"] == pytest.approx(average_precision_score(y, scores[:, -1]), abs=1e-9)


@pytest.mark.parametrize("metric", [Auroc(), AveragePrecision()], ids=REFERENCES)
def test_many_batches_need_little_more_than_one_copy_of_the_outputs(metric):
    generator = torch.Generator().manual_seed(0)
    y = torch.randint(40, (20_000,), generator=generator)
    # Many scores are tied.
    logits = torch.randn((50, 40), generator=generator)[y + y % 3 * (torch.arange(len(y)) % 5)]
    batches = [*map(metric.measure, logits.split(100), y.split(100))]
    assert sum(array.nbytes for batch in batches for array in batch) < 1.1 * logits.nbytes
    tracemalloc.start()
    (value,) = combine_batch_metrics_per_client(metric, [(0, batch) for batch in batches], np.array([0]))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1.7 * logits.nbytes
    scores = np.exp(logits.double().numpy())
    expected = REFERENCES[metric.name](np.eye(40)[y], scores / scores.sum(axis=1, keepdims=True))
    assert value == pytest.approx(expected, abs=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    "metric", [*REFERENCES, {"kind": "torchmetrics.classification:MulticlassRecall", "num_classes": 3}]
)
def test_an_evaluation_joins_its_batches_once(metric, monkeypatch):
    x, y = np.random.default_rng(0).normal(size=(2000, 2)).astype("f"), np.arange(2000) % 3
    experiment = build(x, y, task={"metrics": [metric]}, evaluate={"batch_size": 4})
    evaluator, params = experiment.evaluator, experiment.trainer.create_initial_model()
    rows, concatenate = [], np.concatenate

    def count_rows(arrays, *arguments, **options):
        rows.append(sum(map(len, arrays)))
        return concatenate(arrays, *arguments, **options)

    monkeypatch.setattr(np, "concatenate", count_rows)
    evaluator.evaluate(params)
    assert len(experiment.data.test) <= sum(rows) <= 4 * len(experiment.data.test)
