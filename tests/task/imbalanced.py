"""Small tables with rare classes, and scikit-learn's scores for them."""

import warnings

import numpy as np
import pandas as pd
from scipy.special import softmax
from sklearn.metrics import average_precision_score, balanced_accuracy_score, precision_recall_fscore_support

METRICS = ["balanced_accuracy", "recall", "precision", "average_precision"]
ACTIVITIES = ["lying", "sitting", "walking", "running"]


def make_activities(count=600):
    rng = np.random.default_rng(0)
    activity = rng.choice(4, count, p=[0.35, 0.45, 0.15, 0.05])
    a, b = activity + rng.normal(size=(2, count))
    return pd.DataFrame({"a": a, "b": b, "site": np.arange(count) % 4, "label": np.array(ACTIVITIES)[activity]})


def make_payments(rare="fraud", common="legit"):
    rng = np.random.default_rng(0)
    a, b, noise = rng.normal(size=(3, 400))
    label = np.where(a + 0.7 * noise > 1.5, rare, common)
    return pd.DataFrame({"a": a, "b": b, "site": np.arange(400) % 4, "label": label})


def score_with_scikit_learn(logits, y):
    """Return the `METRICS` of logits (examples, outputs). The target -100 is unknown."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if y.ndim == 2:
            labels = [score_with_scikit_learn(logits[:, [k]], y[:, k]) for k in range(y.shape[1])]
            frame = pd.DataFrame(labels)[(y >= 0).any(0)]
            occurs = frame[["recall", "precision"]].notna().any(axis=1)
            frame[occurs] = frame[occurs].fillna({"recall": 0, "precision": 0})
            return frame.mean().to_dict()
        logits, y = logits[y >= 0].astype(float), y[y >= 0]
        if not len(y):
            return dict.fromkeys(METRICS, np.nan)
        scores = softmax(np.hstack([0 * logits, logits]) if logits.shape[1] == 1 else logits, axis=1)
        predicted = scores.argmax(1)
        classes = [1] if scores.shape[1] == 2 else range(scores.shape[1])
        options = {"average": "binary", "zero_division": np.nan} if scores.shape[1] == 2 else {"average": "macro"}
        precision, recall, *_ = precision_recall_fscore_support(y, predicted, **options)
        average = np.mean([average_precision_score(y == k, scores[:, k]) for k in classes if k in y])
        return dict(zip(METRICS, (balanced_accuracy_score(y, predicted), recall, precision, average), strict=True))


def describe(folder, rows, test=None, **keys):
    """Return a scenario that is tested on `test`, or else on its training rows."""
    folder.mkdir(exist_ok=True)
    rows.to_csv(folder / "rows.csv", index=False)
    (rows if test is None else test).to_csv(folder / "test.csv", index=False)
    data = {"dataset": "table", "label": "label", "features": ["a", "b"], "client": "site"}
    data |= {"path": str(folder / "rows.csv"), "test_path": str(folder / "test.csv")} | keys.pop("data", {})
    return {
        "name": "rare",
        "rounds": 4,
        "model": "linear",
        "engine": {"kind": "serial", "nodes": 1},
        "data": {key: value for key, value in data.items() if value is not None},
        "evaluate": {"every": 2},
        "client": {"lr": 0.3, "local_steps": 5, "batch_size": 20},
        **keys,
    }
