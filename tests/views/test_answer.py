"""Trained studies whose views once disagreed, and the end of a comparison in the terminal."""

import json
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.analysis.comparison_files import write_comparison_files
from fedsim.analysis.render.layout import draw_screen_figure
from fedsim.analysis.results.study_plan import PLAN_ERRORS, parse_plan
from fedsim.analysis.views.comparison import build_answer
from fedsim.analysis.views.table import fit_notes
from fedsim.service.app import create_app
from fedsim.store.database import Store
from tests.service.conftest import Client
from tests.views.studies import BASE, call, study, unwrap
from tests.views.test_caveats import compare as compare_finals

pytestmark = pytest.mark.slow

PLAY = '''
from dataclasses import dataclass
from math import log2

import torch
from fedsim.core import Rule


class Threshold(torch.nn.Module):
    """Its one parameter is its accuracy."""

    def __init__(self):
        super().__init__()
        self.accuracy = torch.nn.Parameter(torch.tensor([0.1]))

    def forward(self, x):
        return torch.cat([x, self.accuracy.expand_as(x)], 1)


@dataclass(frozen=True, kw_only=True)
class Play(Rule):
    """A final run scores `final[seed]`, less `dip` in round 3. A trial loses `slope` for each factor 2 in a rate."""

    final: tuple[float, ...] = ()
    peak: float = 0.6
    slope: float = 0.02
    dip: float = 0.0

    def start(self, params, population):
        distance = abs(log2(population.local_training.lr / 0.05)) + abs(log2(self.server_lr))
        score = self.peak - self.slope * distance if population.seed >= 100_000 else self.final[population.seed]
        return (score - params) / self.server_lr

    def ask(self, state, cohort):
        return {}

    def step(self, state, cohort, sums):
        return state, state if cohort.round < 3 - bool(self.dip) else 0 * state - self.dip * (cohort.round == 3)
'''
LEAD = [0.62, 0.63, 0.64, 0.65, 0.66]
SLIGHT = [0.601, 0.611, 0.621, 0.631, 0.641]


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)


def entry(name, final, tuned=False, **options):
    rule = {"name": "play.py:Play", "final": final, **options}
    if tuned:
        return {"name": name, "strategy": rule}
    return {"name": name, "client": {"lr": 0.05}, "strategy": rule | {"server_lr": 1.0}}


def compare(*entries, last=1, **keys):
    Path("play.py").write_text(PLAY)
    x = np.linspace(0, 1, 4000, endpoint=False, dtype="f")[:, None] + 1e-4
    np.savez("d.npz", x=x, y=(np.arange(4000) > 0).astype(int), x_test=x + 1e-5, y_test=np.ones(4000, int))
    scenario = {
        "name": "study",
        "seed": 0,
        "rounds": 1,
        "seeds": 5,
        "data": {"dataset": "npz", "path": "d.npz", "clients": 2},
        "model": {"name": "play.py:Threshold"},
        "client": {"local_steps": 1, "batch_size": 1, "lr": 0.05},
        "evaluate": {"every": 1, "update_variance": False},
        "engine": {"kind": "serial", "nodes": 1},
        "compare": [*entries],
    }
    return fedsim.compare(scenario | keys, out="study", parallel=1, last=last)


def ask(route, result=None, **query):
    if result is not None:
        query["run"] = [run.outcome.summary["run"] for run in result.entries]
    with Store("fedsim.db") as store:
        return Client(create_app(store), "localhost").get(f"/api/{route}", params=query).json()


def list_wins(result, name):
    """Return whether a method beats the baseline in the verdict, the table, REST and on the first page."""
    row = next(
        row for row in fedsim.table("study", format="text", last=result.last).splitlines() if f"  {name} " in row
    )
    return [
        bool(re.search(rf"{name} \([^)]*\)[^.]* better than base", unwrap(str(result)))),
        "*" in row,
        ask("compare", result)["table"][result.labels.index(name)]["difference"]["verdict"] == "above",
        ask("verdicts")[0]["settings"][0]["decisions"][name]["outcome"] == "better",
    ]


def test_a_lead_that_only_holms_correction_or_none_would_decide_is_undecided():
    result = compare(entry("base", [0.6] * 5), entry("clear", [0.7, 0.71, 0.72, 0.73, 0.74]), entry("slight", SLIGHT))
    summary = result.summaries["test_accuracy"]["slight"]
    assert summary.p_holm < 0.05
    assert summary.difference.sign_if_significant == "above"
    assert ask("compare", result)["table"][2]["difference"]["low"] == pytest.approx(summary.difference.low)
    assert all(list_wins(result, "clear"))
    assert not any(list_wins(result, "slight"))


