"""A new plugin may use any name. It then means what it says, or a warning names the member."""

from collections.abc import Callable
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, is_dataclass, replace
from inspect import getattr_static
from typing import Annotated, ClassVar, Literal

import pytest

import fedsim
from fedsim.cli import main
from fedsim.compat.name_clashes import HIDDEN_OPTIONS, explain_clashes, read_option
from fedsim.compat.tables import PUBLIC_CLASSES, RENAMED, resolve
from fedsim.core import ClientHooks, ScenarioError
from fedsim.core.behaviors import FORMATS
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.data.table import Table
from fedsim.participation.buffered.config import RoundServer
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.trace import Trace
from fedsim.scenario import from_dict
from fedsim.scenario.checks.features import has_dropouts
from fedsim.scenario.numerical_fixes import describe_numerical_fixes
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedsteer import FedSteer
from fedsim.strategies.fedvarp import FedVARP
from fedsim.strategies.gossip import Gossip
from tests.plugins.test_every_hook import BASE

SCENARIO = BASE | {"rounds": 4, "participation": {"kind": "schedule", "cohorts": [[0, 1], [0], [0, 2], [0, 1, 2]]}}
Rejoin = Literal["keep", "pull"]


def derive(base, annotations=(), **members):
    space = {"__annotations__": dict(annotations), "__module__": __name__, **members}
    is_frozen = not is_dataclass(base) or base.__dataclass_params__.frozen
    return dataclass(frozen=is_frozen, kw_only=True)(type(base)("Mine", (base,), space))


class Acting(ClientHooks):
    def adjust_gradient(self, step, gradient):
        return gradient


def list_old_names(cls):
    return {
        key.partition(".")[2]: new
        for base in cls.__mro__
        for key, new in RENAMED.get(base.__module__, {}).items()
        if key.startswith(f"{base.__name__}.") and "(" not in key
    }


def explain(cls):
    return " ".join(explain_clashes(cls, None))


@pytest.fixture
def train(tmp_path, caplog):
    def train(**keys):
        caplog.clear()
        return fedsim.run(SCENARIO, out=tmp_path / "run", overwrite=True, **keys).summary["params_sha256"]

    return train


@pytest.mark.slow
def test_no_old_name_of_a_public_class_overrides_in_silence():
    cases = [(base, *pair) for base in map(resolve, sorted(PUBLIC_CLASSES)) for pair in list_old_names(base).items()]
    assert len(cases) > 200
    for base, old, new in cases:
        option = derive(base, {old: int}, **{old: 2})
        helper = derive(base, **{old: lambda self: 2})
        for cls in (option, helper):
            is_kept = getattr_static(cls, new, None) is getattr_static(base, new, None)
            is_named = f"Mine.{old} " in explain(cls) and f"`{new}`" in explain(cls)
            assert is_kept != is_named, (base, old)


@pytest.mark.slow
@pytest.mark.parametrize(
    "base", [FedAvg, *(pytest.param(one, marks=pytest.mark.full) for one in (ClientHooks, Gossip))]
)
def test_a_plugin_with_old_names_trains_alike_or_is_told(base, train, caplog):
    def train_with(annotations, members, read):
        cls = derive(base, annotations, **members, adjust_gradient=lambda self, step, gradient: gradient * read(self))
        keys = {"client__hooks": [{"name": cls}]} if base is ClientHooks else {"strategy": {"name": cls}}
        return train(rounds=1, **keys)

    names = list_old_names(base)
    expected = train_with({"knob": int}, {"knob": 2}, lambda self: self.knob)
    assert expected != train_with({}, {}, lambda self: 1)
    for old, new in names.items():
        assert train_with({old: int}, {old: 2}, lambda self, old=old: getattr(self, old)) == expected, old
        assert f"Mine.{old}" not in caplog.text
        # The helper overrides a member that it does not fit, so the run may fail in any way.
        with suppress(Exception):
            train_with({}, {old: lambda self: 2}, lambda self, old=old: getattr(self, old)())
        assert sum(f"Mine.{old} " in text and f"`{new}`" in text for text in caplog.messages) == 1, old


