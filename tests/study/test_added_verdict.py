"""A method that is added to a card gets a verdict, the warnings of an entry, and the recorded runs beside it."""

import json
import shutil
from pathlib import Path

import pandas as pd
import pytest
from scipy.stats import ttest_rel

import fedsim
from tests.views.studies import BASE, serving, study

pytestmark = pytest.mark.slow

CARD = {
    "rounds": 6,
    "client": BASE["client"] | {"schedule": {"kind": "cosine", "rounds": 6}},
    "compare": [
        {"name": "Slow", "strategy": {"name": "fedavg", "server_lr": 0.001}},
        {"name": "Stale", "strategy": "fedstale", "memory": {"of": "gradient"}},
    ],
    "card": {
        "title": "A small card",
        "source": {"paper": "none"},
        "hours": {"full": 0.001, "quick": 0.001},
        "seeds": 3,
        "tuned_in": "another-card",
        "target": {"metric": "test_accuracy", "value": 0.3},
        "quick": {"rounds": 2},
        "claims": [{"says": "stored updates help", "of": "Stale", "above": "Slow"}],
    },
}
RULE = """
from dataclasses import dataclass
from fedsim.strategies.fedstale import FedStale

@dataclass(frozen=True, kw_only=True)
class Same(FedStale):
    paper_name = "My rule"
"""


def test_an_added_method_is_judged_and_shown_beside_the_records(tmp_path, monkeypatch, quick_studies, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedsim.analysis.cards.result.PaperReproductionResult.panels", [])
    monkeypatch.setattr("fedsim.analysis.render.figures.render_panels_png", lambda *_: b"")
    Path("mine.py").write_text(RULE)
    assert "Not tuned" not in study("reproduce", CARD, "--record=results/trial.jsonl")
    means = fedsim.table("out")["test_accuracy", "mean"].tolist()
    shutil.rmtree("out")
    for file in Path().glob("fedsim.db*"):
        file.unlink()

    printed = study("reproduce", CARD, "--add=./mine.py:Same")
    assert "Verdict on My rule" in printed
    saved = json.loads(Path("out/card.json").read_text())
    values = {one["label"]: one["measures"]["test_accuracy"]["values"] for one in saved["comparison"]["strategies"]}
    assert [(one["rival"], one["verdict"]) for one in saved["verdicts"]] == [("Slow", "better"), ("Stale", "undecided")]
    for one in saved["verdicts"]:
        expected = ttest_rel(values["Same"], values[one["rival"]]).confidence_interval(0.975)
        assert (one["difference"]["low"], one["difference"]["high"]) == pytest.approx(expected)
    reached = pd.read_csv("out/target.csv").query("reached")
    assert reached.groupby("method").bytes.count().to_dict() == {"My rule": 3, "Stale": 0}

    study("reproduce", CARD, "--add=./mine.py:Same", "--baseline=Stale")
    assert [one["rival"] for one in json.loads(Path("out/card.json").read_text())["verdicts"]] == ["Stale"]
    names = ["Slow (recorded)", "Stale (recorded)", "My rule"]
    with serving() as ask:
        assert {curve["name"]: curve["mean"][-1] for curve in ask("charts")["charts"][0]["curves"]} == pytest.approx(
            dict(zip(names, [*means, sum(values["Same"]) / 3], strict=True))
        )
    shutil.copytree("out", "elsewhere/copy")
    table = fedsim.table("elsewhere/copy")["test_accuracy", "mean"]
    assert (table.index.tolist(), table.tolist()[:2]) == (names, means)
    assert [line.get_ydata()[-1] for line in fedsim.figure("out").axes[0].lines] == pytest.approx(table.tolist())

    study("reproduce", CARD, "--seeds=1")
    with serving() as ask:
        assert "recorded" not in str(ask("groups")["rows"])
