"""No two views disagree on a pair, and equal methods are rarely told apart. The studies are drawn, not trained."""

import json
import re
from dataclasses import dataclass
from itertools import product

import numpy as np
import pytest
from scipy import stats

import fedsim
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.decisions import Paired
from fedsim.analysis.results.methods import Preparation, TuningMargin
from fedsim.analysis.results.study_plan import Design, PlanEntry, write_plan
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.tuning import GridSearchResults
from fedsim.analysis.views.card import pair_values
from fedsim.analysis.views.chart import ForestPlot
from fedsim.analysis.views.comparison import build_paper_frame, build_paper_table, list_bold
from fedsim.metrics import Evaluated, RunEnded, RunStarted
from fedsim.service.app import create_app
from fedsim.store.database import Store
from tests.service.conftest import Client

NAMES = ("base", "ash", "birch", "cedar")
ROUNDS = 6
MARKS = {"better": "*", "worse": "▽"}


@dataclass
class Study:
    """`curves` are by setting and method, with the shape (seeds, rounds). The last round of a lost seed is NaN."""

    metric: str
    last: int
    curves: dict
    margins: dict

    @property
    def sign(self):
        return 1 if self.metric == "test_accuracy" else -1

    def expect(self, setting, name, rival="base"):
        """Decide a pair with SciPy alone."""
        curves = self.curves[setting]
        own, other = (self.sign * curves[one][:, -self.last :].mean(axis=1) for one in (name, rival))
        if np.isnan([own, other]).any():
            return "undecided"
        low, high = stats.ttest_rel(own, other).confidence_interval(1 - 0.05 / (len(curves) - 1))
        if low > 0:
            return "better" if low > (self.margins[setting][rival] or 0) else "within margin"
        if high < 0:
            return "worse" if -high > (self.margins[setting][name] or 0) else "within margin"
        return "undecided"


def draw_study(seed):
    rng = np.random.default_rng(seed)
    names = NAMES[: rng.integers(2, 5)]
    seeds = rng.integers(3, 7)
    study = Study(["test_accuracy", "test_loss"][seed % 2], int(rng.choice([1, 3])), {}, {})
    for setting in ("1", "2")[: rng.integers(1, 3)]:
        trend = 0.5 + study.sign * np.linspace(-0.3, 0.1, ROUNDS) + rng.normal(0, 0.01, (seeds, 1))
        study.curves[setting] = {}
        for name in names:
            # Each round has its own lead, so that `last` matters.
            curve = trend + rng.normal(0, 0.04) + rng.normal(0, 0.03, ROUNDS) + rng.normal(0, 0.012, trend.shape)
            if rng.random() < 0.1:
                curve[rng.integers(seeds), -1] = np.nan
            study.curves[setting][name] = curve
        study.margins[setting] = {name: rng.choice([None, 0.0, 0.02, 0.05]) for name in names}
    return study


def store_study(study, folder, store):
    """Write the runs and the plan, and return the comparison of each setting."""
    plan = {}
    entries = {setting: [] for setting in study.curves}
    for setting, curves in study.curves.items():
        for name, curve in curves.items():
            margin = study.margins[setting][name]
            about = {"preparation": Preparation(), "metric": study.metric, "design": Design(study.last)}
            about["margin"] = None if margin is None else TuningMargin(study.metric, margin)
            axes = {"client.local_steps": setting} if len(study.curves) > 1 else {}
            for seed, values in enumerate(curve.tolist()):
                run = f"{name}-{setting}-{seed}"
                plan[run] = PlanEntry(name, 0, axes, seed, name == "base", **about)
                status = "diverged" if np.isnan(values[-1]) else "completed"
                summary = {"run": run, "store": store.url.database, "final": {study.metric: values[-1]}}
                text = f"name: s\nseed: {seed}\nclient:\n  local_steps: {setting}\nstrategy:\n  name: {name}\n"
                known = {"name": f"s: {name}", "strategy": name, "seed": seed, "num_clients": 2, "rounds": ROUNDS}
                events = [RunStarted(run=run, scenario=text, folder=str(folder / run), wall_time=len(plan), **known)]
                events += [Evaluated(run=run, round=r, values={study.metric: v}) for r, v in enumerate(values, 1)]
                store.write([*events, RunEnded(run=run, status=status, summary=summary)])
                result = RunResult(folder / run, status, summary, exit_code=3 * (status == "diverged"))
                entries[setting].append(ComparedRun(name, seed, result))
    folder.mkdir()
    write_plan(folder, plan)
    return {
        setting: Comparison(
            "s",
            folder,
            dict.fromkeys(curves),
            "base",
            tuple(range(len(curves["base"]))),
            tuple(entries[setting]),
            last=study.last,
            tuning=GridSearchResults(study.metric, 0.2, {}, (), (), margins=study.margins[setting]),
            simultaneous=True,
        )
        for setting, curves in study.curves.items()
    }


