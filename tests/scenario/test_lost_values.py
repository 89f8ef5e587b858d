"""A value takes effect, or a message names it and what replaced it."""

from __future__ import annotations

import json
import random
import re
from collections import Counter
from functools import reduce

import numpy as np
import pytest

from fedsim.scenario import apply_quick_overrides, expand_sweep, find_warnings, from_dict, override, to_mapping
from fedsim.scenario.lost_values import find_lost_values, list_expected_losses
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.tuning.tuning_options import read_tuning_request

BASE = {
    "name": "x",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 6, "partition": {"kind": "dirichlet", "alpha": 0.1}},
    "model": "linear",
}
FLEET = BASE | {
    "strategy": {"name": "fedstale"},
    "groups": {"wards": {"size": 2}, "phones": {"participation": {"kind": "markov", "probabilities": 0.9}}},
}
ROUTES = ("base", "file", "set", "set", "across", "across", "sweep", "entry")
KEYS = (
    "client.lr",
    "client.momentum",
    "strategy.server_lr",
    "strategy.beta",
    "data.partition.alpha",
    "groups.phones.participation.probabilities",
    "groups.phones.devices.steps_per_s",
)
SWITCHES = (
    ("strategy", "fedstale", None),
    ("strategy", "fedvarp", "strategy.beta"),
    ("strategy.name", "mifa", "strategy.beta"),
    ("data.partition", "iid", "data.partition.alpha"),
    ("data.partition.kind", "shards", "data.partition.alpha"),
    ("data", {"dataset": "digits", "clients": 8}, "data.partition.alpha"),
    ("groups.phones.participation", "full", "groups.phones.participation.probabilities"),
    ("groups.phones.devices", None, None),
)
"""A key and a value that discard other keys, and the key that is invalid afterward."""


def nest(names, value):
    return reduce(lambda inner, name: {name: inner}, reversed(names), value)


def look_up(scenario, key):
    return reduce(lambda section, name: (section or {}).get(name), key.split("."), to_mapping(scenario))


def select_messages(messages, key, value):
    """Return the messages whose subject is this value."""
    return [m for m in messages if key.startswith(m.key) and str(value) in re.split(" (is|has|was) ", m.message)[0]]


def draw_settings(rng, command):
    """Return (route, key, value) for some routes, in the order of their precedence. Each number occurs once."""
    absent = {"run": ("across", "sweep", "entry"), "compare": ("sweep",), "sweep": ("across", "entry")}[command]
    switch, choice, invalid = rng.choice(SWITCHES)
    related = [key for key in KEYS if key.startswith(switch.partition(".")[0])]
    keys = [rng.choice(related), rng.choice(KEYS)]
    routes = [route for route in ROUTES if route not in absent]
    switched = rng.randrange(1, len(routes) + 1)
    settings = []
    for position, route in enumerate(routes):
        key, value = (switch, choice) if position == switched else (rng.choice(keys), (211 + 10 * position) / 1000)
        is_invalid = key == invalid and (position > switched or [route] == routes[switched : switched + 1])
        if not is_invalid and not (route == "across" and key.startswith("strategy")) and rng.random() < 0.8:
            settings.append((route, key, value))
    return settings


def build_scenario(settings, rng, folder):
    (folder / "fleet.yaml").write_text(json.dumps(FLEET))
    mapping = {"extends": ["fleet.yaml"]}
    options = []
    for number, (route, key, value) in enumerate(settings):
        names = key.split(".")
        # Any part of a key may be written as nested mappings.
        depth = rng.randint(1, len(names)) if key in KEYS else len(names)
        head, inner = ".".join(names[:depth]), nest(names[depth:], value)
        if route == "base":
            (folder / "base.yaml").write_text(json.dumps(nest(names, value)))
            mapping["extends"].append("base.yaml")
        elif route == "file":
            mapping |= nest(names, value)
        elif route == "set":
            options.append(f"{head}={json.dumps(inner)}")
        elif route == "across":
            axes = mapping.setdefault("across", {})
            is_named = head in axes or rng.random() < 0.5
            axes |= {f"axis{number}": [{"name": "a", head: inner}]} if is_named else {head: [inner]}
        elif route == "sweep":
            mapping["sweep"] = {head: [inner]}
        else:
            mapping["compare"] = [{"name": "mine", head: inner}, "fedstale"]
    return from_dict(mapping, options, folder=str(folder))


