"""The tuning margin, and every output that decides by it."""

import json
import shutil
from dataclasses import replace
from math import nan

import pytest

import fedsim
from benchmarks.tuning_replay import ORDERS, replay
from fedsim.analysis.cards.claims import apply_margins, check_paper_claim
from fedsim.analysis.cards.result import _check_claim
from fedsim.analysis.results.methods import Preparation
from fedsim.analysis.results.study_plan import PLAN_ERRORS, parse_plan
from fedsim.analysis.results.tuning_margin import estimate_margin
from fedsim.analysis.views.comparison import build_answer
from fedsim.scenario.paper_claim import Claim
from fedsim.service.run_comparison import build_comparison_data
from fedsim.store.database import Store
from fedsim.study.tuning.searches.space import Axis, Space
from tests.study.lattice_rule import START, build_scenario, get_lattice

LINE = Space([Axis((1.0,))])
ENTRIES = {"near": {}, "far": {"shift": [-2, 2]}, "varp": {"method": "fedvarp"}}
BUDGET = 12


def margin_of(scores, choice=1.0):
    return estimate_margin({(rate,): seeds for rate, seeds in scores.items()}, (choice,), LINE.list_near)


def test_the_margin_shrinks_with_what_the_trials_show():
    at_edge = margin_of({0.5: [0.7], 1.0: [0.8]})
    enclosed = margin_of({0.25: [0.4], 0.5: [0.7], 1.0: [0.8], 2.0: [0.7], 4.0: [0.4]})
    repeated = margin_of({0.25: [0.4], 0.5: [0.7, 0.6], 1.0: [0.8, 0.7], 2.0: [0.7, 0.6], 4.0: [0.4]})
    assert at_edge > enclosed > 10 * repeated >= 0


def test_the_margin_has_the_unit_of_the_scores_and_covers_a_better_trial():
    scores = {0.5: [0.5, 0.5], 1.0: [0.6, 0.61], 2.0: [0.8, 0.79]}
    assert margin_of(scores) > 0.19
    scaled = {rate: [100 * score - 3 for score in seeds] for rate, seeds in scores.items()}
    assert margin_of(scaled) == pytest.approx(100 * margin_of(scores))


def test_a_coarse_search_has_a_margin_and_a_lone_trial_has_none():
    assert margin_of({0.25: [0.5], 1.0: [0.8], 4.0: [0.6]}) > 0.01
    assert margin_of({1.0: [0.8]}) is margin_of({1.0: [nan], 2.0: [nan]}) is margin_of({1.0: [0.8], 2.0: [nan]}) is None


@pytest.mark.parametrize(
    ("claim", "better", "own", "other", "verdict"),
    [
        ({"above": "b"}, "higher", 0.5, 0.0, "holds"),
        ({"above": "b"}, "higher", 0.0, 0.05, "holds"),
        ({"above": "b"}, "higher", 0.0, 0.1, "undecided"),
        ({"above": "b", "by": 0.05}, "higher", 0.0, 0.05, "undecided"),
        ({"above": "b"}, "lower", 0.1, 0.0, "undecided"),
        ({"above": "b"}, "lower", 0.0, 0.5, "holds"),
        ({"below": "b"}, "higher", 0.5, 0.0, "fails"),
        ({"below": "b"}, "higher", 0.0, 0.1, "undecided"),
        ({"within": "b", "by": 0.12}, "higher", 0.5, 0.5, "holds"),
    ],
)
def test_a_claim_needs_the_margin_of_its_loser(claim, better, own, other, verdict):
    plain = check_paper_claim(Claim(says="", of="a", **claim), [0.6, 0.701, 0.799], [0.5, 0.6, 0.7])
    result = apply_margins(plain, own, other, better)
    assert (result.verdict, result.difference) == (verdict, plain.difference)
    assert ("tune.budget" in result.note) == (verdict == "undecided")


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lattice")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedsim.analysis.comparison_files.render_panels_png", lambda *_: b"")
        patch.setattr("fedsim.analysis.comparison_files.draw_tuning", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_vector_figure", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_inline_svg", lambda *_: "")
        return fedsim.compare(build_scenario(folder, ENTRIES, BUDGET), parallel=1, out=folder / "runs/study")


