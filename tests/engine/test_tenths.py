"""The tenths of the per-client scores are those of all clients, also if some have no score."""

import numpy as np
import pandas as pd
import pytest

from fedsim.analysis.views.clients import CLIENT_SCORE_PLOTS
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.metrics.client_scores import ClientScores
from fedsim.metrics.missing_tenths import NO_TEST_EXAMPLE, NOT_SAMPLED, describe_tenth
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.scenario import dump
from tests.sequences.helpers import build, scenario

DATA = {"dataset": "table", "path": "train.csv", "test_path": "test.csv", "client": "user", "label": "y"}
KEYS = {
    "client": {"local_steps": 1},
    "participation": {"kind": "trace", "file": "log.csv", "round_s": 10},
    "evaluate": {"clients": "all"},
}
RANKS = np.random.default_rng(0).permutation(40)


@pytest.fixture(autouse=True)
def only_the_more_present_half_has_test_rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = pd.DataFrame(np.random.default_rng(1).normal(size=(120, 2)), columns=["x", "y"])
    rows["user"] = rows.index % 40
    rows[:40].to_csv("train.csv", index=False)
    rows[(rows.index >= 40) & (RANKS[rows.user] >= 20)].to_csv("test.csv", index=False)
    pd.DataFrame({"user": range(40), "start": 0, "end": 10 * (RANKS + 1)}).to_csv("log.csv", index=False)


def evaluate(**keys):
    experiment = build(DATA, "mlp", **KEYS | keys)
    evaluation = experiment.client_evaluation
    return *evaluation.evaluate([(experiment.trainer.create_initial_model(), None)], 0), evaluation.description


@pytest.mark.parametrize(("clients", "held_out"), [("all", None), ("all", 0.25), (3, None)])
def test_tenths_equal_those_of_pandas(clients, held_out):
    metrics, scores, judged = evaluate(evaluate={"clients": clients, "held_out": held_out})
    ranks = pd.Series(RANKS)[~draw_held_out_clients(held_out, 40, 0)]
    tenths = pd.qcut(ranks, 10, labels=False) + 1
    means = pd.Series(scores.values["client"], scores.clients).reindex(ranks.index).groupby(tenths).mean()
    assert [metrics.get(f"client_mae_p{k}", np.nan) for k in means.index] == pytest.approx([*means], nan_ok=True)
    assert judged["missing_tenths"] == {
        str(k): NOT_SAMPLED if ranks[tenths == k].max() >= 20 else NO_TEST_EXAMPLE for k in means.index[means.isna()]
    }
    _, _, drawn = CLIENT_SCORE_PLOTS[1].compute(ClientScores.from_named_arrays(scores.to_named_arrays()), "client")
    assert drawn == pytest.approx([*means.dropna()])


@pytest.mark.slow
def test_the_run_and_its_table_say_why_a_tenth_is_missing(tmp_path, capsys):
    (tmp_path / "s.yaml").write_text(dump(scenario(DATA, "mlp", **KEYS)))
    assert main(["run", "s.yaml", "--out", "run"]) == 0
    assert f"1, 2, 3, 4, 5: {NO_TEST_EXAMPLE}" in "".join(capsys.readouterr())
    assert main(["table", "run", "--metric", "client_mae_p1"]) == 2
    assert NO_TEST_EXAMPLE in " ".join("".join(capsys.readouterr()).split())
    with pytest.raises(ScenarioError, match=rf"stop\.metric.*{NO_TEST_EXAMPLE}"):
        evaluate(stop={"metric": "client_mae_p1", "patience": 1})


@pytest.mark.slow
def test_a_tenth_whose_metric_is_undefined_says_so():
    for name in ("train.csv", "test.csv"):
        rows = pd.read_csv(name)
        rows.assign(y=(rows.index >= 20) & (RANKS[rows.user] >= 24)).to_csv(name, index=False)
    metrics, _, judged = evaluate(task={"metrics": ["auroc"]})
    assert "undefined" in describe_tenth("client_auroc_p6", judged, metrics, 40)
    assert describe_tenth("client_auroc_p7", judged, metrics, 40) is None
