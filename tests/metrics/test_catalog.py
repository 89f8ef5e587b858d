"""A plugin's metrics belong to the runs that use it."""

import copy
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import count, permutations
from pathlib import Path
from threading import Barrier
from unittest import mock

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.metrics import METRICS, Metric, higher_is_better, register
from fedsim.metrics.catalog import MetricCatalog, read_catalog
from fedsim.metrics.registration import BUILT_IN, SHARED, load_builtin_metrics
from fedsim.plugins import registrations
from fedsim.scenario import find_warnings, from_dict
from fedsim.scenario.plugins import build_run_catalog

SCENARIO = {"name": "s", "rounds": 2, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
SCENARIO |= {"client": {"local_steps": 1}, "engine": "serial"}
IMPORTS = "from fedsim.metrics import METRICS, Metric, register\n"
RULE = """
import numpy as np
from fedsim.core import LinearSum, Rule

class Mine(Rule):
    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        return {"update": LinearSum(np.full(len(cohort), 0.25))}

    def step(self, state, cohort, sums):
        return state, sums["update"]
"""
NUMBERS = count()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(registrations, "_by_file", {})
    yield
    load_builtin_metrics()


def declare(value, name="factor", unit="1", better="higher"):
    return f"register(Metric({name!r}, {unit!r}, 'a factor', {better!r}, of=lambda round: {value}))\n"


def write(name, code):
    Path(f"{name}.py").write_text(IMPORTS + code + RULE)
    return f"./{name}.py:Mine"


def load(strategy, **keys):
    return from_dict(SCENARIO | {"strategy": {"name": strategy}} | keys)


def train(scenario, **options):
    return fedsim.run(scenario, out=f"runs/{next(NUMBERS)}", **options)


def read_last_row(run):
    header, *_, last = (Path(run.folder) / "rounds.csv").read_text().splitlines()
    return {
        name: cell if MetricCatalog().define(name).reproducible else None
        for name, cell in zip(header.split(","), last.split(","), strict=True)
    }


def list_own(strategy):
    return {name: metric.of(None) for name, metric in build_run_catalog(load(strategy)).plugin_metrics.items()}


@pytest.mark.slow
def test_a_rule_can_be_edited_and_run_again():
    for code, cell in ((declare(0.5), "0.5"), (declare(0.25), "0.25"), ("", None)):
        assert read_last_row(train(load(write("rule", code)))).get("factor") == cell
        assert ("factor" in METRICS) == bool(code)


@pytest.mark.slow
def test_a_rule_can_be_compared_with_its_copy(quick_studies):
    rules = [write("first", declare(0.5)), write("second", declare(0.25)), "fedavg"]
    study = fedsim.compare(SCENARIO, rules, seeds=1, parallel=1, out="study")
    # An entry without a definition of its own gets the first.
    assert [read_last_row(entry.outcome).get("factor") for entry in study.entries] == ["0.5", "0.25", "0.5"]


@pytest.mark.slow
def test_runs_keep_their_columns_in_any_order_and_in_two_threads():
    def measure(strategy, **options):
        run = train(load(strategy), **options)
        # The first rule replaces this built-in metric, and no other run may lose it.
        assert ("sampling_variance" in run.summary) == (strategy != first)
        return list(read_last_row(run).items())

    first = write("first", declare(1) + declare(7, "sampling_variance"))
    second = write("second", declare(3, "other") + declare(2, unit="clients"))
    alone = {strategy: measure(strategy) for strategy in ("fedavg", first, second)}
    assert alone[first][-2:] == [("factor", "1.0"), ("sampling_variance", "7.0")]
    assert alone[second][-2:] == [("other", "3.0"), ("factor", "2")]
    assert [name for name, _ in alone[second][:-2]] == [name for name, _ in alone["fedavg"]]
    for pair in permutations(alone, 2):
        assert [measure(strategy) for strategy in pair] == [alone[strategy] for strategy in pair]
    barrier = Barrier(2, timeout=60)

    def meet(round, metrics):
        barrier.wait()

    with ThreadPoolExecutor(2) as pool:
        for pair in ((first, second), (first, "fedavg")):
            # After an edit, the threads import the files again.
            Path("first.py").write_text(Path("first.py").read_text() + "\n")
            rows = pool.map(lambda strategy: measure(strategy, callbacks=[meet]), pair)
            assert list(rows) == [alone[strategy] for strategy in pair]


@pytest.mark.parametrize("guard", ["if 'factor' not in METRICS: ", "METRICS.pop('factor', None)\n"])
def test_a_file_may_guard_against_a_second_registration(guard):
    first = write("first", guard + declare(1))
    second = write("second", guard + declare(2))
    assert [list_own(rule)["factor"] for rule in (first, second, first)] == [1, 2, 1]


@pytest.mark.parametrize("by_module_name", [False, True])
def test_two_rules_share_the_metric_of_a_file_that_both_import(by_module_name, tmp_path, monkeypatch, request):
    write("common_metric", declare(1))
    rules = [write(name, "import common_metric\n") for name in ("first_user", "second_user")]
    if by_module_name:
        monkeypatch.syspath_prepend(tmp_path)
        request.addfinalizer(lambda: [sys.modules.pop(name) for name in ("common_metric", "first_user", "second_user")])
        rules = ["first_user:Mine", "second_user:Mine"]
    assert [list_own(rule) for rule in rules] == [{"factor": 1}] * 2
    assert build_run_catalog(load("fedavg")).find("factor") is None


def write_hook(code):
    hook = "from fedsim.core import EvaluationHook\nclass Hook(EvaluationHook):\n"
    write("hook", code + hook + "    def evaluate(self, server, test):\n        return {}\n")
    return {"hooks": ["./hook.py:Hook"]}


def test_a_warning_names_two_plugins_that_define_one_metric_differently():
    rule = write("rule", declare(1))
    evaluate = write_hook(declare(2))
    single = load(rule, evaluate=evaluate)
    assert build_run_catalog(single).find("factor").of(None) == 1
    study = from_dict(SCENARIO | {"evaluate": evaluate, "compare": ["fedavg", rule]})
    for scenario in (single, study):
        (warning,) = map(str, find_warnings(scenario))
        assert warning.index("rule.py") < warning.index("hook.py") < warning.index("factor")
    assert not list(find_warnings(from_dict(SCENARIO | {"compare": [rule, write("copy_of_rule", declare(3))]})))


@pytest.mark.parametrize("code", ["import common\n", "register(Metric('factor', '1', 'a factor'))\n"])
def test_two_plugins_may_share_a_definition(code):
    write("common", declare(1))
    scenario = load(write("rule", code), evaluate=write_hook(code))
    assert build_run_catalog(scenario).find("factor")
    assert not list(find_warnings(scenario))


@pytest.mark.parametrize("fault", ["1 / 0\n", declare(2)])
def test_a_failed_import_registers_nothing(fault):
    with pytest.raises(ScenarioError, match=r"rule\.py"):
        load(write("rule", declare(1) + fault))
    assert "factor" not in METRICS


def test_a_scripts_metric_holds_for_all_runs_without_one_of_their_own():
    metric = register(Metric("factor", "1", "the script's"))
    assert list_own(write("rule", declare(1))) == {"factor": 1}
    assert build_run_catalog(load("fedavg")).find("factor") is metric
    with pytest.raises(AssertionError, match="factor"):
        register(metric)
    METRICS.pop("factor")
    assert register(metric) is METRICS["factor"]


@pytest.mark.slow
def test_stopping_and_reading_follow_the_runs_own_definition():
    stop = {"metric": "factor", "target": 2}
    scenario = load(write("first", declare(1, unit="norm", better="lower")), stop=stop)
    own = METRICS["factor"]
    load(write("second", declare(1)))
    assert higher_is_better("factor")
    run = train(scenario)
    assert run.summary["rounds"] == 1
    load("./second.py:Mine")
    stored = read_catalog([fedsim.open_run(run.folder).summary]).define("factor")
    assert stored == replace(own, of=None, shown_in=("terminal", "table", "chart"))
    assert read_catalog([{"status": "completed"}]).define("factor").better is None
    with pytest.raises(ScenarioError, match=r"stop\.metric"):
        train(load("fedavg", stop=stop))


@pytest.mark.parametrize("save", [copy.copy, copy.deepcopy, dict, lambda metrics: {**metrics}])
def test_the_metrics_are_saved_and_restored_like_a_dict(save):
    strategy = write("rule", declare(1.0) + declare(2.0, "sampling_variance"))
    own = load(strategy)
    before = dict(METRICS.items())
    saved = save(METRICS)
    register(Metric("mine", "1", "a test's metric"))
    assert type(saved) is dict
    assert saved == before != METRICS
    assert METRICS.pop("mine").name == "mine"
    METRICS.clear()
    assert not METRICS
    METRICS.update(saved)
    assert isinstance(METRICS, dict)
    assert before == METRICS
    assert [*METRICS] == [*before]
    # The plugin's metrics are still its own, and the built-in ones still fedsim's.
    assert build_run_catalog(own).find("factor") is before["factor"]
    assert MetricCatalog().find("factor") is None
    assert SHARED == BUILT_IN
    assert all(map(MetricCatalog().is_built_in, BUILT_IN))


def test_the_metrics_can_be_patched_like_a_dict():
    load(write("rule", declare(1.0)))
    before = METRICS.copy()
    changed = {name: Metric(name, "1", "changed") for name in ("factor", "test_loss", "new")}
    with mock.patch.dict(METRICS, changed):
        assert {name: METRICS[name] for name in changed} == changed
    assert before == METRICS
    assert MetricCatalog().find("factor") is None
    assert METRICS.popitem()[0] == "factor"


@pytest.mark.slow
def test_stored_runs_look_the_same_with_and_without_their_plugin():
    def show():
        with pytest.raises(ScenarioError, match=r"--target: covered .*never reaches 90"):
            fedsim.table(run.folder, target="covered=90")
        options = [{"metric": "covered"}, {"at": "cost_j=10"}, {"metric": ["covered", "small"], "percent": True}]
        axes = fedsim.figure(run.folder, x="cost_j", y="small").axes[0]
        fedsim.figure(run.folder, y=["covered", "small"], out="figure.html")
        tables = [fedsim.table(run.folder, format="text", **one) for one in options]
        return [*tables, axes.get_xlabel(), axes.get_ylabel(), axes.get_yscale(), Path("figure.html").read_text()]

    code = """
register(Metric("cost_j", "J", "energy", title="energy spent", over_rounds="cumulative", of=lambda r: 10.0 * r.number))
register(Metric("covered", "1", "a share", better="higher", most=1.0, of=lambda r: 0.0123 * r.number))
register(Metric("small", "m", "no share", better="lower", of=lambda r: 0.1**r.number))
"""
    run = train(load(write("rule", code), evaluate={"every": 1}))
    with_plugin = show()
    assert "0.025" in with_plugin[0]
    assert "energy spent" in with_plugin[1]
    assert (with_plugin[3], with_plugin[4][-3:], with_plugin[5]) == ("energy spent", "(m)", "log")
    for name in ("cost_j", "covered", "small"):
        del METRICS[name]
    assert show() == with_plugin
    load(write("other", "".join(declare(1.0, name, "kg") for name in ("cost_j", "covered", "small"))))
    assert show() == with_plugin