@pytest.mark.slow
def test_a_real_study_makes_the_choices_of_the_replay(study):
    saved = json.loads((study.folder / "comparison.json").read_text())["tuning"]
    assert saved["margins"] == study.tuning.margins
    for label, options in ENTRIES.items():
        shift = options.get("shift", (0, 0))
        expected = replay(get_lattice(options.get("method", "fedavg")), "careful", BUDGET, shift, ORDERS[0])
        client, server = study.tuning.choices[label].values()
        assert (client / START * 2.0 ** shift[0], server * 2.0 ** shift[1]) == expected.choice
        # The study measures an accuracy on a sample of the numbers.
        assert study.tuning.margins[label] == pytest.approx(expected.margin, rel=0.3)


def set_margins(study, folder, **margins):
    """Return the study with other margins, and a copy of its folder whose plan has them."""
    margins = dict.fromkeys(ENTRIES, 0.0) | margins
    shutil.copytree(study.folder, folder)
    plan = json.loads((folder / ".plan.json").read_text())
    for method in plan["preparations"]:
        method["margin"]["value"] = margins[plan["runs"][method["folders"][0]]["method"]]
    (folder / ".plan.json").write_text(json.dumps(plan))
    return replace(study, tuning=replace(study.tuning, margins=margins))


@pytest.mark.slow
@pytest.mark.parametrize(("margins", "is_decided"), [({"varp": 0.2, "near": 0.01}, True), ({"near": 0.2}, False)])
def test_every_output_decides_by_the_margin_of_the_loser(study, tmp_path, margins, is_decided):
    changed = set_margins(study, tmp_path / "study", **margins)
    assert changed.table.equals(study.table)
    verdict = build_answer(changed).notes[0]
    assert ("better than near" in verdict) == is_decided
    assert ("tune.budget" in verdict.partition("varp")[2].partition("far")[0]) != is_decided
    assert "given settings" not in verdict

    table = fedsim.table(tmp_path / "study", format="text")
    assert ("*" in next(line for line in table.splitlines() if "varp" in line)) == is_decided
    assert is_decided or "tune.budget" in table
    assert not {"bracketed", "open", "edge", "untried"} & {*table.replace(",", "").split()}

    claim = _check_claim(Claim(says="", of="varp", above="near"), changed)
    assert claim.verdict == ("holds" if is_decided else "undecided")
    assert _check_claim(Claim(says="", of="near", above=0.3), changed).verdict == "holds"


@pytest.mark.slow
@pytest.mark.parametrize(("margin", "verdict"), [(0.01, "above"), (0.2, "")])
def test_the_dashboard_decides_by_the_margin(study, margin, verdict):
    path = study.folder / ".plan.json"
    original = path.read_text()
    plan = json.loads(original)
    plan["preparations"][0]["margin"]["value"] = margin
    path.write_text(json.dumps(plan))
    runs = [entry.outcome.summary["run"] for entry in study.entries if entry.label != "far"]
    try:
        with Store(str(study.folder.parent / "fedsim.db")) as store:
            answer = build_comparison_data(store, runs, "test_accuracy", "round", 10)
    finally:
        path.write_text(original)
    assert answer["table"][1]["difference"]["verdict"] == verdict
    assert ("within margin" in json.dumps(answer["differences"]["rows"])) != bool(verdict)


@pytest.mark.slow
def test_without_a_margin_the_verdict_holds_for_the_given_settings(study):
    huge = replace(study.tuning, margins=dict.fromkeys(ENTRIES, 0.5))
    for tuning in None, replace(huge, margins={}), replace(huge, metric="test_loss"):
        verdict = build_answer(replace(study, tuning=tuning)).notes[0]
        assert "better than near" in verdict
        assert "given settings" in verdict


@pytest.mark.slow
def test_the_plan_keeps_the_margin_where_earlier_releases_ignore_it(study):
    plan = json.loads((study.folder / ".plan.json").read_text())
    assert {*plan["preparations"][0]["of"]} == {*vars(Preparation())}
    assert not any("margin" in run for run in plan["runs"].values())
    plan["preparations"][0]["margin"]["value"] = -1.0
    with pytest.raises(PLAN_ERRORS):
        parse_plan(json.dumps(plan).encode(), study.folder)