@pytest.mark.slow
@pytest.mark.parametrize("count", [60, pytest.param(300, marks=pytest.mark.full)])
@pytest.mark.parametrize("command", ["run", "compare", "sweep"])
def test_every_value_arrives_or_is_reported(command, count, tmp_path):
    outcomes = Counter()
    for seed in range(count):
        rng = random.Random(seed)
        settings = draw_settings(rng, command)
        scenario = build_scenario(settings, rng, tmp_path)
        runs = expand_sweep(scenario)
        if command == "compare":
            runs = [run.scenario for run in plan_comparison(scenario, (0,), None, None, None).list_runs()]
        assert all(list(run.groups) == ["wards", "phones"] for run in runs)
        warnings = find_lost_values(scenario, command)
        for route, key, value in (setting for setting in settings if setting[1] in KEYS):
            arrivals = [look_up(run, key) == value for run in (runs[:1] if route == "entry" else runs)]
            named = select_messages(warnings, key, value)
            if all(arrivals):
                assert all("kept" in warning.message for warning in named), (seed, settings, key)
            elif route in ("base", "file") and not named:
                # Overriding a file is the purpose of the other routes, so only `validate --show` mentions it.
                assert select_messages(list_expected_losses(scenario, replaced=True), key, value), (seed, settings, key)
            else:
                assert named, (seed, settings, key)
            outcomes[route, all(arrivals)] += 1
    assert all(outcomes[route, False] for route, _ in outcomes if route not in ("sweep", "entry"))
    assert all(outcomes[route, True] for route, _ in outcomes)


@pytest.mark.parametrize(
    ("keys", "options", "lost", "cause"),
    [
        ({}, ["data.dataset=synthetic"], "data.partition", "synthetic"),
        ({}, ["data={dataset: digits, clients: 3}"], "data.partition", "digits"),
        ({}, ["seed=1", "seed=22"], "seed", "22"),
        ({}, ["probe.every=1", "probe=null"], "probe.every", "null"),
        ({"strategy": {"normalize": "population"}}, ["strategy.name=fedvarp"], "strategy.normalise", "fedvarp"),
        ({"strategy": {"weights": "examples"}, "compare": [{"name": "fedavg"}]}, [], "strategy.weights", "entry"),
        ({"compare": ["centralized"]}, ["client.proximal_mu=0.1"], "client.proximal_mu", "centralized"),
        ({"tune": {"grid": {"client.lr": [0.7]}}}, ["client.lr=0.2"], "client.lr", "0.7"),
        ({"sweep": {"search": "tpe", "client.lr": {"low": 1, "high": 2}}}, ["client.lr=0.2"], "client.lr", "sweep"),
        ({"sweep": {"client": [{"lr": 0.2}], "client.lr": [0.7]}}, [], "client.lr", "0.7"),
        ({"compare": [{"name": "a", "client": {"lr": 0.2}, "client.lr": 0.7}]}, [], "client.lr", "0.7"),
    ],
)
def test_lost_value_gets_one_warning(keys, options, lost, cause):
    (warning,) = find_warnings(from_dict(BASE | keys, options))
    assert warning.key == lost
    assert cause in warning.message


@pytest.mark.parametrize(
    ("keys", "options"),
    [
        ({}, ["rounds=5", "data.partition=iid", "model={name: mlp, hidden: [4]}", "strategy.normalize=population"]),
        ({"model": {"name": "mlp", "hidden": [4, 4]}, "sweep": {"model.hidden.1": [5]}}, ["model.hidden.0=3"]),
        ({"compare": [{"name": "a", "rounds": 5}, "local"], "strategy": {"server_lr": 0.5}}, ["name=y"]),
        ({"strategy": {"server_lr": 0.5}, "compare": ["mifa", {"name": "fedavg", "server_lr": 0.5}]}, []),
        ({"tune": {"budget": 8}}, ["client.lr=0.2"]),
    ],
)
def test_ordinary_override_gets_no_warning(keys, options):
    scenario = from_dict(BASE | keys, options)
    assert not find_lost_values(scenario)
    assert not find_lost_values(override(scenario, ["seed=1", "data.partition=shards"]))


def test_rate_of_another_strategy_is_kept_with_a_warning_until_it_is_confirmed(tmp_path):
    (tmp_path / "base.yaml").write_text(json.dumps(BASE | {"strategy": {"name": "fedadam", "server_lr": 0.01}}))
    scenario = from_dict({"extends": "base.yaml", "strategy": "fedavg"}, folder=str(tmp_path))
    assert scenario.strategy.server_lr == 0.01
    assert [warning.key for warning in find_warnings(scenario, single_run=True)] == ["strategy.server_lr"]
    assert not find_lost_values(override(scenario, ["strategy.server_lr=0.01"]))


def test_another_dataset_keeps_the_partition_if_it_can(tmp_path):
    np.savez(tmp_path / "d.npz", x=np.zeros((60, 4), "float32"), y=np.arange(60) % 3)
    (tmp_path / "d.csv").write_text("site,x,y\n" + "".join(f"s{k % 2},{k / 60},{k % 3}\n" for k in range(60)))
    digits = from_dict(BASE, folder=str(tmp_path))
    arrays = override(digits, ["data.dataset=npz", "data.path=d.npz"])
    assert (arrays.data.partition, arrays.data.clients) == (digits.data.partition, 6)
    assert override(arrays, ["data.dataset=digits"]).data == digits.data
    sites = override(
        from_dict(to_mapping(arrays)), ["data.dataset=table", "data.path=d.csv", "data.label=y", "data.client=site"]
    )
    assert {warning.key for warning in find_lost_values(sites)} == {"data.partition"}