def test_a_lead_near_the_baselines_margin_is_within_it():
    others = entry("one", [0.59, 0.61, 0.6, 0.58, 0.62]), entry("two", [0.61, 0.59, 0.6, 0.62, 0.58])
    result = compare(entry("base", [0.6] * 5, tuned=True), entry("lead", LEAD), *others, tune={"budget": 8})
    decision = result.as_json()["strategies"][1]["measures"]["test_accuracy"]["decision"]
    assert decision["low"] < result.tuning.margins["base"] < result.summaries["test_accuracy"]["lead"].difference.low
    assert decision["outcome"] == "within margin"
    assert not any(list_wins(result, "lead"))


def test_a_method_with_a_diverged_seed_beats_none():
    result = compare(entry("base", [0.35] * 5), entry("risky", [0.45, 0.455, 0.46, 0.465, 3e38]), rounds=2)
    assert [run.outcome.status for run in result.failed] == ["diverged"]
    assert not any(list_wins(result, "risky"))
    assert ask("compare", result)["table"][1]["decision"]["limits"] == ["lost seed", "no margin"]


def test_a_legend_claims_no_margin_that_the_loser_lacks():
    base = entry("base", [0.1] * 5, tuned=True, peak=0.1, slope=0.0)
    result = compare(base, entry("lead", LEAD, tuned=True), tune={"budget": 5})
    assert result.tuning.margins["base"] is None
    assert all(list_wins(result, "lead"))
    (legend,) = (note for note in fedsim.table("study").attrs["notes"] if note.startswith("*"))
    assert "given settings" in legend
    assert "margin" not in legend


def test_the_dashboard_follows_the_studys_last_also_if_an_earlier_release_planned_it():
    swing = entry("swing", [0.7, 0.701, 0.702, 0.703, 0.704], dip=0.15)
    result = compare(entry("base", [0.6] * 5, dip=1e-9), swing, last=3, rounds=3)
    assert all(list_wins(result, "swing"))
    assert "better than base" in ask("table", result)["markdown"]
    assert "--last 3" in fedsim.table("study", format="text")

    path = Path("study/.plan.json")
    plan = json.loads(path.read_text())
    assert not any("design" in run for run in plan["runs"].values())
    with pytest.raises(PLAN_ERRORS):
        parse_plan(json.dumps(plan | {"last": 0}).encode(), path)
    del plan["last"]
    path.write_text(json.dumps(plan))
    assert all(list_wins(result, "swing"))
    sent = parse_plan(path.read_bytes(), Path(path.name))
    assert {one.design.last for one in sent.values()} == {1}


def test_the_first_page_waits_for_all_runs_and_ignores_the_filter():
    compare(entry("base", [0.6] * 5), entry("lead", LEAD), seeds=3)
    assert ask("verdicts", where="seed=0") == ask("verdicts") != []
    assert ask("verdicts", text="another study") == []
    path = Path("study/.plan.json")
    plan = json.loads(path.read_text())
    plan["runs"]["not-begun"] = next(iter(plan["runs"].values())) | {"seed": 3}
    path.write_text(json.dumps(plan))
    (waiting,) = ask("verdicts")
    assert waiting["settings"] == []
    assert "6 of 7" in waiting["basis"]


def test_the_list_marks_the_runs_that_a_later_tuning_replaced():
    scenario = BASE | {"compare": ["fedavg"], "seeds": 2}
    for rates in ([0.001, 0.002], [0.001, 0.002, 0.3]):
        tune = {"grid": {"client.lr": rates}, "metric": "test_loss"}
        fedsim.compare(scenario | {"tune": tune}, out="study", parallel=1)
    for query in ({}, {"by": "strategy"}):
        current, earlier = ask("groups", **query)["rows"]
        assert [current["cells"][0], earlier["cells"][0]] == [["FedAvg"], ["FedAvg (replaced)"]]


def test_seven_tuned_methods_end_in_twenty_lines():
    long = "A method whose name is far longer than usual"
    methods = ["fedavg", "fedvarp", "fedstale", "fedau", "mifa", {"name": "fedstale_recent", "label": long}, "gossip"]
    keys = {"compare": methods, "participation": {"kind": "bernoulli", "probabilities": 0.3}, "rounds": 2}
    printed = study("compare", keys, "--seeds=2", "--tune=client.lr=0.1,0.5", "--tune-seeds=1")
    lines = printed[printed.index("Result of") :].splitlines()
    assert len(lines) < 20
    assert any(line.startswith("Label shift") for line in lines)
    assert max(map(len, lines)) <= 100
    assert sum(bool(re.search(r"  [+-]0\.\d{3} ", line)) for line in lines) == 6
    assert "±" not in printed
    assert any(line.startswith(f"  {long}  ") for line in lines)
    details = call(
        "compare", "trial.yaml", "--out=out", "--seeds=2", "--tune=client.lr=0.1,0.5", "--tune-seeds=1", "--details"
    )
    assert "true probabilities" in unwrap(details)