def read_sentence(text, name):
    """Return the outcome that a verdict's words give a method."""
    words = "better than base|worse than base|within a tuning margin|not judged"
    found = re.search(rf"\b{name} \([^)]*\)(?:(?:,| and) \w+ \([^)]*\))* (?:is|are) ({words})", " ".join(text.split()))
    outcomes = {"better than base": "better", "worse than base": "worse", "within a tuning margin": "within margin"}
    return outcomes[found[1]] if found else "undecided"


def read_marks(table):
    """Return the mark of each method in a table as text, with one column."""
    rows = (line.split(maxsplit=1) for line in table.splitlines()[2:] if line.strip())
    return {name: "".join(re.findall("[*▽]", rest)) for name, rest in rows if name in NAMES}


def check_study(seed, folder):
    """Compare every view with SciPy's answer, and return the outcomes that occurred."""
    study = draw_study(seed)
    seen = set()
    with Store(folder / "fedsim.db") as store:
        comparisons = store_study(study, folder / "study", store)
        client = Client(create_app(store), "localhost")
        (first_page,) = client.get("/api/verdicts").json()
        runs = [entry.outcome.summary["run"] for one in comparisons.values() for entry in one.entries]
        dashboard_table = client.get("/api/table", params={"run": runs, "metric": study.metric}).json()
        for column, (setting, comparison) in enumerate(comparisons.items()):
            names = comparison.labels
            # The other setting is selected too, and must not widen this one's intervals.
            ordered = sorted(runs, key=lambda run: run.split("-")[1] != setting)
            rest = client.get("/api/compare", params={"run": ordered, "metric": study.metric}).json()
            options = {"last": study.last, "format": "text", "where": {"client.local_steps": setting}}
            table = fedsim.table(folder / "fedsim.db", **options)
            saved = comparison.as_json()["strategies"]
            forest = next((panel.rows for panel in comparison.panels if isinstance(panel, ForestPlot)), {})
            texts = str(comparison), comparison._repr_html_(), render_markdown(build_paper_table(comparison))
            for row, name in enumerate(names[1:], 1):
                outcome = study.expect(setting, name)
                seen.add(outcome)
                assert [read_sentence(text.replace("\\", ""), name) for text in texts] == [outcome] * 3
                assert read_sentence(first_page["settings"][column]["verdict"], name) == outcome
                assert first_page["settings"][column]["decisions"][name]["outcome"] == outcome
                assert saved[row]["measures"][study.metric]["decision"]["outcome"] == outcome
                assert rest["table"][row]["decision"]["outcome"] == outcome
                assert rest["differences"]["rows"][row]["cells"][-1]["mean"].startswith(outcome)
                assert pair_values(comparison, study.metric).decisions[name].outcome == outcome
                side = {"better": study.sign, "worse": -study.sign}.get(outcome)
                side = {1: "above", -1: "below", None: ""}[side]
                assert rest["table"][row]["difference"]["verdict"] == forest[name].sign_if_significant == side
                mark = MARKS.get(outcome, "")
                assert read_marks(table)[name] == dashboard_table["rows"][row]["cells"][column]["mark"] == mark
                alone = options | {"where": options["where"] | {"strategy": ["base", name]}}
                assert read_marks(fedsim.table(folder / "fedsim.db", **alone))[name] == mark
                ends = re.search(rf"(?m)^  {name} .*\[(\S+), (\S+)\]", texts[0])
                looks_decided = bool(ends) and ends[1][0] == ends[2][0]
                assert looks_decided == (outcome != "undecided")
            check_bold(study, setting, comparison, fedsim.table(folder / "fedsim.db", bold="unbeaten", **options))
            check_target(study, setting, folder)
    return seen


