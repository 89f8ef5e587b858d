"""Subclasses and metrics that were written for an earlier release keep working beside what fedsim has added since."""

import inspect
from dataclasses import asdict, dataclass, field, replace

import pytest

import fedsim
from fedsim.compat.tables import FIRST_METRICS
from fedsim.core import PersonalMethod
from fedsim.metrics import Metric, register
from fedsim.metrics.registration import BUILT_IN
from fedsim.metrics.registry import load_builtin_metrics
from fedsim.scenario import from_dict
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.gossip import Gossip
from tests.compat.added_members import find_added_members, list_public_classes
from tests.engine.matrix import full_except
from tests.plugins.test_client_examples import read_model
from tests.plugins.test_every_hook import BASE

pytestmark = pytest.mark.slow

REMEDY = "run python -m tests.compat.added_members"
look_up_as_fedsim = eval("lambda owner, name: getattr(owner, name)", {"__name__": "fedsim.caller"})


def test_an_override_with_the_signature_of_any_release_takes_all_current_arguments():
    methods = {(cls, *pair) for cls, members in list_public_classes() for pair in members.items() if all(pair)}
    methods = {one for one in methods if inspect.isfunction(inspect.getattr_static(one[0], one[1], None))}
    assert len(methods) > 1000
    failed = []
    for cls, name, words in methods:
        override = eval(f"lambda {', '.join(words.replace('=', '=None').split())}: 'mine'")
        parameters = inspect.signature(getattr(cls, name)).parameters.values()
        positional = [one.default for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD]
        old = {new: old for old, new in getattr(getattr(cls, name), "old_keywords", {}).items() if old in words}
        keywords = {old.get(one.name, one.name): one.default for one in parameters if one.kind is one.KEYWORD_ONLY}
        try:
            assert look_up_as_fedsim(type("Old", (cls,), {name: override}), name)(*positional, **keywords) == "mine"
        except (TypeError, AssertionError) as error:
            failed.append(f"{cls.__name__}.{name}({words}): {error}")
    assert not failed, REMEDY


def test_a_helper_may_have_any_name_that_was_added_later():
    def helper(self, a, b, c, d, e, f, g, h):
        return "mine"

    added = [(cls, name) for cls, names in find_added_members().items() for name in names if "(" not in name]
    assert (PersonalMethod, "predict") in added
    for cls, name in added:
        old = type("Old", (cls,), {name: helper})
        assert getattr(old, name) is helper
        assert look_up_as_fedsim(old, name) is not helper, f"{cls.__name__}.{name}: {REMEDY}"


def test_a_helper_with_the_name_of_a_later_option_survives_the_constructor():
    @dataclass(frozen=True, kw_only=True)
    class Old(FedAvg):
        def cutoff(self):
            return 3

    assert replace(Old(), server_lr=2.0).cutoff() == 3
    assert Old() == Old()


@pytest.mark.parametrize("default", full_except([{}, {"default": 1}, {"default_factory": int}], 0))
def test_a_field_may_have_the_name_of_any_later_method(default):
    added = find_added_members()
    for cls in (FedAvg, PersonalMethod, Gossip):
        names = [name for base in cls.__mro__ for name in added[base] if inspect.isfunction(vars(base).get(name))]
        assert names
        space = {name: field(**default) for name in names if default} | {"__annotations__": dict.fromkeys(names, int)}
        old = dataclass(frozen=True, kw_only=True)(type("Old", (cls,), space | {"train": Ahead.train}))
        config = replace(old(**dict.fromkeys(names, 2)))
        for name in names:
            assert getattr(config, name) == asdict(config)[name] == 2
            assert eval(f"config.{name}", {"__name__": "fedsim.caller", "config": config}).__name__ == name


@dataclass(frozen=True, kw_only=True)
class RuleWithFields(FedAvg):
    adjust_loss: float
    before_upload: bool = field(default=True)
    check_setup: bool = True
    create_client_hooks: bool = True
    declare_state: tuple[int, ...] = field(default_factory=tuple)
    mask_parameters: str | None = None
    rule: str = "mean"

    def adjust_gradient(self, step, gradient):
        assert (self.rule, self.before_upload, self.declare_state) == ("mean", True, ())
        return self.adjust_loss * gradient


@dataclass(frozen=True, kw_only=True)
class MethodWithFields(PersonalMethod):
    predict: float = 0.5
    create_rule: bool = True
    create_client_hooks: bool = True
    get_fine_tuning: bool = False

    def train(self, lane):
        assert self.predict == 0.25
        lane.train()


def test_fields_with_the_names_of_later_methods_are_options(tmp_path, caplog):
    plain = fedsim.run(from_dict(BASE), out=tmp_path / "plain", client__lr=0.2)
    run = fedsim.run(
        from_dict(BASE),
        out=tmp_path / "fields",
        strategy={"name": RuleWithFields, "adjust_loss": 2},
        personal={"method": MethodWithFields, "predict": 0.25},
        evaluate={"clients": "all"},
    )
    assert read_model(run) == pytest.approx(read_model(plain), abs=1e-6)
    assert "predict: 0.25" in (run.folder / "scenario.yaml").read_text()
    assert "never calls" not in caplog.text


class Ahead(PersonalMethod):
    def predict(self, old, new):
        return 2 * new - old

    def train(self, lane):
        assert self.predict(1, 2) == 3
        lane.train()


class Renamed(PersonalMethod):
    def predict(self, result, arrays):
        return result.output


class Sometimes(Gossip):
    def exchange_messages(self, state, world, round, present, trained):
        return super().exchange_messages(state, world, round, present, trained[:0])


def test_a_helper_that_fits_the_arguments_is_told_from_an_override(tmp_path, caplog):
    fedsim.run(from_dict(BASE), out=tmp_path, personal={"method": Ahead}, evaluate={"clients": "all"})
    assert "Ahead.predict" in caplog.text
    assert look_up_as_fedsim(Renamed, "predict") is Renamed.predict


def test_gossip_runs_an_override_without_client_weights(tmp_path):
    run = fedsim.run(from_dict(BASE), out=tmp_path, strategy={"name": Sometimes}, participation={"kind": "full"})
    assert run.rounds.query("metric == 'messages_attempted'")["value"].tolist() == [0]


@pytest.fixture
def later_metrics():
    yield [name for name in BUILT_IN if name not in FIRST_METRICS]
    load_builtin_metrics()


def test_a_metric_may_have_any_name_that_was_added_later(tmp_path, later_metrics):
    for name in later_metrics:
        register(Metric(name, "s" if name.endswith("_s") else "1", "my own", of=lambda round: 0.25))
    features = {"attack": {"kind": "backdoor", "clients": [0]}, "evaluate": {"clients": "all"}}
    rounds = fedsim.run(from_dict(BASE | features), out=tmp_path).rounds
    own = rounds[rounds["metric"].isin(later_metrics)]
    assert set(own["metric"]) == set(later_metrics) > {"attack_success_rate", "num_available"}
    assert set(own["value"]) == {0.25}