@pytest.mark.parametrize("slots", [False, True])
@pytest.mark.parametrize("default", [None, {}, {"default": 1}, {"default_factory": int}], ids=str)
@pytest.mark.parametrize("name", ["idle", "begin", "memories"])
def test_an_option_with_an_old_name_is_an_ordinary_field(name, default, slots):
    def define(*bases):
        space = {"__annotations__": {name: int}} | ({} if default is None else {name: field(**default)})
        return dataclass(frozen=True, kw_only=True, slots=slots)(type("Mine", bases, space))

    for cls in (define(Acting), derive(define(Acting)), type("Mixed", (define(), Acting), {})):
        hook = replace(cls(**{name: 3}))
        assert (getattr(hook, name), hook.has_no_hooks, hook.stored_vectors, explain(cls)) == (3, False, (), "")
        if default:
            assert getattr(cls(), name) == default.get("default", 0)
        else:
            with pytest.raises(TypeError, match=name):
                cls()


@pytest.mark.parametrize(
    ("old", "annotation", "value"),
    [
        ("idle", bool, True),
        ("idle", "bool", True),
        ("idle", ClassVar[int], 1),
        ("memories", "Sequence[str]", ("a",)),
        ("one_model", str, "why"),
        ("begin", Callable[..., int] | None, len),
    ],
)
def test_a_field_of_the_members_type_overrides_it_and_is_told(old, annotation, value):
    cls, new = derive(Acting, {old: annotation}, **{old: value}), list_old_names(ClientHooks)[old]
    assert getattr(cls(), new) == value
    assert f"`{new}`" in explain(cls)


def test_a_field_of_the_members_type_can_state_that_it_is_no_override():
    cls = derive(Acting, {"idle": bool}, idle=field(default=True, metadata={"built_in": False}))
    assert (cls().idle, cls().has_no_hooks, explain(cls)) == (True, False, "")


@pytest.mark.parametrize("name", ["idle", "knob"])
def test_a_stored_run_whose_hook_was_turned_off_is_recognized(name):
    scenario = from_dict(BASE | {"client": {"hooks": [{"name": derive(Acting, {name: int}, **{name: 2})}]}})
    assert len(describe_numerical_fixes(scenario, FORMATS["0.8"])) == (name == "idle")


def test_a_hook_that_a_rule_creates_is_told_about_an_assignment(train, caplog):
    class Made(Acting):
        def __init__(self):
            self.informed = False

    train(strategy={"name": derive(FedAvg, create_client_hooks=lambda self: (Made(),))})
    assert caplog.text.count("Made.informed") == 1


@pytest.mark.slow
def test_check_names_an_override_under_an_old_name_once(tmp_path, capsys, caplog):
    code = "from fedsim.strategies.fedavg import FedAvg\nclass Mine(FedAvg):\n def server_rate(self, round): return 1.0"
    (tmp_path / "mine.py").write_text(code)
    assert main(["check", f"{tmp_path}/mine.py:Mine"]) == 0
    assert (caplog.text or capsys.readouterr().err).count("Mine.server_rate") == 1


@pytest.mark.parametrize(
    ("base", "name", "annotation", "value"),
    [
        *((base, "cutoff", int | None, 1) for base in (FedAvg, FedStale, FedSteer, FedVARP, Gossip)),
        (Gossip, "balance", Literal["none", "intervals"], "intervals"),
        (Gossip, "mean_of", str, "active"),
        (Gossip, "average", str, "median"),
        (Gossip, "rejoin", str, "pull"),
    ],
)
@pytest.mark.parametrize("metadata", [{}, {"built_in": True}, {"built_in": False}], ids=str)
def test_a_repeated_option_warns_until_it_states_its_meaning(base, name, annotation, value, metadata):
    parent = derive(base, {name: annotation}, **{name: field(default=value, metadata=metadata)})
    for cls in (parent, derive(parent, {name: annotation}, **{name: value})):
        assert getattr(cls(), name) == value
        assert read_option(cls(), name) == (value if metadata.get("built_in") else getattr(base, name))
        assert (f"Mine.{name}" in explain(cls)) == (not metadata)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("base", "name", "value", "others"),
    [(Gossip, "balance", "intervals", {}), (FedStale, "cutoff", 1, {"probabilities": "estimated"})],
)
def test_a_repeated_option_trains_as_the_warning_says(base, name, value, others, train, caplog):
    off = train(strategy={"name": base.name, **others})
    on = train(strategy={"name": base.name, name: value, **others})
    assert on != off
    for metadata, expected in (({}, off), ({"built_in": False}, off), ({"built_in": True}, on)):
        cls = derive(base, {name: type(value)}, **{name: field(default=value, metadata=metadata)})
        assert train(strategy={"name": cls, **others}) == expected
        assert caplog.text.count(f"Mine.{name}") == (not metadata)


