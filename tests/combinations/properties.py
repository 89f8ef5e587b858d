"""What must hold for every scenario that runs. Each check takes the case, its finished run and a seeded generator."""

import json
import math
import signal
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.core import FedsimError, ScenarioError
from tests.combinations.cases import Result, change, run, validate
from tests.combinations.features import list_features
from tests.combinations.features.strategies import PLAIN
from tests.combinations.held_out import check_held_out_clients_change_nothing
from tests.engine.scattering import scattering_clients

TRAJECTORY = ("train_loss", "bytes_up", "bytes_down", "virtual_s")


def check_metrics_are_plausible(case, whole, generator):
    assert [key for key, value in whole.metrics.items() if not math.isfinite(value)] == []
    assert not any((array < 0).any() for name, array in whole.arrays.items() if "running_var" in name)
    times = list(whole.read("virtual_s").values())
    assert times == sorted(times)
    if case.has("devices", "buffered") and any(whole.read("cohort_size").values()):
        assert times[-1] > 0
    if case.has("shares nothing") and not case.has("fedex", "uploads"):
        assert not any(whole.read("bytes_up").values())
        assert not any(whole.read("bytes_down").values())


def check_bytes_are_those_of_the_arrays(case, whole, generator):
    """Compare with the arrays of the accepted replies. A discarded reply is not trained, but has the same size."""
    # Two masks overlap differently at each client, and the observer knows only one size.
    if case.has("mask") and case.has("ranks"):
        return
    for round in whole.rounds:
        if round.download is None:  # Gossip and Flower's strategies send no tasks.
            continue
        values = {name: value for (number, name), value in whole.metrics.items() if number == round.number}
        expected = values["num_invited"] * round.download + round.asked
        # FedEx-LoRA's patches are added to the model on the server, so no array shows them.
        assert values["bytes_down"] >= expected if case.has("fedex") else values["bytes_down"] == expected, round
        discarded = sum(values.get(name, 0) for name in ("num_late", "num_surplus", "num_lost"))
        discarded += values["num_crashed"] * case.has("nan")
        sends_nothing = round.is_silent or (case.has("shares nothing") and not case.has("uploads"))
        if not discarded or sends_nothing:
            assert values["bytes_up"] == round.upload, round
        elif case.has("ef21") or (case.has("mask") and case.has("rolora")) or not round.clients:
            # The accepted replies do not tell the size of the others.
            assert values["bytes_up"] > round.upload, round
        else:
            assert values["bytes_up"] == round.upload * (len(round.clients) + discarded) / len(round.clients), round
        if round.charged is not None:
            charged = round.charged[0] + round.asked
            assert (
                charged <= values["bytes_down"]
                if case.has("fedex") and round.asked
                else charged == values["bytes_down"]
            ), round
            assert case.has("crash") or round.charged[1] == values["bytes_up"], round


def check_resuming_changes_nothing(case, whole, generator):
    scenario = case.scenario
    # Flower's strategies have no checkpoints, and start again.
    how = "signal" if case.has("stock") else generator.choice(("signal", "crash", "extend"))
    last = generator.randrange(1, scenario["rounds"])

    def stop(round, metrics):
        if round == last and how == "crash":
            raise ZeroDivisionError
        if round == last:
            signal.raise_signal(signal.SIGINT)

    saved = scenario if how == "signal" else scenario | {"checkpoint": {"every": 2}}
    if how == "extend":
        fedsim.run(saved, rounds=last, out="half")
    else:
        with pytest.raises((FedsimError, KeyboardInterrupt)):
            fedsim.run(saved, out="half", callbacks=stop)
    resumed = Result(fedsim.resume("half", rounds=scenario["rounds"] if how == "extend" else None))
    if how == "extend":  # The shorter run was also evaluated in its last round.
        resumed.metrics = {
            key: value for key, value in resumed.metrics.items() if key[0] != last or key in whole.metrics
        }
    assert whole.find_differences(resumed) == [], f"{how} in round {last}"