def check_bold(study, setting, comparison, table):
    names = comparison.labels
    outcomes = {name: {study.expect(setting, name, rival) for rival in names if rival != name} for name in names}
    whole = {name: not np.isnan(study.curves[setting][name]).any() for name in names}
    has_rival = sum(whole.values()) > 1
    unbeaten = [whole[name] and has_rival and "worse" not in outcomes[name] for name in names]
    assert list_bold(comparison)[f"{study.metric}_unbeaten"] == unbeaten
    assert [bool(re.search(rf"(?m)^  {name} +\[", table)) for name in names] == unbeaten
    assert build_paper_frame(comparison)[f"{study.metric}_best"].tolist() == [
        outcomes[name] == {"better"} for name in names
    ]


def check_target(study, setting, folder):
    """The stars and the bold of the rounds to a target follow the same intervals, without margins."""
    target = 0.5 - 0.1 * study.sign
    options = {"target": f"{study.metric}={target}", "where": {"client.local_steps": setting}}
    table = fedsim.table(folder / "fedsim.db", format="text", bold="unbeaten", **options)
    curves = study.curves[setting]
    rounds = {}
    for name, curve in curves.items():
        reached = study.sign * (curve - target) >= 0
        is_whole = reached.any(axis=1).all() and not np.isnan(curve).any()
        rounds[name] = reached.argmax(axis=1) if is_whole else None
    for name in [*curves][1:]:
        mark = ""
        if rounds[name] is not None and rounds["base"] is not None and np.ptp(rounds[name] - rounds["base"]):
            low, high = stats.ttest_rel(rounds[name], rounds["base"]).confidence_interval(1 - 0.05 / (len(curves) - 1))
            if high < 0 or low > 0:
                mark = "*" if high < 0 else "▽"
        assert read_marks(table)[name] == mark
        if mark:
            loser = "base" if mark == "*" else name
            assert not re.search(rf"(?m)^  {loser} +\[", table)
    assert "tuning margin" not in table.partition("Tuned by")[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 200), marks=pytest.mark.full)], ids=["few", "many"]
)
def test_no_two_views_disagree_on_any_pair(seeds, tmp_path):
    seen = set()
    for seed in seeds:
        (tmp_path / str(seed)).mkdir()
        seen |= check_study(seed, tmp_path / str(seed))
    assert seen == {"better", "worse", "within margin", "undecided"}


def test_equal_methods_are_rarely_told_apart():
    rng = np.random.default_rng(0)
    decided = 0
    for _ in range(2000):
        scores = rng.normal(size=rng.integers(3, 11))
        values = {str(k): dict(enumerate(rng.normal(scores))) for k in range(rng.integers(2, 8))}
        decided += any(one.is_decided for one in Paired(values, "0", better="higher").decisions.values())
    # A procedure that decides nothing would pass the upper limit too.
    assert 0.02 < decided / 2000 <= 0.06


@pytest.mark.parametrize(("better", "margins"), [*product(["higher", "lower"], [{}, {"a": 0.0}, {"b": 0.0}])])
def test_only_the_losers_margin_limits_a_decision(better, margins):
    values = {"a": {0: 1.0, 1: 1.1, 2: 1.2}, "b": {0: 2.0, 1: 2.2, 2: 2.3}}
    decision = Paired(values, "a", better=better, margins=margins).decisions["b"]
    loser = "a" if better == "higher" else "b"
    assert decision.is_decided
    assert decision.limits == (set() if loser in margins else {"no margin"})
    assert json.loads(json.dumps(decision.as_json()))["outcome"] == decision.outcome