def test_other_metrics_get_columns_where_they_fit():
    result = fedsim.compare(
        BASE | {"task": {"metrics": ["accuracy", "f1_macro"]}}, ["fedavg", "mifa"], seeds=2, parallel=1
    )
    header, row = str(result).splitlines()[1:3]
    assert "f1 macro" in header
    assert f"{result.table.loc['fedavg', 'test_f1_macro']:.3f}" in row
    wide = replace(result, paper_names={"mifa": "M" * 60})
    assert "f1 macro" not in str(wide)
    assert "f1 macro" in wide._repr_html_().partition("<details>")[0]


def test_notes_take_three_lines_and_the_grave_ones_come_first():
    long = f"{'Fact ' * 25}; a remedy."
    assert fit_notes([long], ["Second.", "Third."], 100) == [long, "Second."]
    assert fit_notes(["One; a remedy.", "Two."], ["Minor."], 100) == ["One; a remedy.", "Two.", "Minor."]


def test_a_note_is_shown_whole_or_left_to_the_report():
    long = f"{'Fact ' * 25}; a remedy."
    assert fit_notes([long, long, "Three."], ["Minor."], 100) == [long, "Three. (+1 in the report)"]
    assert fit_notes(["One.", "Two.", long], ["Minor."], 100) == ["One.", "Two. (+1 in the report)"]
    assert fit_notes(["Word " * 100, "Two."], [], 100) == ["Two. (+1 in the report)"]
    (pointer,) = fit_notes(["Word " * 100], ["Minor."], 100)
    assert "report has 1 note" in pointer


def test_a_note_longer_than_all_lines_keeps_its_fact():
    assert fit_notes([f"It failed; {'path ' * 70}."], [], 100) == ["It failed; see the report."]


def test_classes_that_methods_never_predict_take_one_note_after_the_others():
    scenario = {"name": "blind", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
    slow = {"name": "slow", "strategy": "fedavg", "client": {"lr": 1e-6}}
    slower = {"name": "slower", "strategy": "fedavg", "client": {"lr": 1e-7}}
    result = fedsim.compare(scenario | {"compare": [slow, slower]}, seeds=1, parallel=1)
    notes = build_answer(result).notes
    (merged,) = (note for note in notes if "never predict" in note)
    assert any(note.startswith("Not tuned") for note in notes[: notes.index(merged)])


def test_a_lost_run_is_the_first_note_and_has_no_final_model():
    wild = {"name": "wild", "strategy": {"name": "fedavg"}, "client": {"lr": 1e38}}
    result = fedsim.compare(BASE | {"compare": ["fedavg", wild]}, seeds=2, parallel=1)
    assert build_answer(result, 100).notes[1].startswith("wild: of its runs, 2 failed")
    assert not [note for note in build_answer(result).notes if "wild" in note and "never predicts" in note]


def test_a_long_title_takes_two_lines():
    result = replace(compare_finals(a=(0.5, 0.51, 0.52), b=(0.8, 0.82, 0.83)), last=30)
    lines = str(result).splitlines()
    assert "simultaneous" in lines[1]
    assert "difference to" in lines[2]


def test_the_picture_has_no_heading_and_names_a_curves_metric_once(monkeypatch):
    figures = []

    def draw(*arguments):
        figures.append(draw_screen_figure(*arguments))
        return b""

    monkeypatch.setattr("fedsim.analysis.comparison_files.render_panels_png", draw)
    write_comparison_files(compare_finals(a=(0.5, 0.51, 0.52), b=(0.8, 0.82, 0.83)))
    curves = figures[-1].axes[0]
    assert (curves.get_title("left"), curves.get_ylabel()) == ("", "test accuracy")
    assert "toy" not in [text.get_text() for text in figures[-1].texts]


def test_a_missing_variance_gets_one_line():
    keys = {"participation": {"kind": "markov", "probabilities": 0.9}}
    result = fedsim.compare(BASE | keys, ["fedavg", "fedvarp", "fedstale"], seeds=2, parallel=1)
    _, header, *rest = str(result).splitlines()
    assert "unreliable" not in header
    assert sum("variance" in line.lower() and "probe" in line for line in rest) == 1


def test_unreliable_values_decide_nothing():
    finals = {"a": (0.5, 0.51, 0.52), "b": (0.8, 0.82, 0.83)}
    assert "better than A" in str(compare_finals(**finals))
    leaked = compare_finals(summary={"warm_start": {"unreliable": "the weights have seen the test set"}}, **finals)
    decision = leaked.as_json()["strategies"][1]["measures"]["test_accuracy"]["decision"]
    assert decision["outcome"] == "undecided"
    assert "unreliable" in decision["limits"]
    assert "[" not in str(leaked)