@pytest.mark.parametrize("section", [{"tune": {"budget": 8}}, {"seeds": 3}, {"across": {"rounds": [1]}}])
def test_other_commands_say_that_they_ignore_a_comparison(section):
    scenario = from_dict(BASE | section)
    assert [warning.key for warning in find_lost_values(scenario, "sweep")] == [*section]
    # Nobody expects one run to use the seeds of a study.
    assert {warning.key for warning in find_warnings(scenario, single_run=True)} == {*section} - {"seeds"}


@pytest.mark.parametrize(("section", "command"), [("across", "compare"), ("sweep", "sweep")])
def test_axis_that_every_group_replaces_is_reported(section, command):
    groups = {"a": {"size": 2, "client": {"local_steps": 2}}, "b": {"client": {"local_steps": 3}}}
    scenario = from_dict(BASE | {"groups": groups, section: {"client.local_steps": [7]}})
    assert [warning.key for warning in find_lost_values(scenario, command)] == ["client.local_steps"]
    assert not find_lost_values(override(scenario, ["groups.b.client=null"]), command)


OWN = {"participation": "full", "client": {"local_steps": 2}, "devices": {"steps_per_s": 5}}
GROUPED = BASE | {"groups": {"a": {"size": 2, **OWN}, "b": OWN}}


@pytest.mark.parametrize(
    ("key", "default"),
    [("participation", "full"), ("client.local_steps", 1), ("client.local_epochs", 1), ("devices.steps_per_s", 100)],
)
def test_a_default_that_every_group_replaces_is_reported_on_every_route(key, default):
    studies = [
        {"compare": ["fedavg", {"name": "x", key: default}]},
        {"across": {key: [default]}},
        {"sweep": {key: [default]}},
        {"tune": {"grid": {key: [default]}}},
        {"tune": {"budget": 8, "entries": {"fedavg": {key: [default]}}}},
    ]
    found = [find_warnings(from_dict(GROUPED | study)) for study in studies]
    found.append(find_warnings(from_dict(GROUPED, [(key, default)])))
    found += [find_lost_values(from_dict(GROUPED), command, {key: [default]}) for command in ("phase", "compare")]
    assert [[one.key.removesuffix(".kind") for one in warnings] for warnings in found] == [[key]] * len(found)


def test_overrides_that_groups_respect_get_no_warning():
    across = {"participation.select.size": [2, 3], "groups.c": [None, {"size": 1}]}
    assert not list(
        find_warnings(from_dict(GROUPED | {"across": across}, ["client.local_steps=null", "groups.a=null"]))
    )
    assert not list(find_warnings(from_dict(to_mapping(from_dict(GROUPED)))))


def test_tuning_flags_report_the_overrides_that_they_replace(caplog):
    study = {"tune": {"grid": {"client.momentum": [0, 0.5]}}}
    scenario = from_dict(BASE | study, ["tune.grid.client.lr=[1, 2]", "tune.seeds=3"])
    read_tuning_request(scenario, ["client.lr=1,2"])
    assert not caplog.messages
    read_tuning_request(scenario, ["client.lr=3,4"], 2)
    assert [message.split(":")[0] for message in caplog.messages] == ["tune.grid.client.lr", "tune.seeds"]


def test_set_reaches_keys_that_contain_dots():
    study = {"tune": {"grid": {"client.lr": [0.01]}}, "compare": ["fedstale", {"name": "a", "client.momentum": 0.1}]}
    options = [
        "tune.grid.client.lr=[0.1, 0.5]",
        "tune.entries.fedstale.strategy.beta=[0.2]",
        "across.data.partition.alpha=[1, 2]",
        "compare.1.client.momentum=0.3",
    ]
    scenario = from_dict(BASE | study, options)
    assert scenario.tune.grid == {"client.lr": (0.1, 0.5)}
    assert scenario.tune.entries == {"fedstale": {"strategy.beta": (0.2,)}}
    assert scenario.across == {"data.partition.alpha": [1, 2]}
    assert scenario.origin.variants[0].scenario.client.momentum == 0.3
    assert not find_lost_values(scenario)


def test_only_the_users_overrides_of_a_quick_card_are_reported():
    card = {"title": "x", "source": {"paper": "x"}, "hours": {"full": 1, "quick": 1}}
    card |= {"claims": [{"says": "x", "of": "fedavg", "above": 0}], "quick": {"rounds": 2, "client.lr": 0.3}}
    entries = ["fedavg", {"name": "own", "client": {"lr": 0.5}}]
    short = apply_quick_overrides(from_dict(BASE | {"card": card, "compare": entries}))
    assert find_lost_values(override(short, ["rounds=1"])) == []
    assert [lost.key for lost in find_lost_values(override(short, ["client.lr=0.2"]))] == ["client.lr"]


def test_a_reference_ignores_a_varied_participation_without_a_warning():
    keys = {"participation": {"kind": "bernoulli", "probabilities": 0.5}, "compare": ["fedavg", "local"]}
    scenario = from_dict(BASE | keys | {"across": {"participation.probabilities": [0.3, 0.6]}})
    assert not find_lost_values(scenario)