def check_option_has_an_effect(case, whole, generator):
    """Remove one feature. The result must change, unless fedsim warns about the feature or it is inert."""
    if not case.optional_features or not any(whole.read("cohort_size").values()):
        return
    name = generator.choice(case.optional_features)
    axis, feature = list_features()[name]
    scenario = change(case.without(name).scenario, {"evaluate.every": case.scenario["evaluate"]["every"]})
    rejection, warnings = validate(scenario)
    if rejection or validate(case.scenario)[1] - warnings or scenario == case.scenario:
        return
    with suppress(ScenarioError):  # The rest of the scenario may need the feature.
        without = run(scenario, "without")
        is_inert = axis.is_inert(case, without) or feature.is_inert(case, without)
        assert is_inert or whole.find_differences(without), f"{name} is ignored"


def check_observers_change_nothing(case, whole, generator):
    observers = [name for name in case.features if "observer" in list_features()[name][1].tags]
    if observers:
        quiet = run(case.without(*observers).scenario, "quiet")
        assert whole.find_different_arrays(quiet) == []
        assert [whole.read(name) for name in TRAJECTORY] == [quiet.read(name) for name in TRAJECTORY]


def check_held_out_clients_do_not_count(case, whole, generator):
    if case.has("held_out"):
        # These draw from all clients by design, and the probe's options list all clients.
        rest = case.without(*(name for name in case.optional_features if _depends_on_population(case, name)))
        if validate(rest.scenario)[0] is None:
            check_held_out_clients_change_nothing(rest.scenario, Path("population"), Path.cwd())


def _depends_on_population(case, name):
    return name == "probe" or "by population" in list_features()[name][1].tags


def check_batching_only_rounds(case, whole, generator):
    kernel = whole.summary["engine"]["training"]
    is_batched = any(word in kernel for word in ("dense", "vmap"))
    is_small = "native" in kernel and case.scenario["model"]["name"] in ("linear", "mlp")
    if case.has("sensitive") or not (is_batched or is_small):
        return
    short = change(case.scenario, {"rounds": 2 if case.has("buffered") else 1})
    batched = run(short, "batched")
    single = run(change(short, {"client.lane": 1}), "single")
    for name, array in batched.arrays.items():
        np.testing.assert_allclose(array, single.arrays[name], rtol=0, atol=2e-4, err_msg=name)


def check_processes_equal_serial(case, whole, generator):
    scenario = change(case.scenario, {"engine.kind": "processes", "engine.hosts": 3})
    with scattering_clients(case.seed, as_if_large=generator.random() < 0.5):
        assert whole.find_differences(Result(fedsim.run(scenario, out="processes"))) == []


def check_comparison_equals_single_runs(case, whole, generator):
    scenario = case.scenario
    singles = {"own": (scenario, whole.summary)}
    for name in generator.sample([name for name in PLAIN.split() if not case.has(name)], 6):
        other = change(scenario, {"strategy": {"name": name}})
        if len(singles) < 4 and validate(other)[0] is None:
            singles[f"with {name}"] = other, fedsim.run(other, out=name).summary
    entries = [{"name": label, "strategy": single["strategy"]} for label, (single, _) in singles.items()]
    assert fedsim.compare(scenario, entries, seeds=[case.seed], out="study", parallel=1).exit_code == 0
    summaries = (json.loads(path.read_text()) for path in Path("study").rglob("summary.json"))
    compared = {summary["scenario_hash"]: summary for summary in summaries}
    for label, (_, summary) in singles.items():
        twin = compared[summary["scenario_hash"]]
        assert repr((twin["params_sha256"], twin["final"])) == repr((summary["params_sha256"], summary["final"])), label


CHECKS = {
    check_metrics_are_plausible: 1,
    check_bytes_are_those_of_the_arrays: 1,
    check_resuming_changes_nothing: 1,
    check_held_out_clients_do_not_count: 1,
    check_option_has_an_effect: 0.7,
    check_observers_change_nothing: 0.7,
    check_batching_only_rounds: 0.3,
    check_processes_equal_serial: 0.03,
    check_comparison_equals_single_runs: 0.015,
}
"""Each check, with the share of the cases that get it."""