@pytest.mark.parametrize(("base", "name"), [(FedStale, "beta"), (FedAU, "cutoff")])
def test_other_options_follow_a_new_default(base, name):
    cls = derive(base, {name: int}, **{name: 1})
    assert (read_option(cls(), name), explain(cls)) == (1, "")


@pytest.mark.parametrize(("name", "stated"), [("beta", False), ("cutof", True), ("cutoff", "no")])
def test_a_meaning_that_cannot_hold_is_rejected(name, stated):
    cls = derive(FedStale, {name: int}, **{name: field(default=1, metadata={"built_in": stated})})
    with pytest.raises(ScenarioError, match=f"'{name}'"):
        from_dict(BASE | {"strategy": {"name": cls}})


@pytest.mark.parametrize(
    "annotation",
    ["Rejoin", 'Literal["keep", "pull"]', "Literal['pull'] | Literal['keep']", Annotated[Rejoin, "text"]],
    ids=str,
)
def test_the_type_of_rejoin_counts_in_any_spelling_except_in_stored_runs(annotation):
    cls = derive(Gossip, {"rejoin": annotation}, rejoin="pull")
    assert (read_option(cls(), "rejoin"), explain(cls)) == ("pull", "")
    with loading_saved_scenario(first_format=FORMATS["0.8"]):
        stored = from_dict(BASE | {"strategy": {"name": cls}}).strategy
    assert read_option(stored, "rejoin") == read_option(copy(stored), "rejoin") == "keep"


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "log.csv").write_text("client,start_s,end_s\n0,10,125\n1,50,400\n2,20,70\n")
    (tmp_path / "rows.csv").write_text("c,x,y\n" + "".join(f"{i % 3},{i % 5},{i % 2}\n" for i in range(30)))
    return {
        "name": "fleet",
        "rounds": 4,
        "data": {"dataset": "table", "path": "rows.csv", "label": "y", "client": "c"},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "lr": 0.1},
        "participation": {"kind": "trace", "file": "log.csv", "round_s": 60},
        "strategy": {"name": "fedavg"},
        "engine": {"kind": "serial", "nodes": 1},
    }


@pytest.mark.parametrize(
    ("section", "base", "options"),
    [
        ("participation", Trace, {"file": "log.csv", "round_s": 60}),
        ("participation", Schedule, {"cohorts": ((0,), (1,), (2,), (0, 1))}),
        ("data", Table, {"path": "rows.csv", "label": "y", "client": "c"}),
        ("server", RoundServer, {}),
    ],
)
def test_a_field_with_the_name_of_a_later_key_stays_the_users(fleet, caplog, section, base, options):
    names = [name for one in base.__mro__ for name in HIDDEN_OPTIONS.get(one.__name__, ())]
    cls = derive(base, dict.fromkeys(names, int), **dict.fromkeys(names, 0))
    mine = cls(**options, **dict.fromkeys(names, 3))
    expected = fedsim.run(replace(from_dict(fleet), **{section: base(**options)}))
    found = fedsim.run(replace(from_dict(fleet), **{section: mine}))
    assert found.final["test_loss"] == expected.final["test_loss"]
    assert section == "server" or not list(mine.find_problems())
    for name in names:
        assert getattr(replace(mine), name) == 3
        assert f"{name}=0" in repr(cls(**options))
        assert caplog.text.count(f"Mine.{name} ") == 1


@pytest.mark.parametrize("built_in", [True, False])
def test_a_subclass_of_trace_is_a_plugin_and_can_state_its_meaning(fleet, caplog, built_in):
    cls = derive(Trace, {"dropouts": bool}, dropouts=field(default=True, metadata={"built_in": built_in}))
    found = fedsim.run(fleet, participation=cls(file="log.csv", round_s=60))
    assert found.final["test_loss"] == fedsim.run(fleet, participation__dropouts=built_in).final["test_loss"]
    assert has_dropouts(cls(kind="mine", file="log.csv", round_s=60)) == built_in
    assert "Mine.dropouts" not in caplog.text
